"""A rank's record, the file of its last transfers when a job ends badly: written once, and read.

The format is JSON lines. The first line says which rank wrote it, why, and what the rank was doing;
each further line is one event: seconds since 1970, what, flight, stage, cell, peer, bytes. A reader
checks every value.
"""

from __future__ import annotations

import contextlib
import json
import os
import stat
import threading
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from gossip_hvd import json_values, messages
from gossip_hvd.errors import GossipError
from gossip_hvd.failures.activity import Activity, user_line
from gossip_hvd.failures.events import Event
from gossip_hvd.failures.memberships import forget_changes
from gossip_hvd.failures.redaction import redacted
from gossip_hvd.failures.waits import current_waits, facts_of
from gossip_hvd.whole_files import write_whole

FORMAT, VERSION = "gossip_hvd.record", 1
LARGEST_FILE = 1 << 26
"""Bytes; a rank's ring buffer makes less than one."""
MOST_RANKS = 1 << 20
MOST_WAITS = 1000
STATES = ("computing", "waiting", "left", "paused")
CAUSES = ("raised", "stalled", "told", "terminated")
"""An exception here; a wait here was too long; another rank ended the job; SIGTERM."""


class RecordError(GossipError, ValueError):
    """A file that is not a whole record; names the file and the place."""


@dataclass(frozen=True)
class WaitRecord:
    """One wait that was under way when the record was written; see ``waits.Facts``."""

    text: str
    seconds: float
    peers: tuple[int, ...] = ()
    round: int = -1
    segment: str = ""


@dataclass(frozen=True)
class Record:
    """What one rank left.

    Attributes:
        rank: in the world.
        size: of the world.
        host: name of its machine.
        node: of gossip; -1 before nodes are known.
        why: the reason for the end, in words.
        ended: when it wrote, seconds since 1970 by its machine's clock.
        state: one of ``STATES``.
        where: the line of the user's program that its main thread was in.
        idle: seconds since its last event; -1 where there was none.
        sent: bytes to other nodes.
        received: bytes from other nodes.
        waits: that were under way.
        events: the last ones, oldest first.
        cause: one of ``CAUSES``: what ended this rank.
    """

    rank: int
    size: int
    host: str
    node: int
    why: str
    ended: float
    state: str
    where: str
    idle: float
    sent: int
    received: int
    waits: tuple[WaitRecord, ...] = ()
    events: tuple[Event, ...] = field(default=(), compare=False)
    cause: str = "raised"


def path_of(folder: Path, rank: int) -> Path:
    """Where a rank's record lies."""
    return folder / f"record{rank:05d}.jsonl"


def paths_in(folder: Path) -> list[Path]:
    """The records in a folder. The first release named them as observed runs are named today."""
    paths = list(folder.glob("record*.jsonl"))
    return sorted(paths or filter(_begins_as_record, folder.glob("rank*.jsonl")))


def _begins_as_record(path: Path) -> bool:
    if not path.is_file() or not os.access(path, os.R_OK):
        return False
    with path.open(encoding="utf-8-sig", errors="replace") as file:
        return FORMAT in file.read(64)


def write_record(folder: Path, record: Record, events: Iterable[Event]) -> Path:
    """Write a whole file or none, readable by its owner only.

    Args:
        folder: made where it is not there.
        record: its own events are not written.
        events: with times since 1970.
    """
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    path = path_of(folder, record.rank)
    head = {k: v for k, v in asdict(record).items() if k != "events"}
    head |= {"why": redacted(record.why), "where": redacted(record.where)}
    lines = [json.dumps({"format": FORMAT, "version": VERSION, **head})]
    lines += [json.dumps([round(event.time, 6), *event[1:]]) for event in events]
    write_whole(path, "\n".join(lines) + "\n")
    return path


