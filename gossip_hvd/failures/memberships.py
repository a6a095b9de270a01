"""Says which ranks were lost and which have joined, in a job that continues without lost nodes.

A change is one line of JSON. The rank that reports it writes it into a file of its own, because
nodes may have different disks.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from gossip_hvd import messages
from gossip_hvd.errors import GossipError
from gossip_hvd.json_values import parsed

FILES = "members*.jsonl"
"""The file of each rank has its number in place of the star."""

LATEST = 1e11
"""Seconds since 1970; a greater number is no time."""


@dataclass(frozen=True)
class Change:
    """One change of the ranks that take part.

    Attributes:
        number: 1 for the first change of a job, then 2, 3, …
        round: the first round with the new ranks.
        nodes: how many nodes take part from then on.
        lost: ranks that no longer take part.
        joined: new ranks.
        time: seconds since 1970, by the clock of the rank that has written the line.
    """

    number: int
    round: int
    nodes: int
    lost: tuple[int, ...]
    joined: tuple[int, ...]
    time: float

    def __str__(self) -> str:
        changes = []
        if self.lost:
            changes.append(_ranks_that(self.lost, "was lost", "were lost"))
        if self.joined:
            changes.append(_ranks_that(self.joined, "has joined", "have joined"))
        change = " and ".join(changes) or "a rank was silent and answers again"
        nodes = "1 node" if self.nodes == 1 else f"{self.nodes} nodes"
        return f"{change}. Training continues on {nodes} from round {self.round}"


def _ranks_that(ranks: tuple[int, ...], singular: str, plural: str) -> str:
    """Return a clause such as "rank 1 was lost" or "ranks 2, 3 and 4 were lost"."""
    *others, last = map(str, ranks)
    return f"ranks {', '.join(others)} and {last} {plural}" if others else f"rank {last} {singular}"


def write_change(folder: Path, rank: int, change: Change) -> None:
    """Add a change to the file of this rank. If that is not possible, warn."""
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        with (folder / FILES.replace("*", f"{rank:05d}")).open("a") as file:
            file.write(json.dumps(asdict(change)) + "\n")
    except OSError as error:
        messages.warn("membership file", f"rank {rank} cannot write which ranks are lost: {error}")


def read_changes(folder: Path) -> tuple[Change, ...]:
    """All changes in their order; damaged lines are left out, since a writer may be killed.

    Raises:
        GossipError: if a file is not text.
    """
    found: dict[int, Change] = {}
    for path in sorted(folder.glob(FILES)):
        try:
            lines = path.read_text(encoding="utf-8-sig").split("\n")
        except UnicodeError:
            raise GossipError(f"{path}: not text in UTF-8.") from None
        for line in lines:
            with suppress(ValueError, TypeError, KeyError, OverflowError):
                change = _change_of(line)
                found[change.number] = change
    return tuple(found[number] for number in sorted(found))


def forget_changes(folder: Path) -> None:
    """Delete the files of an earlier job."""
    for path in folder.glob(FILES):
        with suppress(OSError):
            path.unlink()


def _change_of(line: str) -> Change:
    found = parsed(line)
    number, first_round, nodes = (int(found[name]) for name in ("number", "round", "nodes"))
    lost, joined = (tuple(int(rank) for rank in found[name]) for name in ("lost", "joined"))
    if not 0 <= found["time"] < LATEST:
        raise ValueError(f"{found['time']} is no time")
    return Change(number, first_round, nodes, lost, joined, float(found["time"]))
