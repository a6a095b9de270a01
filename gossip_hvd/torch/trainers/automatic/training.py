"""One call of a trainer's ``train`` or ``fit`` under ``run``, which resumes if it was cut short.

Most programs begin at step 0 unless their configuration names a checkpoint, and then overwrite what
they have saved. So a *marker* file in the output folder says that a training is unfinished, with
which settings, and since when. ``run`` deletes it when the program has ended normally.
"""

from __future__ import annotations

import itertools
import json
import math
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from gossip_hvd.failures.output import say
from gossip_hvd.job.unattached import stop_program
from gossip_hvd.rendezvous.run_folder import TASK, UNFINISHED, current_run, read_json, write_json

MARKER = "gossip_hvd_unfinished.json"

_numbers = itertools.count()


def task() -> dict[str, Any]:
    """Return what ``run`` was asked for; empty in a process that it has not started."""
    folder = current_run()
    return dict((folder and folder.read(TASK)) or {})


def is_first_local_rank() -> bool:
    """Return whether this process speaks and writes for its machine."""
    return os.environ.get("LOCAL_RANK", "0") in ("0", "-1")


def next_number() -> int:
    """Return a number for a training, higher than those of this process so far."""
    return next(_numbers)


class Training:
    """The next training of this process; a program may have several, one after the other.

    Args:
        output: the folder for the marker.
        settings: by name, what must not have changed if training is to resume.
        number: tells it from the program's other trainings; by default ``next_number()``.
    """

    def __init__(
        self, output: str | Path, settings: Mapping[str, object], number: int | None = None
    ) -> None:
        self._marker = Path(output, MARKER).absolute()
        self._number = next_number() if number is None else number
        self._is_local = "://" not in f"{output}"
        self._settings: dict[str, Any] = json.loads(json.dumps(settings, default=str))
        self._earlier: dict[str, Any] = {}
        if not task().get("fresh") and isinstance(found := read_json(self._marker), dict):
            self._earlier = found
        self._resumed: dict[str, Any] = {}
        self._asked: str | None = None

    def checkpoint_to_resume(self, find: Callable[[Path], Iterable[Path]], asked: Any) -> Any:
        """Return the newest checkpoint of an earlier start of this training, or else ``asked``.

        Args:
            find: returns the complete checkpoints in a folder.
            asked: the checkpoint that the program names, if any. If it has named the same one in
                the earlier start, training has gone beyond it since.
        """
        self._asked = f"{asked}" if asked else None
        entry = self._earlier.get(f"{self._number}")
        if entry is None or (asked and (self._asked, self._settings) != _request_of(entry)):
            return asked
        later = (one["since"] for key, one in self._earlier.items() if int(key) > self._number)
        until = min(later, default=math.inf)
        saved = {path: path.stat().st_mtime for one in entry["folders"] for path in find(Path(one))}
        if not (own := [path for path, at in saved.items() if entry["since"] <= at < until]):
            return asked
        newest = max(own, key=saved.__getitem__)
        for name, value in self._settings.items():
            if (before := entry["settings"].get(name, value)) != value:
                stop_program(
                    f"{newest} belongs to an unfinished training in which {name} was {before}, and "
                    f"now it is {value}. To begin anew, give run the option --fresh, or choose "
                    "another output folder. To go on from it, name it in the program's settings."
                )
        if is_first_local_rank():
            say(
                f"gossip_hvd: this machine resumes its unfinished training from {newest}. To begin "
                "anew instead, give run the option --fresh on all machines.\n"
            )
        self._resumed = entry
        return f"{newest}"

    def mark_unfinished(self, folders: Iterable[str | Path]) -> None:
        """Note that training begins, and into which folders it saves checkpoints."""
        if not (is_first_local_rank() and (run := current_run())):
            return
        if not self._is_local:
            say(
                "gossip_hvd: the output folder is remote, so a restart will not resume by itself.\n"
            )
            return
        known = {*self._resumed.get("folders", ()), *(f"{Path(one).absolute()}" for one in folders)}
        found = read_json(self._marker)
        entries = dict(found) if isinstance(found, dict) else {}
        if not self._resumed:  # Later trainings of an earlier start have built on another result.
            entries = {key: one for key, one in entries.items() if int(key) < self._number}
        try:
            self._marker.parent.mkdir(parents=True, exist_ok=True)
            since = self._resumed.get("since") or _time_of_disk(self._marker)
            entry = {"since": since, "settings": self._settings, "folders": sorted(known)}
            entry["asked"] = self._asked
            write_json(self._marker, entries | {f"{self._number}": entry})
            run.write(UNFINISHED, sorted({*(run.read(UNFINISHED) or ()), f"{self._marker}"}))
        except OSError as error:
            say(
                f"gossip_hvd: {self._marker} cannot be written ({error.strerror}), so a restart "
                "will not resume from this machine's checkpoints by itself.\n"
            )


def _request_of(entry: Mapping[str, Any]) -> tuple[str | None, dict[str, Any]]:
    return entry["asked"], entry["settings"]


def _time_of_disk(path: Path) -> float:
    """Return the time that a file written now has; a file server has a clock of its own."""
    path.touch()
    return path.stat().st_mtime
