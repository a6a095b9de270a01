"""Finds from the records of all ranks which rank stopped first, and who waited for whom.

A rank that raised stopped first. Else it is a rank that others waited for and that left no record
(it was killed, or its link is gone), had left, or was computing; where all waited, the rank whose
last transfer is the oldest. Times of different hosts are never compared.

A job that continues without lost nodes says itself which ranks were lost. Then only the records of
all other ranks are compared.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from gossip_hvd.failures.memberships import Change, read_changes
from gossip_hvd.failures.record import Record, RecordError, paths_in, read_record

KILLED = "left no record: it was killed, or its host or link is gone"

NAMED = 6
"""Waits that the sentence names, at most."""


@dataclass(frozen=True)
class Postmortem:
    """What happened.

    Attributes:
        first: the rank that stopped first; -1 where it is not known.
        reason: what it did.
        sentence: both, and who waited for whom.
        records: by rank.
        missing: ranks that left no record.
        refused: files that could not be read, and why.
        changes: of the ranks that took part, in a job that continued without lost nodes.
    """

    first: int
    reason: str
    sentence: str
    records: dict[int, Record]
    missing: tuple[int, ...]
    refused: tuple[str, ...]
    changes: tuple[Change, ...] = ()


def examine(folder: Path) -> Postmortem:
    """Read all records of a folder.

    Raises:
        RecordError: where there is none that can be read.
    """
    changes = read_changes(folder)
    records: dict[int, Record] = {}
    refused: list[str] = []
    for path in paths_in(folder):
        try:
            record = read_record(path)
        except RecordError as error:
            refused.append(str(error))
            continue
        # If ranks may join, the size is not the same at all times.
        other_size = record.size != next(iter(records.values()), record).size and not changes
        if other_size or record.rank in records:
            refused.append(f"{path}: of another job than the others, or twice there.")
            continue
        records[record.rank] = record
    if not records and not changes:
        raise RecordError(
            f"{folder}: no record that can be read{''.join(f'; {r}' for r in refused)}. Jobs write "
            "them where GOSSIP_HVD_RECORD_DIR names a directory that every rank can write to."
        )
    lost = {rank for change in changes for rank in change.lost}
    others = {rank: record for rank, record in records.items() if rank not in lost}
    if not others:
        sentence = f"The job continued without {len(lost)} lost rank{'s' * (len(lost) != 1)}."
        return Postmortem(-1, "", sentence, records, (), tuple(refused), changes)
    size = next(iter(others.values())).size
    missing = () if changes else tuple(rank for rank in range(size) if rank not in records)
    first, reason = _first(others, missing)
    sentence = _sentence(first, reason, others)
    return Postmortem(first, reason, sentence, records, missing, tuple(refused), changes)


def awaited(records: dict[int, Record]) -> dict[int, list[int]]:
    """For each rank, those that waited for it."""
    found: dict[int, list[int]] = {}
    for rank, record in sorted(records.items()):
        for peer in {peer for wait in record.waits for peer in wait.peers}:
            found.setdefault(peer, []).append(rank)
    return found


def _first(records: dict[int, Record], missing: tuple[int, ...]) -> tuple[int, str]:
    for rank, record in sorted(records.items(), key=lambda pair: -pair[1].idle):
        if record.cause == "raised":
            return rank, f"raised {record.why}"
    wanted = awaited(records)
    for rank in sorted(missing, key=lambda rank: rank not in wanted):
        return rank, KILLED
    stopped = [r for r in records if r in wanted and records[r].state != "waiting"]
    if stopped:
        first = max(stopped, key=lambda rank: records[rank].idle)
        record = records[first]
        did = {
            "left": "had left: its program ended, or called sys.exit or shutdown",
            "paused": f"was held by a debugger at {record.where}",
        }.get(record.state, f"waited for nobody and was at {record.where}")
        return first, did
    if wanted:
        first = max(records, key=lambda rank: records[rank].idle)
        return first, "waited too, and had its last transfer the longest ago"
    return -1, ""


def _sentence(first: int, reason: str, records: dict[int, Record]) -> str:
    if first < 0:
        why = next(iter(records.values())).why
        return f"No rank waited for another; the job was ended from outside: {why}."
    where = idle = ""
    if first in records:
        record = records[first]
        where = f" (host {record.host}, node {record.node})"
        idle = f", {record.idle:.1f} s before the end" if record.idle >= 0 else ""
    waits = [
        f"rank {rank} waited {wait.seconds:.1f} s for {_ranks(wait.peers)}{_place(wait)}"
        for rank, record in sorted(records.items())
        for wait in record.waits
        if wait.peers and rank != first
    ]
    more = f"; and {len(waits) - NAMED} more" if len(waits) > NAMED else ""
    told = "".join(f"; {wait}" for wait in waits[:NAMED])
    return f"Rank {first}{where} stopped first{idle}: it {reason}{told}{more}."


def _ranks(peers: tuple[int, ...]) -> str:
    named = ", ".join(str(peer) for peer in peers[:NAMED])
    return f"rank{'s' * (len(peers) > 1)} {named}{' …' * (len(peers) > NAMED)}"


def _place(wait: Any) -> str:
    return f" (round {wait.round}, segment {wait.segment!r})" if wait.round >= 0 else ""


def as_text(report: Postmortem) -> str:
    """The sentence, what happened to lost ranks, a table of records, and what was not read."""
    heads = ("rank", "host", "node", "did", "last transfer", "waited", "for", "round", "was at")
    rows = [heads, *(_row(record) for _, record in sorted(report.records.items()))]
    rows += [(str(rank), *"?" * 2, "no record", *[""] * 5) for rank in report.missing]
    widths = [max(len(row[i]) for row in rows) for i in range(len(heads))]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]
    table = ["", *lines] if len(rows) > 1 else []
    refused = [f"refused: {reason}" for reason in report.refused]
    return "\n".join([report.sentence, *_history(report), *table, *refused])


def _history(report: Postmortem) -> list[str]:
    """A line for each change of the ranks that took part, and one for each lost rank."""
    lines = [""] * bool(report.changes)
    for change in report.changes:
        lines.append(f"{time.strftime('%H:%M:%S', time.localtime(change.time))}  {change}")
        for rank in change.lost:
            record = report.records.get(rank)
            fate = f"(host {record.host}) ended: {record.why}" if record else KILLED
            lines.append(f"          rank {rank} {fate}")
    return lines


def _row(record: Record) -> tuple[str, ...]:
    wait = next((w for w in record.waits if w.peers), next(iter(record.waits), None))
    return (
        str(record.rank),
        record.host,
        str(record.node),
        record.state,
        f"{record.idle:.1f} s before" if record.idle >= 0 else "none",
        f"{wait.seconds:.1f} s" if wait else "",
        " ".join(map(str, wait.peers[:NAMED])) if wait else "",
        str(wait.round) if wait and wait.round >= 0 else "",
        record.where,
    )


def as_json(report: Postmortem) -> str:
    """The same for programs, without the events."""
    ranks = [
        {key: value for key, value in asdict(record).items() if key != "events"}
        for _, record in sorted(report.records.items())
    ]
    rest = {key: value for key, value in vars(report).items() if key != "records"}
    rest["changes"] = [asdict(change) for change in report.changes]
    return json.dumps({**rest, "ranks": ranks}, indent=1)
