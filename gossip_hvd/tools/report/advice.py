"""All advice on speed: what to try against each part of a step, by what the run has measured."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean, median_low
from typing import Any

from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.crossover import Crossover
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.methods.registry import METHODS, method_in, method_of
from gossip_hvd.observe.account import COMPUTE
from gossip_hvd.tools.report.run import Run
from gossip_hvd.tools.report.spending import COMPUTING, GRADIENTS, WORK, spending
from gossip_hvd.tools.report.times import STRAGGLER, RankTimes

LAST_RESORT = (
    "Use larger batches, or recipe='sparse', which sends up to 1,000 times fewer bytes with "
    "compression_ratio, and needs more steps for the same loss."
)


def suggestion(part: str, run: Run, times: Sequence[RankTimes], *, has_slow_pair: bool) -> str:
    """Say what to try against a part; ranks are blamed if their delay explains half of it."""
    if part == COMPUTING:
        return (
            "No setting of gossip_hvd shortens that: profile the model and the loading of data. It "
            "includes the script's own collectives, so average a loss only now and then."
        )
    if part == WORK:
        return "That is encoding, copying and mixing. Larger batches make it rarer."
    spent, slowest = spending(times), min(times, key=lambda one: one.score)
    if slowest.score < STRAGGLER and slowest.compute - spent[COMPUTING] >= spent[part] / 2:
        return (
            f"Others wait for rank {slowest.rank}, which is slow: look at its machine and its "
            "data. GOSSIP_HVD_SPEED or BalancedDataLoader gives a slower machine fewer samples "
            "(Keras: weigh_by_samples); see docs/reference/pytorch.md."
        )
    if _lateness(run) >= spent[part] / 2:
        remedy = "" if part == GRADIENTS else " method='auto' may gossip, which waits for fewer."
        return f"Ranks are late in turn, and a step waits for the latest.{remedy}"
    if part == GRADIENTS:
        return "Try compression=hvd.Compression.fp16, or a larger backward_passes_per_step."
    if has_slow_pair:
        return "Check the slow links below; python -m gossip_hvd bench measures them."
    return _fewer_bytes(run.first_model)


def causes_of_waits(run: Run) -> Iterator[str]:
    """Yield a sentence for each habit of the script that makes most steps wait longer."""
    steps = [step for its in run.ranks.values() for step in its.timed]
    if (count := median_low(step.reductions for step in steps)) > 1:
        yield (
            f"An optimizer averages gradients {count} times for one step, and sends its bytes each "
            "time. To accumulate gradients, pass backward_passes_per_step. Run other passes that "
            "need no exchange within optimizer.gossip.no_sync()."
        )
    model = run.first_model
    if "exchange" in model and model.get("timing") != "backward":
        return
    of_ranks = (Counter(step.blocked_by for step in its.timed) for its in run.ranks.values())
    causes = min(of_ranks, key=lambda one: one[""] / one.total() if one else 1.0)
    if 2 * causes[""] < causes.total():  # One rank that blocks is enough to hold up its peers.
        del causes[""]
        yield f"Most steps do not overlap with backward, since {causes.most_common(1)[0][0]}."
    elif model.get("timing") == "atc" and not why_it_blocks(_method_in(model)):
        yield (
            "In PyTorch, timing='backward' hides messages behind the backward pass; gossip needs "
            "an optimizer that updates each tensor by itself for that."
        )


def _lateness(run: Run) -> float:
    """Return the seconds by which the latest rank of a step computes longer than the mean one."""
    by_step: dict[int, list[float]] = defaultdict(list)
    for its in run.ranks.values():
        for step in its.timed:
            by_step[step.number].append(step.seconds(COMPUTE))
    return fmean(max(seconds) - fmean(seconds) for seconds in by_step.values())


def _fewer_bytes(model: Mapping[str, Any]) -> str:
    """Say how a model with these facts could wait less for its link."""
    method = _method_in(model)
    if "compression_ratio" in method.options():
        return "Use larger batches, or a larger compression_ratio; 'auto' follows the link."
    if "exchange" in model:
        return f"The job has chosen among the exchanges that its options allow. {LAST_RESORT}"
    if method.needs.replicated:
        return f"A job without a method or recipe tries fewer bits by itself. {LAST_RESORT}"
    has_fewest = model.get("wire_dtype") == "int4" and model.get("timing") == "awc"
    if has_fewest or WEIGHTS not in method.needs.gossiped:
        return LAST_RESORT
    return (
        "Try method='auto', which times fewer bits and a delay, or add recipe='auto' to keep your "
        "method. Leave out timing and wire_dtype, so that the job may choose."
    )


def _method_in(model: Mapping[str, Any]) -> Method:
    """Return the method that these facts name; one of the user's own counts as gossip."""
    text = str(model.get("method"))
    try:
        return method_of(text) if text in METHODS else method_in(text)
    except ValueError:
        return Crossover()
