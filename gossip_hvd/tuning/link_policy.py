"""Decides when ``"auto"`` changes a job's options or its method: ``update(state, measured)``.

The job *reviews* its options after some rounds, and then ever less often. A review compares the
measured step with the predictions for the other candidates, by ``rule.select``.

**A measured step beats its prediction.** What a step takes beyond its prediction is remembered as
that candidate's *overhead*. After a change the next review comes soon, so a candidate whose
prediction was wrong is left for the next best, and is not tried again under the same conditions.

**The job does not flap.** It sends less at once. It goes back to an earlier candidate only after
some reviews in a row, and every return that it has to undo doubles their number.

**A busy machine is noise.** A rank that waits for a core in its computation waits about as long
for one in a round and in a dry run. So a smaller gain than that changes nothing.

**Gossip must save a wait.** With ``method="auto"`` a job begins with the exact all-reduce, and
gossip is not expected to be faster than that would be on a free link with punctual peers.

**An all-reduce that waits for its link times that link in every step.** While its steps stay as
they were at the last decision, a review makes no dry run and decides nothing (``is_settled``).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from statistics import median
from typing import NamedTuple

from gossip_hvd.tuning.advice import needs_sparse
from gossip_hvd.tuning.config import ExchangeConfig
from gossip_hvd.tuning.measurements import RecentSteps
from gossip_hvd.tuning.probing import FEWEST_WITH_ROOM, MOST_WITH_ROOM, rounds_between_probes
from gossip_hvd.tuning.rule import BRIEF, is_notable, select
from gossip_hvd.tuning.step_time import StepModel
from gossip_hvd.tuning.stragglers import QUEUED

TRIAL, MOST_ROUNDS = 8, 100
"""Rounds before the first review of a choice, and the most rounds between two reviews."""

URGENT_FACTOR, URGENT_SECONDS = 3.0, 0.5
"""A job that waits for more than so many times its computation, and more than so many seconds,
takes fewer bits before its first review."""

ERROR = 0.1
"""The part of a step by which a prediction may be off without being clearly wrong."""

DEAD_BAND = 1.25
"""A return must also pay on a link that is so many times slower, with peers as much later."""

NO_SLOWER = 1.02
"""The job returns to its default options if their cost is at most so many times the present."""

OTHER_CONDITIONS = 2.0
"""An overhead is forgotten once the link or the computation has changed by this factor."""

DRIFT = 3.0
"""A review costs nodes that have drifted apart about so many of a step's waits for many peers."""

DRY_RUN_SECONDS, DRY_RUN_LATENCIES = 0.15, 16
"""A dry run is to take so many seconds, and so many times the latency, for TCP's slow start."""


class Overhead(NamedTuple):
    """The seconds by which a step has exceeded its prediction, and the times of the job then."""

    seconds: float
    compute: float
    transfer: float

    def holds_for(self, model: StepModel) -> bool:
        """Whether the job still has about the same computation and link."""
        pairs = (self.compute, model.compute), (self.transfer, model.transfer)
        return all(max(pair) <= OTHER_CONDITIONS * min(pair) + BRIEF for pair in pairs)


class Expectation(NamedTuple):
    """The step that a change has promised, and ``RecentSteps.fastest`` before that change."""

    step: float
    fastest: float


@dataclass(frozen=True)
class LinkState:
    """All that the policy remembers; it is equal on all ranks.

    Attributes:
        candidates: in the order of preference.
        chosen: None until the job has made a choice; it then runs with the first candidate.
        rounds_to_review: from the last review to the next one.
        interval: the same for the review after that, unless something calls for it sooner.
        overheads: of the candidates that have been measured.
        expected: of the last change, until a review has compared it with the steps.
        overlapping: ``StepModel.overlapping``, as last measured without a delay.
        slowdown: seconds by which the computation has grown with the present options.
        reviews_with_room: in a row that have called for a return.
        reviews_needed: before the job returns.
        has_returned: whether the last change was a return.
        is_against_lateness: whether machines were late at the last change.
        has_named_sparse: whether the job has been told of the sparse recipe.
        settled: the steps with which the last review has kept an all-reduce that waits for its
            link; otherwise None.
    """

    candidates: tuple[ExchangeConfig, ...]
    chosen: ExchangeConfig | None = None
    rounds_to_review: int = TRIAL
    interval: int = TRIAL
    overheads: Mapping[ExchangeConfig, Overhead] = field(default_factory=dict)
    expected: Expectation | None = None
    overlapping: float = 0.0
    slowdown: float = 0.0
    reviews_with_room: int = 0
    reviews_needed: int = FEWEST_WITH_ROOM
    has_returned: bool = False
    is_against_lateness: bool = False
    has_named_sparse: bool = False
    settled: RecentSteps | None = None

    @property
    def present(self) -> ExchangeConfig:
        """The options with which the job runs."""
        return self.chosen or self.candidates[0]


