"""A trace of every round on every rank, for ui.perfetto.dev or chrome://tracing.

Each rank is a process with these tracks: what the program's thread does, the rounds, and what is
sent to and received from others. An arrow connects both ends of a message. Horovod's timelines are
added if they lie in the run's folder and have names such as ``horovod.json``.

The format is the "Trace Event Format" of Chrome, in microseconds.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from gossip_hvd.json_values import entries, finite
from gossip_hvd.observe.account import HOST, NODE
from gossip_hvd.observe.lines import RunError
from gossip_hvd.tools.report.pairs import Sent, messages
from gossip_hvd.tools.report.run import RankRun, Run

Event = dict[str, Any]

FIRST = 1
"""The process number of rank 0; Perfetto gives 0 a meaning of its own."""

PROGRAM = 1
"""The track of the program's thread."""

LANES = {"rounds": 100, "sent": 1000, "received": 2000}
"""The first track of each kind; there are several, since rounds and messages overlap."""

HOROVOD = 1_000_000
"""Process number of the first node's Horovod; larger than any rank."""

NAMES = {NODE: "wait for the node's gradients", HOST: "wait for the all-reduce of all ranks"}


def write_trace(run: Run, path: Path, last: int) -> None:
    """Write the trace of the last rounds.

    Args:
        run: as read.
        path: of the JSON file.
        last: how many rounds; 0 for all.
    """
    newest = max(
        (taken.number for its in run.ranks.values() for rs in its.rounds.values() for taken in rs),
        default=0,
    )
    first = newest - last + 1 if last else 0
    with path.open("w", encoding="utf-8") as file:
        file.write('{"displayTimeUnit":"ms","traceEvents":[\n')
        for number, event in enumerate(trace(run, first)):
            file.write((",\n" if number else "") + json.dumps(event, separators=(",", ":")))
        file.write("\n]}\n")


def trace(run: Run, first: int = 0) -> Iterator[Event]:
    """All events from this round on."""
    begins = (
        its.common(taken.begin)
        for its in run.ranks.values()
        for rounds in its.rounds.values()
        for taken in rounds
        if taken.number >= first
    )
    since = min(begins, default=0.0) if first > 0 else 0.0  # Perfetto refuses negative times.
    for its in run.ranks.values():
        yield from _rank(run, its, first, since)
    yield from _messages([m for m in messages(run) if m.number >= first])
    for path in sorted(run.folder.glob("horovod*.json*")):
        yield from _horovod(run, path, since)


def _rank(run: Run, its: RankRun, first: int, since: float) -> Iterator[Event]:
    node = next(node for node, ranks in enumerate(run.nodes) if its.rank in ranks)
    error = f", clock ±{1e6 * its.clock_error:.0f} µs" if its.clock_error else ""
    process = FIRST + its.rank
    yield _name("process", process, f"rank {its.rank} (node {node}, {its.host}{error})")
    yield _name("thread", process, "program", PROGRAM)
    for step in its.main:
        for what, begin, end in step.parts:
            if its.common(end) >= since:
                name = NAMES.get(what, what)
                yield _slice(process, PROGRAM, name, its.common(begin), its.common(end), least=0)
    rounds = sorted(
        (taken for rounds in its.rounds.values() for taken in rounds if taken.number >= first),
        key=lambda taken: taken.begin,
    )
    spans = [(its.common(taken.begin), its.common(taken.end)) for taken in rounds]
    places = lanes(spans)
    for lane in sorted(set(places)):
        yield _name("thread", process, "rounds", LANES["rounds"] + lane)
    for taken, span, lane in zip(rounds, spans, places, strict=True):
        track = LANES["rounds"] + lane
        name = f"round {taken.number}, {taken.rule}"
        yield _slice(process, track, name, *span, merged_late_by_rounds=taken.late)


