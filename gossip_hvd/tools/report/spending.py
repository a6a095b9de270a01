"""The four parts of a step's time: their sizes as they are printed, and what makes each smaller."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from gossip_hvd.auto.candidates import ALL_REDUCES, ExchangeConfig
from gossip_hvd.auto.forecast import gain_of_auto
from gossip_hvd.auto.messages import LAST_RESORT, auto_would_take
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.rule import LONG_WAIT
from gossip_hvd.auto.step_times.measurements import RecentSteps
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.engine.flights.backward import MIN_PREDICTED, why_it_blocks
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.crossover import Crossover
from gossip_hvd.methods.plan import BACKWARD, plain_name
from gossip_hvd.methods.registry import METHODS, method_in, method_of
from gossip_hvd.tools.report.times import RankTimes

COMPUTING, GRADIENTS = "computing", "waiting for the node's gradients"
MIXING, MESSAGES = "mixing", "waiting for messages"
PARTS = (COMPUTING, GRADIENTS, MIXING, MESSAGES)

NOTHING_FASTER = "No other options would reach the same loss clearly sooner."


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


def suggestion(part: str, slow_rank: int | None, slow_pair: bool) -> str | None:
    """What to try against one part; None if that is for ``fewer_waits`` to say.

    Args:
        part: one of ``PARTS``.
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
    return None


def missed_overlap(model: Mapping[str, Any], ranks: Sequence[RankTimes]) -> str:
    """A sentence if messages could travel during backward, and did not; otherwise empty."""
    method, timing = _method_in(model), model.get("timing")
    if method is None or why_it_blocks(method) or "exchange" in model:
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
            f"the model is smaller than {MIN_PREDICTED >> 10} KiB."
        )
    return ""


def _method_in(model: Mapping[str, Any]) -> Method | None:
    """None for one that is not of this library."""
    text = str(model.get("method"))
    try:
        return method_of(text) if text in METHODS else method_in(text)
    except ValueError:
        return None


def fewer_waits(model: Mapping[str, Any], ranks: Sequence[RankTimes], nodes: int) -> str:
    """Say how ``method="auto"`` would shorten the wait for messages, by that job's own policy.

    Args:
        model: the facts of the model that gossips.
        ranks: their times.
        nodes: how many have trained together.
    """
    method = _method_in(model) or Crossover()  # A method of the user's own counts as gossip.
    config = ExchangeConfig(plain_name(str(model.get("timing"))), model.get("wire_dtype"))
    if config.wire_dtype is not None and str(config.wire_dtype).split("+")[0] not in CODECS:
        return LAST_RESORT  # The files are damaged, or of a later release.
    if method.needs.replicated:
        rows = (name for name, row in ALL_REDUCES.items() if row.method == method)
        config = ExchangeConfig(BACKWARD, None, method=next(rows, None))
    spent = spending(ranks)
    step, waited = sum(spent.values()), spent[MESSAGES]
    hidden = 0.0 if config.is_delayed else sum(one.hidden for one in ranks) / len(ranks)
    steps = RecentSteps(step, step - waited, (waited,), TRIAL, hidden)
    is_known = config.method or method.needs.gossiped  # The policy knows the bytes of no others.
    is_open = is_known and "exchange" not in model  # Otherwise the job has timed its candidates.
    if is_open and (found := gain_of_auto(config, steps, StepModel(nodes=max(nodes, 2)))):
        return auto_would_take(found, step, all_reduces=method.needs.replicated)
    return LAST_RESORT if waited > LONG_WAIT * steps.compute else NOTHING_FASTER
