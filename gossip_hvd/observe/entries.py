"""Steps and rounds as the facts of a line, and back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from gossip_hvd.json_values import entries, finite, items, text, whole
from gossip_hvd.observe.account import Passage, RoundTaken, StepTaken

Clock = Callable[[float], float]
"""Makes a time of the file from a time of this machine; see ``clocks.CommonClock.at``."""


def facts_of_step(step: StepTaken, at: Clock) -> dict[str, Any]:
    """What a line says of a step."""
    return {
        "number": step.number,
        "parts": [[name, at(begin), at(end)] for name, begin, end in step.parts],
        "waits": {peer: round(seconds, 6) for peer, seconds in step.waits.items()},
        "work": round(step.work, 6),
        "hidden": round(step.hidden, 6),
        "fallbacks": step.fallbacks,
        "whole": step.whole,
        **({"blocked_by": step.blocked_by} if step.blocked_by else {}),
        "reductions": step.reductions,
        "host_bytes": step.host_bytes,
    }


def step_of(facts: Mapping[str, Any]) -> StepTaken:
    """The step that a line tells of.

    Raises:
        KeyError, ValueError: if something is missing or wrong.
    """
    waits = {int(peer): finite(seconds) for peer, seconds in entries(facts["waits"]).items()}
    parts = [items(part, 3) for part in items(facts["parts"])]
    return StepTaken(
        whole(facts["number"]),
        [(text(name), finite(begin), finite(end)) for name, begin, end in parts],
        waits,
        finite(facts["work"]),
        finite(facts["hidden"]),
        whole(facts["fallbacks"]),
        bool(facts["whole"]),
        text(facts.get("blocked_by", "")),  # Files of 0.12.0 and before lack these three.
        whole(facts.get("reductions", 1)),
        whole(facts.get("host_bytes", 0)),
    )


def facts_of_round(taken: RoundTaken, at: Clock) -> dict[str, Any]:
    """What a line says of a round."""
    return {
        "number": taken.number,
        "flight": taken.flight,
        "rule": taken.rule,
        "begin": at(taken.begin),
        "end": at(taken.end),
        "late": taken.late,
        "sent": [_row(passage, at) for passage in taken.sent],
        "received": [_row(passage, at) for passage in taken.received],
    }


def round_of(facts: Mapping[str, Any]) -> RoundTaken:
    """The round that a line tells of.

    Raises:
        KeyError, ValueError: if something is missing or wrong.
    """
    return RoundTaken(
        whole(facts["flight"]),
        whole(facts["number"]),
        text(facts["rule"]),
        finite(facts["begin"]),
        finite(facts["end"]),
        whole(facts["late"]),
        _passages(facts["sent"]),
        _passages(facts["received"]),
    )


def _row(passage: Passage, at: Clock) -> list[float]:
    """Stage, rank, bytes, first, last, busy."""
    begin, end = at(passage.first), at(passage.last)
    return [passage.stage, passage.peer, passage.nbytes, begin, end, round(passage.busy, 6)]


def _passages(found: Any) -> list[Passage]:
    passages = []
    for row in items(found):
        stage, peer, nbytes, *times = items(row, 6)
        passages.append(Passage(whole(stage), whole(peer), whole(nbytes), *map(finite, times)))
    return passages
