"""Gives predicted or measured steps to the policy of ``"auto"``, as if they were its trials."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gossip_hvd.auto.candidates import ALL_REDUCES, EXACT, HOST, HOST_FP16, ExchangeConfig
from gossip_hvd.auto.choices import Choice
from gossip_hvd.auto.forecast import forecast, forecast_of_method
from gossip_hvd.auto.messages import describe
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.step_times.estimates import Estimates
from gossip_hvd.auto.step_times.measurements import Lateness, RecentSteps
from gossip_hvd.auto.step_times.step_time import StepModel, after_first_gradient
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.methods.plan import BACKWARD
from gossip_hvd.tools.costs.prediction import Prediction

Rows = Sequence[tuple[Choice, Prediction]]

OURS = ExchangeConfig(BACKWARD, None, method=EXACT)


@dataclass(frozen=True)
class AutoStep:
    """The candidate on which the trials would end.

    Attributes:
        exchange: in words, as the job prints it.
        row: of the table of choices; for the host library that of the exact all-reduce.
        step: its prediction.
    """

    exchange: str
    row: Choice
    step: Prediction


def by_auto_recipe(rows: Rows, nodes: int, optimizer: OptimizerKind) -> AutoStep | None:
    """Return what ``recipe="auto"`` would choose among these rows; None if it has none of them."""
    gossips = {config: pair for config, pair in _by_config(rows).items() if not config.method}
    if not gossips:
        return None
    model, known = _as_measured(gossips, nodes, optimizer)
    config = forecast(tuple(gossips), model, known).config
    return AutoStep(describe(config), *gossips[config])


def by_auto_method(rows: Rows, nodes: int, optimizer: OptimizerKind) -> AutoStep | None:
    """Return what ``method="auto"`` would choose; None if the rows show that it does not suit.

    The host library is taken to be as fast as our exact all-reduce.
    """
    pairs = _by_config(rows)
    if nodes < 2 or OURS not in pairs or all(row.method.needs.replicated for row, _ in rows):
        return None
    row, exact = pairs[OURS._replace(method=HOST)] = pairs[OURS]
    found = forecast_of_method(*_as_measured(pairs, nodes, optimizer), only_known=True)
    if found.config.method != HOST_FP16:
        return AutoStep(describe(found.config), *pairs[found.config])
    saved = max(0.0, exact.late - found.step)
    times = {name: getattr(exact, name) - saved for name in ("seconds", "waiting", "late")}
    return AutoStep(describe(found.config), row, replace(exact, sent=exact.sent / 2, **times))


def _by_config(rows: Rows) -> dict[ExchangeConfig, tuple[Choice, Prediction]]:
    found = {}
    for row, step in rows:
        if row.name in ALL_REDUCES:
            found[OURS._replace(method=row.name)] = row, step
        elif row.is_among_auto:
            found[ExchangeConfig(row.timing, row.wire_dtype, row.segments)] = row, step
    return found


def _as_measured(
    pairs: Mapping[ExchangeConfig, tuple[Choice, Prediction]], nodes: int, optimizer: OptimizerKind
) -> tuple[StepModel, dict[ExchangeConfig, RecentSteps]]:
    """Return the job's model and each candidate's times, as its reviews would find them."""
    steps = {config: step for config, (_, step) in pairs.items()}
    known = {}
    for config, step in steps.items():
        compute = step.seconds - step.waiting
        hidden = after_first_gradient(compute) if step.timing == BACKWARD else 0.0
        known[config] = RecentSteps(step.seconds, compute, (step.waiting,), TRIAL, hidden)
    job = StepModel(nodes=nodes, optimizer=optimizer, late=_lateness(steps))
    return Estimates(job, known).model, known


def _lateness(steps: Mapping[ExchangeConfig, Prediction]) -> Lateness | None:
    """Return the waits for late peers that the predictions have; None if there are none."""
    waits: dict[tuple[bool, bool, bool], float] = {}
    for config, step in steps.items():
        pattern = bool(config.method), config.has_one_peer, config.is_delayed
        waits.setdefault(pattern, step.late - step.seconds)
    longest = max(waits.values())
    if longest <= 0:
        return None
    compute = min(step.seconds - step.waiting for step in steps.values())
    patterns = [(False, one, delayed) for one in (False, True) for delayed in (False, True)]
    return Lateness(
        compute, *(waits.get(one, longest) for one in [*patterns, (True, False, False)])
    )
