"""Chooses one method, timing and wire dtype among several predictions, and says why.

The choices are in an order: what changes the training least comes first. The first one is taken
whose step is at most ``MORE`` longer than the shortest of all.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from gossip_hvd.analysis.costs.prediction import Prediction
from gossip_hvd.analysis.costs.wires import BITS
from gossip_hvd.quantities import figure
from gossip_hvd.units import in_words

MORE = 0.05
"""By which part a step may be longer than the shortest one."""

METHODS = ("allreduce", "crossover")
"""The methods among which is chosen: the exact mean, and the default of this library."""


@dataclass(frozen=True)
class Advice:
    """A choice and its reason.

    Attributes:
        choice: the prediction that was chosen.
        arguments: of ``DistributedOptimizer``, as Python text.
        reason: one or more sentences.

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


def advise(predictions: Sequence[Prediction]) -> Advice:
    """Choose among predictions for one job.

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
    shortest = min(p.late for p in ordered)
    choice = next(p for p in ordered if p.late <= shortest * (1 + MORE))
    return Advice(choice, _arguments(choice), " ".join(_reasons(choice, ordered)))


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
            reason = f"worth a try, but the choice is made between {' and '.join(METHODS)}"
        found.setdefault(reason, []).append(f"{one.method} ({one.timing})")
    return found


def _change(p: Prediction) -> tuple[int, int, int]:
    """How much a choice changes the training: the method, then rounded values, then the timing."""
    bits = BITS[p.wire_dtype] if p.wire_dtype else 64
    return METHODS.index(p.method), -bits, int(p.timing == "awc")


def _arguments(p: Prediction) -> str:
    wire = f", wire_dtype={p.wire_dtype!r}" if p.wire_dtype else ""
    timing = f", timing={p.timing!r}" if p.method != "allreduce" else ""
    return f"method={p.method!r}{timing}{wire}"


def _reasons(choice: Prediction, ordered: Sequence[Prediction]) -> list[str]:
    waits = ", late nodes included" * (choice.late > choice.seconds)
    found = [f"A step takes {in_words(choice.late)}{waits}."]
    if choice.method == "allreduce":
        return [*found, f"Crossover saves less than {MORE:.0%}, and all-reduce keeps nodes equal."]
    exact = next((p for p in ordered if p.method == "allreduce"), None)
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
    if choice.waiting > 0.5 * (choice.seconds - choice.waiting):
        found.append(
            "Even so a step waits long: method 'local_sgd' and the option stream=k exchange less."
        )
    return found


def _like(choice: Prediction, among: Sequence[Prediction], **changes: Any) -> Prediction | None:
    """The prediction that differs from the choice in its timing or wire dtype only."""
    wanted = replace(choice, **changes)
    key = attrgetter("method", "timing", "wire_dtype")
    return next((p for p in among if key(p) == key(wanted)), None)
