"""Chooses a row of the table of choices from predicted or measured steps, and says why.

What the ``"auto"`` options would choose comes from the job's own policy (``auto_choice.py``).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from gossip_hvd.auto.choices import Choice, suitable
from gossip_hvd.auto.messages import LAST_RESORT
from gossip_hvd.auto.rule import LONG_WAIT, TOLERANCE, select
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import of_method, plain_name
from gossip_hvd.quantities import figure, in_words
from gossip_hvd.tools.costs.auto_choice import AutoStep, by_auto_method, by_auto_recipe
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.prediction import Prediction, Study
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.costs.wires import BITS

MORE = TOLERANCE - 1
"""By which part a step may be longer than the shortest one."""

METHODS = ("allreduce", "crossover")
"""The methods among which ``advise`` chooses: the exact mean, and the default of this library."""

HIGHER_RATIO = "A compression_ratio of up to 1,000 sends fewer bytes, and needs more steps."


@dataclass(frozen=True)
class Advice:
    """A choice and its reason.

    Attributes:
        choice: the prediction that was chosen.
        arguments: of ``DistributedOptimizer``, as Python text.
        reason: one or more sentences.
        rows: the rows of the table of choices that were compared, each with its prediction.
        auto: the one of these that ``recipe="auto"`` should choose; None if it has none of them.
        auto_method: what ``method="auto"`` should choose; None if the job must not gossip.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, advise, predict
        >>> from gossip_hvd.methods import AllReduce
        >>> job = Job.of(nodes=4, ranks=2, nbytes=1_000_000, compute=1.0)
        >>> advise([predict(AllReduce(), job, Speeds.of_link(10e9))]).arguments
        "method='allreduce'"
    """

    choice: Prediction
    arguments: str
    reason: str
    rows: tuple[tuple[Choice, Prediction], ...] = ()
    auto: Choice | None = None
    auto_method: AutoStep | None = None

    @property
    def row(self) -> Choice:
        """The chosen row of the table of choices; only ``recommend`` gives ``rows``."""
        return next(row for row, step in self.rows if step is self.choice)

    @property
    def advises_auto_method(self) -> bool:
        """Whether the job may gossip, and the chosen row is a candidate of ``method="auto"``."""
        if self.auto_method is None:
            return False
        return self.row.is_among_auto or self.row.method.needs.replicated

    @property
    def to_type(self) -> str:
        """``method='auto'`` if that can make this choice by itself; otherwise ``arguments``."""
        return "method='auto'" if self.advises_auto_method else self.arguments

    @property
    def about_auto(self) -> str:
        """A sentence on what ``method="auto"`` would do; empty if it does not suit the job."""
        if (found := self.auto_method) is None:
            return ""
        condition = (
            "" if found.row.method.needs.replicated else ", if your script and data allow it"
        )
        return (
            f"method='auto' should choose {found.exchange}{condition}, with a step of "
            f"{in_words(found.step.late)}."
        )


def recommend(
    job: Job, speeds: Speeds, *, equal_gradients: bool = False, backward: bool = True
) -> Advice:
    """Choose the row of the manual's table of choices that suits a job, as ``plan`` does.

    Args:
        job: its nodes, its model and its computation.
        speeds: of the cluster.
        equal_gradients: whether all nodes must step with the same gradient.
        backward: whether communication can overlap with backward.

    Returns:
        The choice, the arguments that make it, and the reason with the cost in accuracy.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, recommend
        >>> job = Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0)
        >>> recommend(job, Speeds.of_link(200e6), equal_gradients=True).arguments
        "recipe='accurate'"
    """
    rows = suitable(job.nodes, equal_gradients=equal_gradients, late=job.has_late_nodes)
    return best_of(rows, job, speeds, backward=backward)


def best_of(
    rows: Sequence[Choice],
    job: Job,
    speeds: Speeds,
    *,
    backward: bool,
    optimizer: OptimizerKind = OptimizerKind.SGD,
) -> Advice:
    """Predict a step for each of these rows of the table of choices, and choose one."""
    predicted = []
    for row in rows:
        timing = row.timing if backward else of_method(row.timing)
        study = Study(row.method, job.in_one_segment() if row.segments else job)
        predicted.append((row, study.predict(speeds, timing, row.wire_dtype)))
    in_4_bits = job.layout.nbytes / job.itemsize / 2 / speeds.bandwidth
    is_slow = in_4_bits > LONG_WAIT * job.compute or len(rows) == 1
    return among(predicted, job.nodes, optimizer, link_is_slow=is_slow)


def among(
    rows: Sequence[tuple[Choice, Prediction]],
    nodes: int,
    optimizer: OptimizerKind = OptimizerKind.SGD,
    *,
    link_is_slow: bool = True,
) -> Advice:
    """Choose among rows of the table, in its order, each with its step on so many nodes.

    The sparse recipe changes the training most, so it is chosen only if the link is slow even for
    4 bits, and never for the processor time that it saves.
    """
    costs = {
        place: row.steps_on(nodes, optimizer) * step.late
        for place, (row, step) in enumerate(rows)
        if link_is_slow or not row.method.needs.shared
    }
    auto = by_auto_recipe(rows, nodes, optimizer)
    chosen, choice = rows[select(costs)]
    if chosen.is_among_auto:
        gossips = {place: cost for place, cost in costs.items() if rows[place][0].is_among_auto}
        chosen, choice = rows[select(gossips)]
    found, (first, before) = [_takes(choice)], rows[0]
    if chosen is first:
        found.append(f"No other choice saves {MORE:.0%} of it.")
    else:
        ratio = figure(before.late / choice.late, 2)
        found.append(f"With {first.text} it takes {in_words(before.late)}, {ratio} times that.")
    found.append(f"Cost in accuracy: {chosen.accuracy}.")
    if _waits_long(choice):
        remedy = HIGHER_RATIO if chosen.name == "sparse" else LAST_RESORT
        found.append(f"Even so a step waits long. {remedy}")
    auto_row, auto_method = auto.row if auto else None, by_auto_method(rows, nodes, optimizer)
    return Advice(choice, chosen.text, " ".join(found), tuple(rows), auto_row, auto_method)


def advise(predictions: Sequence[Prediction]) -> Advice:
    """Choose among your own predictions for one job; ``recommend`` makes them itself.

    Args:
        predictions: of ``allreduce`` and ``crossover``, with any timings and wire dtypes; those of
            other methods are left out.

    Returns:
        The choice, the arguments that make it, and the reason.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, Study, advise
        >>> from gossip_hvd.methods import Crossover
        >>> job = Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0)
        >>> study, speeds = Study(Crossover(), job), Speeds.of_link(500e6)
        >>> advise([study.predict(speeds, timing) for timing in study.timings]).arguments
        "method='crossover', timing='awc'"
    """
    ordered = sorted((p for p in predictions if p.method in METHODS), key=_change)
    choice = ordered[select({place: one.late for place, one in enumerate(ordered)})]
    return Advice(choice, _arguments(choice), " ".join(_reasons(choice, ordered)))


def _takes(choice: Prediction) -> str:
    waits = ", late nodes included" * (choice.late > choice.seconds)
    return f"A step takes {in_words(choice.late)}{waits}."


def _waits_long(choice: Prediction) -> bool:
    return choice.waiting > LONG_WAIT * (choice.seconds - choice.waiting)


def _is_exact(p: Prediction) -> bool:
    return method_of(p.method).needs.replicated


def passed_over(choice: Prediction, faster: Sequence[Prediction]) -> dict[str, list[str]]:
    """Why predictions with shorter steps were not chosen: for each reason, methods and timings."""
    found: dict[str, list[str]] = {}
    for one in faster:
        if one.agreement.halved == math.inf:
            reason = "the nodes never agree"
        elif one.agreement.halved > choice.agreement.halved:
            reason = "the nodes need more rounds to agree, which may cost accuracy"
        elif choice.late <= one.late * (1 + MORE):
            reason = f"a step is less than {MORE:.0%} shorter"
        else:
            reason = "worth a try, but not among the choices for this job"
        found.setdefault(reason, []).append(f"{one.method} ({plain_name(one.timing)})")
    return found


def _change(p: Prediction) -> tuple[int, int, int]:
    """How much a choice changes the training: the method, then rounded values, then the timing."""
    bits = BITS[p.wire_dtype] if p.wire_dtype else 64
    return METHODS.index(p.method), -bits, int(p.timing == "awc")


def _arguments(p: Prediction) -> str:
    wire = f", wire_dtype={p.wire_dtype!r}" if p.wire_dtype else ""
    timing = f", timing={p.timing!r}" if not _is_exact(p) else ""
    return f"method={p.method!r}{timing}{wire}"


def _reasons(choice: Prediction, ordered: Sequence[Prediction]) -> list[str]:
    found = [_takes(choice)]
    if _is_exact(choice):
        return [*found, f"Crossover saves less than {MORE:.0%}, and all-reduce keeps nodes equal."]
    exact = next((p for p in ordered if _is_exact(p)), None)
    if exact is not None:
        ratio = figure(exact.late / choice.late, 2)
        found.append(f"With all-reduce it takes {in_words(exact.late)}, {ratio} times that.")
    if choice.timing == "awc":
        found.append("The exchange runs during the next step.")
        if (after := _like(choice, ordered, timing="atc")) is not None:
            found.append(f"If training waited for it, a step would take {in_words(after.late)}.")
    if choice.wire_dtype is not None:
        whole = _like(choice, ordered, wire_dtype=None)
        found.append(
            f"Values travel in {BITS[choice.wire_dtype]} bits."
            + (f" With all bits a step takes {in_words(whole.late)}." if whole else "")
        )
    if _waits_long(choice):
        found.append(f"Even so a step waits long. {LAST_RESORT}")
    return found


def _like(choice: Prediction, among: Sequence[Prediction], **changes: Any) -> Prediction | None:
    """The prediction that differs from the choice in its timing or wire dtype only."""
    wanted = replace(choice, **changes)
    key = attrgetter("method", "timing", "wire_dtype")
    return next((p for p in among if key(p) == key(wanted)), None)
