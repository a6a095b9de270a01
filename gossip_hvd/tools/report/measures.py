"""A few numbers for a whole run."""

from __future__ import annotations

from collections.abc import Sequence

from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.tools.report.pairs import Pairs, messages
from gossip_hvd.tools.report.run import Run
from gossip_hvd.tools.report.times import RankTimes

MEASURES = {
    "step_seconds": "one step, s",
    "compute_seconds": "computing, s a step",
    "exposed_wait_seconds": "exposed wait, s a step",
    "hidden_wait_seconds": "hidden wait, s a step",
    "megabytes_sent": "sent by a node, MB a step",
}
"""What each measure is, with its unit; all are means over steps, and over ranks or nodes."""


def measured(run: Run, times: Sequence[RankTimes], pairs: Pairs) -> dict[str, float]:
    """The measures of a run."""
    ranks = max(1, len(times))
    return {
        "step_seconds": sum(one.step for one in times) / ranks,
        "compute_seconds": sum(one.compute for one in times) / ranks,
        "exposed_wait_seconds": sum(one.exposed for one in times) / ranks,
        "hidden_wait_seconds": sum(one.hidden for one in times) / ranks,
        "megabytes_sent": _bytes_of_a_step(run, pairs) / 1e6 / len(run.nodes),
    }


def _bytes_of_a_step(run: Run, pairs: Pairs) -> float:
    """Of all nodes; on a narrow wire after its first exchange, which travels in full."""
    steps = max((its.main for its in run.ranks.values()), key=len, default=[])
    narrow = any(str(model.get("wire_dtype")) in NARROW for model in run.models.values())
    rounds = (taken for its in run.ranks.values() for all_ in its.rounds.values() for taken in all_)
    if narrow and (mixed := [taken.number for taken in rounds if taken.rule == "mix"]):
        later = range(min(mixed) + 1, max(mixed) + 1)
        node_of = {rank: node for node in run.nodes for rank in node}
        sent = (one for one in messages(run) if one.sender not in node_of[one.receiver])
        if count := sum(step.number - 1 in later for step in steps):
            return sum(one.nbytes for one in sent if one.number in later) / count
    return float(pairs.nbytes.sum()) / max(1, len(steps))
