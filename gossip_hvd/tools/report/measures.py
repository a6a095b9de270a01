"""A few numbers for a whole run."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.tools.report.pairs import Pairs, messages
from gossip_hvd.tools.report.run import Run
from gossip_hvd.tools.report.times import RankTimes


def measured(run: Run, times: Sequence[RankTimes], pairs: Pairs) -> dict[str, float]:
    """Means over steps, and over ranks; the megabytes are those of a node."""
    ranks = max(1, len(times))
    return {
        "step_seconds": sum(one.step for one in times) / ranks,
        "hidden_wait_seconds": sum(one.hidden for one in times) / ranks,
        "megabytes_sent": (_bytes_of_a_step(run, pairs) + _of_host(run)) / 1e6 / len(run.nodes),
    }


def _of_host(run: Run) -> float:
    """Bytes that the host library has sent for all nodes in a step."""
    stepped = (its.main for its in run.ranks.values() if its.main)
    return sum(fmean(step.host_bytes for step in steps) for steps in stepped)


def _bytes_of_a_step(run: Run, pairs: Pairs) -> float:
    """Of all nodes; on a narrow wire after its first exchange, which travels in full."""
    steps = max((its.main for its in run.ranks.values()), key=len, default=[])
    narrow = any(str(model.get("wire_dtype")) in NARROW for model in run.models.values())
    rounds = (taken for its in run.ranks.values() for all_ in its.rounds.values() for taken in all_)
    has_one_round = len(run.models) == 1 and all(step.reductions == 1 for step in steps)
    if (
        narrow
        and has_one_round
        and (mixed := [taken.number for taken in rounds if taken.rule == "mix"])
    ):
        later = range(min(mixed) + 1, max(mixed) + 1)
        node_of = {rank: node for node in run.nodes for rank in node}
        sent = (one for one in messages(run) if one.sender not in node_of[one.receiver])
        if count := sum(step.number - 1 in later for step in steps):
            return sum(one.nbytes for one in sent if one.number in later) / count
    return float(pairs.nbytes.sum()) / max(1, len(steps))