class Measured(NamedTuple):
    """What a review has found.

    Attributes:
        steps: the last ones.
        model: of the job; its ``compute`` still includes ``steps.own_work``.
        has_barrier: whether the program waits for all ranks in every step.
        is_early: whether this review comes before the first regular one; see ``is_urgent``.
    """

    steps: RecentSteps
    model: StepModel
    has_barrier: bool = False
    is_early: bool = False


class Reason(Enum):
    """Why a job keeps or changes its options."""

    HARDLY_WAITS = auto()
    NOTHING_FASTER = auto()
    BUSY_MACHINE = auto()
    WAITS_FOR_LINK = auto()
    WAITS_FOR_PEERS = auto()
    LIBRARY_WORKS = auto()
    MISPREDICTED = auto()
    NO_LONGER_NEEDED = auto()
    OWN_BARRIER = auto()
    MUST_NOT_GOSSIP = auto()


class Decision(NamedTuple):
    """The result of a review.

    Attributes:
        config: for the next rounds.
        reason: for it.
        before: seconds of a step with the options so far.
        after: seconds that a step should take from now on.
        steps_ratio: the steps that are needed from now on, over those with the options so far.
        promised: seconds that had been predicted for ``before``, if that was clearly wrong.
        names_sparse: whether to say now that only the sparse recipe would do.
    """

    config: ExchangeConfig
    reason: Reason
    before: float
    after: float
    steps_ratio: float = 1.0
    promised: float | None = None
    names_sparse: bool = False


def needs_probe(state: LinkState, steps: RecentSteps) -> bool:
    """Whether a review must time the link; otherwise the link counts as free."""
    lost = steps.part * steps.waited + steps.own_work
    return is_notable(lost, steps.compute) or state.present != state.candidates[0]


def is_settled(state: LinkState, steps: RecentSteps) -> bool:
    """Whether the steps are as at the last decision, which a review would therefore repeat."""
    if (known := state.settled) is None:
        return False
    pairs = (known.compute, steps.compute), (known.waited, steps.waited), (known.load, steps.load)
    are_as_before = all(abs(now - then) <= ERROR * then for then, now in pairs)
    return are_as_before and steps.mean_wait <= (1 + ERROR) * known.mean_wait


def is_urgent(steps: RecentSteps) -> bool:
    """Whether the rounds until the first review would take so long that it is worth one before."""
    return steps.part * steps.waited > max(URGENT_FACTOR * steps.compute, URGENT_SECONDS)


def dry_run_seconds(latency: float) -> float:
    """Return how long a dry run should take."""
    return max(DRY_RUN_SECONDS, DRY_RUN_LATENCIES * latency)


def postponed(state: LinkState, step: float, probe: float = 0.0, growth: int = 2) -> LinkState:
    """Plan the next review: intervals grow from the start, whose steps may be slow, to a limit."""
    rounds = min(state.interval, rounds_between_probes(step, probe), MOST_ROUNDS)
    interval = min(growth * state.interval, MOST_ROUNDS)
    return replace(state, rounds_to_review=rounds, interval=interval)


