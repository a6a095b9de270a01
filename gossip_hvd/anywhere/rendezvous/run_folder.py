"""The private folder through which ``run``, its program, ``status`` and ``stop`` communicate.

They exchange small JSON files on one machine, so none of them needs a port. Only the user can read
the folder. ``run`` holds a lock on it, by which the others see that it is still running.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip_hvd.settings import setting
from gossip_hvd.whole_files import write_whole

NAME_PREFIX = "gossip_hvd-run-"

TASK = "task.json"
"""Written by ``run``: its ``pid``, the address to ``meet`` at, the ``options`` of ``attach``, the
``facts`` that machines compare, the ``status interval``, whether to start ``fresh``, and the
job's ``seed``."""

EARLIER_SEED = "earlier-seed.json"
"""The seed of an unfinished training, with which the program must be started again to resume it."""

STATUS = "status.json"
"""Written by the machine's first rank once it trains; see ``anywhere/terminal/status.py``."""

TOTALS = "totals.json"
"""What this machine has trained, written by its first rank; see ``anywhere/terminal/totals.py``."""

TRANSFER = "transfer.json"
"""The progress of a long transfer while one lasts; see ``job/transfers.py``."""

STOP = "stop.json"
"""Exists once a stop has been requested on any machine."""

INTERRUPTED = "interrupted.json"
"""Exists once Ctrl-C has been pressed on this machine."""

ERROR = "error.json"
"""The ``text`` and ``time`` of the program's uncaught exception; see ``supervisor/startup.py``."""

REFUSED = "refused.json"
"""Why the program cannot train under ``run``, so that a restart would be in vain."""

CUT_OFF = "cut-off.json"
"""When the program has lost the job through the network, or because the machine slept."""

LEFT = "left.json"
"""When the program has finished a training, or has begun to leave the job on purpose."""

UNFINISHED = "unfinished.json"
"""Lists the files that mark the program's output folders as those of an unfinished training."""


@dataclass(frozen=True)
class RunFolder:
    """The folder of one ``run`` command."""

    path: Path

    def read(self, name: str) -> Any:
        """Return the value in a file; None if there is none."""
        return read_json(self.path / name)

    def write(self, name: str, value: object = True) -> None:
        """Replace a file; readers see either the old or the new value."""
        write_json(self.path / name, value)

    def remove(self, name: str) -> None:
        """Delete a file if it exists."""
        (self.path / name).unlink(missing_ok=True)

    def post_message(self, text: str) -> None:
        """Leave a line for whichever process prints on this machine now."""
        self.write(f"message-{time.monotonic_ns():020d}.json", text)

    def take_messages(self) -> list[str]:
        """Return and delete the lines of ``post_message``; each is returned to one caller."""
        texts = []
        for path in sorted(self.path.glob("message-*.json")):
            text = read_json(path)
            with suppress(OSError):
                path.unlink()
                texts.append(text)
        return texts

    @property
    def is_running(self) -> bool:
        """Whether the command that has made this folder still runs."""
        with suppress(FileNotFoundError), _opened(self.path) as descriptor:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False


def current_run() -> RunFolder | None:
    """Return the folder of the ``run`` that has started this process, if one has."""
    path = setting("RUN_DIR")
    return None if path is None else RunFolder(Path(path))


def mark_run(name: str) -> None:
    """Under ``run``, write the present time into this file of its folder, unless it has one."""
    folder = current_run()
    if folder and not folder.read(name):
        with suppress(OSError):
            folder.write(name, time.time())


def current_task() -> dict[str, Any]:
    """Return what ``gossip_hvd run`` asks of this process, which is nothing outside ``run``."""
    folder = current_run()
    return (folder and folder.read(TASK)) or {}


@contextmanager
def new_run_folder() -> Iterator[RunFolder]:
    """Make and lock a folder, and delete those that killed commands have left."""
    for old in _own_folders():
        if old.read(TASK) and not old.is_running:
            shutil.rmtree(old.path, ignore_errors=True)
    path = Path(tempfile.mkdtemp(prefix=NAME_PREFIX))
    try:
        with _opened(path) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield RunFolder(path)
    finally:
        shutil.rmtree(path, ignore_errors=True)


def running_here() -> list[RunFolder]:
    """Return the folders of this user's ``run`` commands on this machine."""
    return [one for one in _own_folders() if one.read(TASK) and one.is_running]


def read_json(path: Path) -> Any:
    """Return the value in a file; None if it is missing or unreadable."""
    try:
        return json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return None


def write_json(path: Path, value: object) -> None:
    """Replace a file atomically; the umask decides who may read it."""
    write_whole(path, json.dumps(value), mode=0o666)


def _own_folders() -> Iterator[RunFolder]:
    for path in sorted(Path(tempfile.gettempdir()).glob(f"{NAME_PREFIX}*")):
        with suppress(OSError):
            if path.lstat().st_uid == os.geteuid() and path.is_dir():
                yield RunFolder(path)


@contextmanager
def _opened(folder: Path) -> Iterator[int]:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