def read_record(path: Path) -> Record:
    """Read and check one file.

    Raises:
        RecordError: for anything but a whole record.
    """
    text = _content(path)
    lines = [(number, line) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    # An editor may have removed the last line end; a line that is cut lacks its last bracket too.
    ends = "]" if len(lines) > 1 else '"}'
    if not lines or not (text.rstrip(" \t").endswith("\n") or text.rstrip().endswith(ends)):
        raise RecordError(f"{path}: cut short.")
    head = _parsed(path, *lines[0])
    if not isinstance(head, dict) or head.get("format") != FORMAT:
        raise RecordError(f"{path}: not a record of gossip_hvd.")
    if head.get("version") != VERSION:
        raise RecordError(
            f"{path}: a record of version {head.get('version')!r:.40}; this gossip_hvd reads "
            f"version {VERSION}. Read it with the gossip_hvd that wrote it."
        )
    made = _record(path, head)
    events = [_event(path, i, _parsed(path, i, line)) for i, line in lines[1:]]
    return replace(made, events=tuple(events))


def _content(path: Path) -> str:
    try:
        # Not a pipe or a device, on which a read might block.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        with open(descriptor, encoding="utf-8-sig") as file:
            found = os.fstat(descriptor)
            if not stat.S_ISREG(found.st_mode):
                raise RecordError(f"{path}: not a file.")
            if found.st_size > LARGEST_FILE:
                raise RecordError(
                    f"{path}: {found.st_size} bytes; at most {LARGEST_FILE} expected."
                )
            return file.read(LARGEST_FILE)
    except OSError as error:
        raise RecordError(f"{path}: {error.strerror}.") from None
    except UnicodeError:
        raise RecordError(f"{path}: not text in UTF-8.") from None


def _parsed(path: Path, number: int, line: str) -> Any:
    try:
        return json_values.parsed(line)
    except ValueError:
        raise RecordError(f"{path}, line {number}: not JSON.") from None


def _record(path: Path, head: dict[str, Any]) -> Record:
    try:
        size = json_values.whole(head["size"], 1, MOST_RANKS)
        waits = json_values.items(head["waits"], most=MOST_WAITS)
        return Record(
            json_values.whole(head["rank"], 0, size - 1),
            size,
            _text(head["host"]),
            json_values.whole(head["node"], -1, size - 1),
            redacted(_text(head["why"])),
            json_values.finite(head["ended"]),
            json_values.one_of(head["state"], STATES),
            redacted(_text(head["where"])),
            json_values.finite(head["idle"]),
            json_values.whole(head["sent"]),
            json_values.whole(head["received"]),
            tuple(_wait(one, size) for one in waits),
            cause=json_values.one_of(head.get("cause", _cause_of_old(str(head["why"]))), CAUSES),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise RecordError(f"{path}, line 1: {type(error).__name__}: {error}.") from None


def _cause_of_old(why: str) -> str:
    """The cause in a record of an older gossip_hvd, which gives the reason only."""
    if why.startswith("rank ") and " ended the job: " in why:
        return "told"
    starts = {"no progress for ": "stalled", "SIGTERM": "terminated"}
    return next((cause for start, cause in starts.items() if why.startswith(start)), "raised")


def _wait(found: Any, size: int) -> WaitRecord:
    return WaitRecord(
        _text(found["text"]),
        json_values.finite(found["seconds"]),
        tuple(
            json_values.whole(p, 0, size - 1) for p in json_values.items(found["peers"], most=size)
        ),
        json_values.whole(found["round"], -1),
        _text(found["segment"]),
    )


def _event(path: Path, number: int, found: Any) -> Event:
    try:
        when, what, *rest = json_values.items(found, most=7)
        flight, stage, cell, peer, nbytes = (json_values.whole(n, -1) for n in rest)
        return Event(json_values.finite(when), _text(what), flight, stage, cell, peer, nbytes)
    except (TypeError, ValueError) as error:
        raise RecordError(f"{path}, line {number}: {type(error).__name__}: {error}.") from None


def _text(value: Any) -> str:
    return "".join(c if c.isprintable() else " " for c in json_values.text(value))


def forget_earlier_job(folder: Path, rank: int) -> None:
    """Delete what this rank has recorded in an earlier job, which would be taken for this job's."""
    with contextlib.suppress(OSError):
        path_of(folder, rank).unlink()
    forget_changes(folder)


class Recording:
    """This rank's record, from the start of the job on.

    Args:
        activity: what this rank is doing.
        folder: where the record is written; None to write none.
    """

    def __init__(self, activity: Activity, folder: Path | None) -> None:
        self._activity, self._folder = activity, folder
        # A signal may interrupt the very thread that writes.
        self._writing = threading.RLock()
        self._begun = self._written = False

    @property
    def wanted(self) -> bool:
        """Whether ranks write records in this job."""
        return self._folder is not None

    def write(self, why: str, cause: str) -> bool:
        """Write the record, unless that has been done.

        Args:
            why: the reason.
            cause: one of ``record.CAUSES``.

        Returns:
            Whether nothing is left to do; False in a signal's handler that has interrupted the
            writing, which goes on when the handler returns.
        """
        if not self._activity.size:
            return True
        with self._writing:
            if self._folder is None or self._begun:
                return self._folder is None or self._written
            self._begun = True
            try:
                write_record(self._folder, self._record(why, cause), self._events())
            except OSError as error:
                messages.warn(
                    "record file", f"rank {self._activity.rank} cannot write its record: {error}"
                )
            finally:
                self._written = True
            return True

    def _record(self, why: str, cause: str) -> Record:
        now, activity = time.monotonic(), self._activity
        last = [r.events[-1].time for r in activity.recorders if r.events]
        waits = [(wait, facts_of(wait)) for wait in current_waits()[:MOST_WAITS]]
        return Record(
            activity.rank,
            activity.size,
            activity.host,
            activity.node,
            why,
            time.time(),
            activity.state(),
            user_line(),
            now - max(last) if last else -1.0,
            activity.bytes_sent(),
            activity.bytes_received(),
            tuple(
                WaitRecord(facts.text, now - wait.since, facts.peers, facts.round, facts.segment)
                for wait, facts in waits
                if facts is not None
            ),
            cause=cause,
        )

    def _events(self) -> list[Event]:
        """The last events of all models, with times since 1970."""
        offset = time.time() - time.monotonic()
        events = [event for record in self._activity.recorders for event in list(record.events)]
        return [event._replace(time=event.time + offset) for event in sorted(events)]