def update(state: LinkState, measured: Measured) -> tuple[LinkState, Decision]:
    """Return the state after a review, and what the job does."""
    present, expected = state.present, state.expected
    state, model = _learn(state, measured)
    before = _step(state, model, present)
    promised, queued = None, measured.steps.queued
    if expected and model.late is None and before > expected.step + _error(expected.step, queued):
        promised = expected.step

    wanted = _wanted(state, model, queued, is_early=measured.is_early)
    is_in_vain = measured.has_barrier and state.is_against_lateness
    at_once = is_in_vain or promised is not None or model.forbids(present)
    state, config = _damped(state, wanted, at_once=at_once)
    after = _step(state, model, config)
    reason = _reason(state, measured, model, config, is_mispredicted=promised is not None)
    names_sparse = not state.has_named_sparse and needs_sparse(config, model)
    ratio = model.steps_needed(config) / model.steps_needed(present)
    decision = Decision(config, reason, before, after, ratio, promised, names_sparse)

    state = replace(state, expected=None, has_named_sparse=state.has_named_sparse or names_sparse)
    is_final = wanted == present and not measured.is_early
    is_timed = is_final and _steps_time_the_link(model, present, measured.steps)
    state = replace(state, settled=measured.steps if is_timed else None)
    if not measured.is_early:
        state = _with_next_review(replace(state, chosen=config), model, after)
    if config != present:
        state = replace(
            state,
            chosen=config,
            expected=Expectation(after, measured.steps.fastest - state.slowdown),
            slowdown=0.0,
            is_against_lateness=model.late is not None,
            rounds_to_review=TRIAL,
        )
    return state, decision


def _steps_time_the_link(model: StepModel, config: ExchangeConfig, steps: RecentSteps) -> bool:
    """Whether these options all-reduce, and most of their wait would change with the link."""
    if not config.method or model.late is not None or not is_notable(steps.waited, steps.compute):
        return False
    link_wait = model.punctual_step(config) - _step_on_free_link(model, config)
    return 2 * link_wait >= steps.waited


def _step_on_free_link(model: StepModel, config: ExchangeConfig) -> float:
    """Return the seconds of a step if bytes take no time and no peer is late."""
    return model._replace(transfer=0.0, latency=0.0).punctual_step(config)


def _learn(state: LinkState, measured: Measured) -> tuple[LinkState, StepModel]:
    """Separate the program's time from this library's, and note the present options' overhead."""
    steps, model, present = measured.steps, measured.model, state.present
    if state.expected:  # A change may slow the program in ways that no timer of ours sees.
        growth = steps.fastest - state.expected.fastest
        state = replace(
            state, slowdown=growth if growth > _error(steps.fastest, steps.queued) else 0.0
        )
    if not present.is_delayed:
        state = replace(state, overlapping=steps.own_work)
    taken = min(steps.own_work + state.slowdown, 0.9 * model.compute)
    model = model._replace(compute=model.compute - taken, overlapping=state.overlapping)

    # Late peers may explain all of a wait that the last rank to arrive does not have.
    least, most = (taken + steps.part * wait for wait in (median(steps.waits), steps.waited))
    predicted = model.punctual_step(present) - model.compute
    seconds = max(least, min(predicted, most)) - predicted
    overheads = {one: known for one, known in state.overheads.items() if known.holds_for(model)}
    overheads[present] = Overhead(seconds, model.compute, model.transfer)
    return replace(state, overheads=overheads), model


def _step(state: LinkState, model: StepModel, config: ExchangeConfig) -> float:
    """Return the prediction for a candidate, corrected by what has been measured."""
    predicted = model.step(config)
    if config in state.overheads:
        return predicted + state.overheads[config].seconds
    alike = {one: known for one, known in state.overheads.items() if _is_alike(one, config)}
    # A small overhead is probably common to all candidates, and no reason to try each of them.
    common = max(known.seconds for known in (*alike.values(), state.overheads[state.present]))
    overhead = min(max(0.0, common), _error(predicted))
    for other, known in alike.items():
        if other.is_quantized == config.is_quantized:  # The same code, perhaps with fewer bytes.
            fewer = min(1.0, model.bits_with(config) / model.bits_with(other))
            overhead = max(overhead, fewer * known.seconds)
    if state.present.method and not config.method:
        without_waits = model._replace(transfer=0.0, latency=0.0, late=None)
        return max(predicted + overhead, _step(state, without_waits, state.present))
    return predicted + overhead


def _is_alike(one: ExchangeConfig, other: ExchangeConfig) -> bool:
    """Whether both have the same timing, and both gossip or both all-reduce."""
    return one.timing == other.timing and bool(one.method) == bool(other.method)


