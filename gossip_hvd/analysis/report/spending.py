"""The four parts of a step's time: their sizes as they are printed, and what makes each smaller."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from gossip_hvd.analysis.report.times import RankTimes
from gossip_hvd.engine.backward import why_it_blocks
from gossip_hvd.engine.chunks import NARROW
from gossip_hvd.methods.choices import LAST_RESORT, next_after
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD
from gossip_hvd.methods.registry import METHODS, method_in, method_of

COMPUTING, GRADIENTS = "computing", "waiting for the node's gradients"
MIXING, MESSAGES = "mixing", "waiting for messages"
PARTS = (COMPUTING, GRADIENTS, MIXING, MESSAGES)


def parts_of(times: RankTimes) -> tuple[float, ...]:
    """A rank's seconds of a step for each of ``PARTS``."""
    return times.compute, times.node, times.work, times.exposed


def spending(ranks: Sequence[RankTimes]) -> dict[str, float]:
    """Seconds of each part as a mean over ranks, the largest first."""
    means = [sum(column) / len(ranks) for column in zip(*map(parts_of, ranks), strict=True)]
    return dict(sorted(zip(PARTS, means, strict=False), key=lambda pair: -pair[1]))


def rounded(parts: Sequence[float]) -> list[int]:
    """Whole numbers that add up to the rounded sum: the largest remainders are rounded up."""
    whole = [math.floor(part) for part in parts]
    by_remainder = sorted(range(len(parts)), key=lambda i: whole[i] - parts[i])
    for i in by_remainder[: round(sum(parts)) - sum(whole)]:
        whole[i] += 1
    return whole


def percent(parts: Sequence[float]) -> list[int]:
    """Shares that add up to 100."""
    return rounded([100 * part / (sum(parts) or 1) for part in parts])


def milliseconds(parts: Sequence[float], step: float) -> list[str]:
    """Some seconds and then their sum, with the decimals that give ``step`` three digits."""
    decimals = max(0, -1 - math.floor(math.log10(step))) if step > 0 else 0
    whole = rounded([part * 10 ** (3 + decimals) for part in parts])
    return [f"{number / 10**decimals:.{decimals}f}" for number in (*whole, sum(whole))]


def suggestion(part: str, model: Mapping[str, Any], slow_rank: int | None, slow_pair: bool) -> str:
    """What to try against one part.

    Args:
        part: one of ``PARTS``.
        model: the facts of the model that gossips.
        slow_rank: the slowest rank, if it is the cause.
        slow_pair: whether a pair of nodes is slow.
    """
    if part == COMPUTING:
        return "No setting of gossip shortens that: profile the model and the loading of data."
    if part == MIXING:
        return "Exchange less often, as method='local_sgd' does; if you set chunk_bytes, raise it."
    if slow_rank is not None:
        return (
            f"Others wait for rank {slow_rank}, which is slow: look at its machine and its data. "
            "GOSSIP_HVD_SPEED or BalancedDataLoader gives a slower machine fewer samples (Keras: "
            "weigh_by_samples); see docs/reference/pytorch.md."
        )
    if part == GRADIENTS:
        return "Try compression=hvd.Compression.fp16, or a larger backward_passes_per_step."
    if slow_pair:
        return "Check the slow links below; python -m gossip_hvd bench measures them."
    return _fewer_waits(model)


def missed_overlap(model: Mapping[str, Any], ranks: Sequence[RankTimes]) -> str:
    """A sentence if messages could travel during backward, and did not; otherwise empty."""
    method, timing = _method_in(model), model.get("timing")
    if method is None or why_it_blocks(method):
        return ""
    if timing == "atc":
        return (
            "In PyTorch, timing='backward' hides messages behind the backward pass; gossip needs "
            "an optimizer that updates each tensor by itself for that."
        )
    unpredicted = timing == BACKWARD and not method.needs.replicated
    if unpredicted and not any(one.hidden for one in ranks):
        return (
            "No message travelled during backward: steps are not predicted if the loop changes "
            "weights, single gradients or the learning rate between backward and step, or if "
            "the model is smaller than 128 KiB."
        )
    return ""


def _method_in(model: Mapping[str, Any]) -> Method | None:
    """None for one that is not of this library."""
    text = str(model.get("method"))
    try:
        return method_of(text) if text in METHODS else method_in(text)
    except ValueError:
        return None


def _fewer_waits(model: Mapping[str, Any]) -> str:
    """The next row of the table of choices, which shortens the wait for messages."""
    quantized = str(model.get("wire_dtype")) in NARROW
    row = next_after(_method_in(model), str(model.get("timing")), quantized=quantized)
    return LAST_RESORT if row is None else f"Try {row.text}. Cost in accuracy: {row.accuracy}."
