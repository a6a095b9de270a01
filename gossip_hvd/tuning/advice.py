"""What a job with fixed options would gain by others, by the rule of ``recipe="auto"``."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.recipes import AUTO
from gossip_hvd.tuning.choices import CHOICES, FEW, Choice
from gossip_hvd.tuning.config import ExchangeConfig, candidates, open_options
from gossip_hvd.tuning.rule import BRIEF, LONG_WAIT, select
from gossip_hvd.tuning.step_time import StepModel

WORTH_SAYING = 1.1
"""From this speedup on, a job is told of other options."""


class Gain(NamedTuple):
    """Options that are faster than a job's own.

    Attributes:
        config: the options.
        before, after: seconds of a step now, and with them.
        speedup: of the time to the same loss.
        in_the_way: the options that the program gives, and that would keep ``"auto"`` from these.
    """

    config: ExchangeConfig
    before: float
    after: float
    speedup: float
    in_the_way: dict[str, str | None]


def gain(
    method: Method, present: ExchangeConfig, given: Collection[str], model: StepModel, step: float
) -> Gain | None:
    """Return what ``recipe="auto"`` would gain; None if little.

    The options that the program gives are kept, unless a gain needs their removal.

    Args:
        method: the job's, which gossips.
        present: its options.
        given: the names of those that the program gives.
        model: of its step.
        step: the seconds that a step takes now.
    """
    for kept in (given, ()):
        asked = present._replace(**dict.fromkeys(open_options(method, kept), AUTO))
        configs = candidates(asked, method, model.nodes)
        costs = {
            one: model.steps_needed(one) * model.step(one)
            for one in configs
            if model.allows(one)
            if one.stored() != present.stored()  # To the model, blocking is backward timing.
        }
        costs[present] = model.steps_needed(present) * step
        best = select(costs, present)
        speedup = costs[present] / costs[best]
        if speedup >= WORTH_SAYING:
            after = model.step(best)
            if not (best.is_delayed or present.is_delayed):
                best = best._replace(timing=present.timing)
            mine, theirs = present._asdict(), best._asdict()
            in_the_way = {name: mine[name] for name in given if mine[name] != theirs[name]}
            return Gain(best, step, after, speedup, in_the_way)
    return None


def smaller_all_reduce(method: Method, model: StepModel, config: ExchangeConfig) -> Choice | None:
    """Return the all-reduce in fewer bits that would be clearly faster than this one, or None."""
    rows = {_bits(row.method): row for row in CHOICES if row.method.needs.replicated}
    present = _bits(method)
    costs = {
        bits: model._replace(transfer=model.transfer * bits / present).step(config)
        for bits in (present, *rows)
        if bits <= present
    }
    best = select(costs, present)
    return None if best == present else rows[best]


def needs_sparse(config: ExchangeConfig, model: StepModel) -> bool:
    """Whether a step waits long even for the fewest bits, on nodes that suit the sparse recipe."""
    if config.wire_dtype != "int4" or model.nodes > FEW:
        return False
    return model.part * model.transfer_with(config) > (1 + LONG_WAIT) * model.compute + BRIEF


def _bits(method: Method) -> int:
    return int(method.options().get("bits") or 32)