def _error(step: float, queued: float = 0.0) -> float:
    return max(ERROR * step, BRIEF, queued)


def _wanted(state: LinkState, model: StepModel, queued: float, *, is_early: bool) -> ExchangeConfig:
    """Return the candidate that the rule takes; a return must also pay within ``DEAD_BAND``."""
    present, default = state.present, state.candidates[0]
    worse = model._replace(
        transfer=DEAD_BAND * model.transfer, late=model.late and model.late.scaled(DEAD_BAND)
    )
    allowed = [one for one in state.candidates if model.allows(one)]
    if is_early:  # A delay and gossip cost accuracy, and are slow to be taken back.
        allowed = [one for one in allowed if _is_alike(one, present)]

    def cost(config: ExchangeConfig, model: StepModel) -> float:
        return model.steps_needed(config) * _step(state, model, config)

    def still_pays(config: ExchangeConfig) -> bool:
        return cost(config, worse) <= NO_SLOWER * cost(present, worse)

    if model.forbids(present):
        return select({one: cost(one, model) for one in allowed})
    allowed = [one for one in allowed if not _is_return(state, one) or still_pays(one)]
    costs = {one: cost(one, model) for one in (*allowed, present)}
    is_noise = min(costs.values()) > costs[present] - queued
    wanted = present if is_noise else select(costs, present)
    if wanted == present and default in costs and costs[default] <= NO_SLOWER * costs[present]:
        return default
    return wanted


def _is_return(state: LinkState, config: ExchangeConfig) -> bool:
    """Whether this candidate is preferred to the present options, which may be no candidate."""
    earlier = state.candidates[: state.candidates.index(config) + 1]
    return state.present not in earlier


def _damped(
    state: LinkState, wanted: ExchangeConfig, *, at_once: bool
) -> tuple[LinkState, ExchangeConfig]:
    """Count a review that wants these options; return those that the job is to have now."""
    if wanted == state.present:
        return replace(state, reviews_with_room=0), wanted
    returns, needed = _is_return(state, wanted), state.reviews_needed
    if returns and not at_once and state.reviews_with_room + 1 < needed:
        return replace(state, reviews_with_room=state.reviews_with_room + 1), state.present
    if state.has_returned and not returns:
        needed = min(2 * needed, MOST_WITH_ROOM)
    return replace(state, reviews_with_room=0, reviews_needed=needed, has_returned=returns), wanted


def _reason(
    state: LinkState,
    measured: Measured,
    model: StepModel,
    config: ExchangeConfig,
    *,
    is_mispredicted: bool,
) -> Reason:
    present = state.present
    if config == present:
        waits = model.late or needs_probe(state, measured.steps)
        is_busy = measured.steps.queued > max(BRIEF, QUEUED * measured.steps.compute)
        cause = Reason.BUSY_MACHINE if is_busy else Reason.NOTHING_FASTER
        return cause if waits else Reason.HARDLY_WAITS
    if model.forbids(present):
        return Reason.MUST_NOT_GOSSIP
    if measured.has_barrier and state.is_against_lateness:
        return Reason.OWN_BARRIER
    if is_mispredicted:
        return Reason.MISPREDICTED
    if _is_return(state, config):
        return Reason.NO_LONGER_NEEDED
    on_free_link = _step_on_free_link(model, present)
    causes = {
        Reason.WAITS_FOR_LINK: model.punctual_step(present) - on_free_link,
        Reason.WAITS_FOR_PEERS: model.late_wait(present),
    }
    if model.bits_with(config) >= model.bits_with(present):  # Fewer bits cost processor time.
        causes[Reason.LIBRARY_WORKS] = on_free_link - model.compute
    return max(causes, key=causes.__getitem__)


def _with_next_review(state: LinkState, model: StepModel, step: float) -> LinkState:
    probe = min(model.transfer, dry_run_seconds(model.latency)) + 12 * model.latency
    if state.present.is_delayed:  # The dry run waits for the round in flight.
        probe += model.transfer_with(state.present) + model.codec.mixing
    if model.late and (state.present.has_one_peer or state.present.is_delayed):
        return postponed(state, model.compute, probe + DRIFT * model.late.many_peers, growth=4)
    return postponed(state, step, probe)
