"""The file that each observed rank writes: JSON lines, one for each thing that has happened.

The first line is the head: who writes, and in which job. Each further line has ``what``:

- ``model``: a model that gossips, its method and its segments;
- ``step``: what the program's thread did in one training step, and for whom it waited;
- ``round``: what was exchanged with whom, and when;
- ``values``: what the program has logged, such as the loss;
- ``consensus``: Ξ, from a sample (the first rank only);
- ``nodes``: nodes were lost, and these train on;
- ``threads``: processor time of this library's threads;
- ``clock``: how far this machine's clock has drifted from that of rank 0;
- ``end``: the observation has ended well.

A number that is not finite, such as the loss of a training that has diverged, is null. All times
are seconds since the start of the observation by the clock of rank 0.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TextIO

from gossip_hvd import messages
from gossip_hvd.errors import GossipError
from gossip_hvd.json_values import as_json, entries, parsed, whole

FORMAT, VERSION = "gossip_hvd.run", 1


class RunError(GossipError, ValueError):
    """A folder or file that holds no observed run; names the place."""


def path_of(folder: Path, rank: int) -> Path:
    """Where a rank writes."""
    return folder / f"rank{rank:05d}.jsonl"


class Lines:
    """Writes one rank's file; what cannot be written is reported once, and does not end the job.

    Args:
        path: a file that is replaced; only its owner may read it.
        head: the facts of the first line.
    """

    def __init__(self, path: Path, head: dict[str, Any]) -> None:
        self._path = path
        self._file: TextIO | None = None
        with self._careful():
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            path.unlink(missing_ok=True)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW
            # Line by line: a killed rank leaves everything, and a forked one writes nothing.
            self._file = open(os.open(path, flags, 0o600), "w", buffering=1)  # noqa: SIM115
        self._put({"format": FORMAT, "version": VERSION, **head})

    def write(self, what: str, **facts: Any) -> None:
        """Write one line."""
        self._put({"what": what, **facts})

    def close(self) -> None:
        """Finish the file."""
        with self._careful():
            file, self._file = self._file, None
            if file is not None:
                file.close()

    def _put(self, facts: dict[str, Any]) -> None:
        with self._careful():
            if self._file is not None:
                self._file.write(as_json(facts) + "\n")

    @contextmanager
    def _careful(self) -> Iterator[None]:
        """Turn an error of the disk into one warning, after which nothing more is written."""
        try:
            yield
        except OSError as error:
            broken, self._file = self._file, None
            with suppress(OSError):
                if broken is not None:
                    broken.close()
            messages.warn(
                "observation file",
                f"cannot write {self._path}: {error}; this rank is observed no more.",
            )


def read_lines(path: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    """The lines of a file with their numbers, the head first, without blank or unfinished lines.

    Raises:
        RunError: if this is not such a file; names the line.
    """
    try:
        with path.open(encoding="utf-8-sig") as file:
            lines = ((number, line) for number, line in enumerate(file, 1) if line.strip())
            for place, (number, line) in enumerate(lines):
                try:
                    facts = entries(parsed(line))
                except ValueError as error:
                    if not line.endswith("\n"):  # Its rank was killed while it wrote.
                        return
                    raise RunError(f"{path}, line {number}: {error}.") from None
                if place == 0:
                    _require_version(path, facts)
                yield number, facts
    except UnicodeError:
        raise RunError(f"{path}: not text in UTF-8.") from None
    except OSError as error:
        raise RunError(f"{path}: {error}.") from None


def _require_version(path: Path, head: dict[str, Any]) -> None:
    if head.get("format") != FORMAT:
        raise RunError(f"{path}: not a file that GOSSIP_HVD_OBSERVE has written.")
    try:
        whole(head.get("version"), VERSION, VERSION)
    except ValueError:
        raise RunError(
            f"{path}: version {head.get('version')!r:.40}; this gossip_hvd reads version "
            f"{VERSION}. Read it with the gossip_hvd that wrote it."
        ) from None