def _messages(found: list[Sent]) -> Iterator[Event]:
    """Both ends of every message, and the arrow between them."""
    ends: dict[tuple[int, str], list[tuple[float, float, int, Sent]]] = {}
    for number, one in enumerate(found):
        ends.setdefault((one.sender, "sent"), []).append((*one.sending, number, one))
        # Clocks may be wrong by their error, but nothing arrives before it is sent.
        first, last = (max(one.sending[0], time) for time in one.arriving)
        ends.setdefault((one.receiver, "received"), []).append((first, last, number, one))
    for (rank, what), its in ends.items():
        process = FIRST + rank
        its.sort(key=lambda end: end[0])
        places = lanes([end[:2] for end in its])
        for lane in sorted(set(places)):
            yield _name("thread", process, what, LANES[what] + lane)
        for (begin, end, number, one), lane in zip(its, places, strict=True):
            track = LANES[what] + lane
            other = f"to rank {one.receiver}" if what == "sent" else f"from rank {one.sender}"
            yield _slice(process, track, other, begin, end, bytes=one.nbytes, round=one.number)
            arrow = {
                "cat": "message",
                "name": "message",
                "id": number,
                "pid": process,
                "tid": track,
            }
            phase = {"ph": "s"} if what == "sent" else {"ph": "f", "bp": "e"}
            yield {**phase, **arrow, "ts": _micros(begin)}


def lanes(spans: Iterable[tuple[float, float]]) -> list[int]:
    """For each span, sorted by its begin, the first lane in which it overlaps no other."""
    ends: list[float] = []
    found = []
    for begin, end in spans:
        lane = next((i for i, busy in enumerate(ends) if busy < begin), len(ends))
        ends[lane : lane + 1] = [max(end, begin + 1e-6)]
        found.append(lane)
    return found


def _horovod(run: Run, path: Path, since: float) -> Iterator[Event]:
    """One Horovod's timeline: a process, with a track for each tensor."""
    node = int(found[1]) if (found := re.search(r"\.node(\d+)", path.name)) else 0
    ranks = [rank for rank in run.nodes[node] if rank in run.ranks] if node < len(run.nodes) else []
    if not ranks:
        return
    its, process = run.ranks[ranks[0]], HOROVOD + node
    under_way: Counter[int] = Counter()
    try:
        events = [entries(event) for event in _events(path)]
        if not events:  # This Horovod had nothing to do.
            return
        yield _name("process", process, f"Horovod of node {node}")
        yield _name("thread", process, "cycles", 0)
        started = finite(events[0]["args"]["start_time_since_epoch_in_micros"]) / 1e6 - its.wall
        for event in events:
            tensor, phase = event.get("pid", 0), event["ph"]
            if phase == "M":
                if event["name"] == "process_name" and "name" in event["args"]:
                    yield _name("thread", process, str(event["args"]["name"]), tensor)
            elif (time := its.common(started + finite(event["ts"]) / 1e6)) >= since:
                if phase == "E" and not under_way[tensor]:
                    continue  # It began earlier than the trace.
                under_way[tensor] += (phase == "B") - (phase == "E")
                yield {**event, "pid": process, "tid": tensor, "ts": _micros(time)}
    except (OSError, KeyError, ValueError) as error:
        problem = f"{type(error).__name__}: {error}"
        raise RunError(f"{path}: not a timeline of Horovod 0.21 or newer ({problem}).") from None


def _events(path: Path) -> Iterator[Any]:
    """What Horovod has written; the file of a killed job ends in the middle of an event."""
    text, read = path.read_text(encoding="utf-8-sig").lstrip(), json.JSONDecoder().raw_decode
    if text and not text.startswith("["):
        raise ValueError("no list of events")
    place = text.find("{")
    while place >= 0:
        try:
            event, end = read(text, place)
        except ValueError:
            return
        yield event
        place = text.find("{", end)


def _name(what: str, process: int, name: str, track: int = PROGRAM) -> Event:
    """Names a process or a track."""
    return {"ph": "M", "name": f"{what}_name", "pid": process, "tid": track, "args": {"name": name}}


def _slice(
    process: int, track: int, name: str, begin: float, end: float, least: int = 1, **about: Any
) -> Event:
    """Something that lasts; at least so many microseconds, so that an arrow can begin there."""
    where = {"ph": "X", "pid": process, "tid": track, "name": name}
    start = _micros(begin)
    return {**where, "ts": start, "dur": max(least, _micros(end) - start), "args": about}


def _micros(seconds: float) -> int:
    """Whole microseconds: Perfetto drops slices that overlap by a rounding error."""
    return round(1e6 * seconds)
