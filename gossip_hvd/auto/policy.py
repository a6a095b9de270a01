"""Decides how a job exchanges under ``method="auto"`` and ``recipe="auto"``: ``update``.

The job begins with its first candidate, the *baseline*. Under ``method="auto"`` that is the host
library's own all-reduce. In each *review* the ranks agree on the times of their last steps, and
``update`` does the following:

1. It notes these times. If they have changed, it forgets those of all other candidates.
2. It ends a *trial*. The candidate on trial is kept only if it was measured to be faster.
3. It begins a trial of the candidate that promises most, or else goes back to the one it has kept.

The job's ``Phase`` goes from measuring through trials to settled, and back if times change. A
*first look* after two steps may end a measurement or a trial early.

A candidate's *cost* is the time of its step, multiplied by the steps that it needs for Horovod's
loss. ``StepModel`` only says what is worth a trial, so its errors cost a few steps and no more.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from gossip_hvd.auto.candidates import BF16, EXACT, HOST, LOSSY, SEVEN_BITS, ExchangeConfig
from gossip_hvd.auto.evidence import Evidence
from gossip_hvd.auto.probing import rounds_between_probes
from gossip_hvd.auto.rule import BRIEF, TOLERANCE, is_notable, select
from gossip_hvd.auto.step_times.estimates import Estimates
from gossip_hvd.auto.step_times.measurements import RecentSteps
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce

TRIAL, LONGEST_TRIAL = 8, 24
"""The rounds of a trial, and the most timed steps of one whose times vary much."""

FIRST_LOOK = 2
"""After so many timed steps, a candidate that is evidently slow is left at once."""

EVIDENT = 1.25
"""A factor between two costs that needs no further steps to be believed."""

URGENT_SECONDS = 0.1
"""The baseline is evidently slow if it waits for longer than this, and than it computes."""

MARGIN = 1.03
"""A less exact candidate must be measured to cost less by this factor."""

CHANGED_STEP, CHANGED_RATE = 1.15, 3.0
"""Times have changed if the step has by the first factor, or the link's rate has risen so."""

BUDGET, SHORTEST_RUN = 0.015, 1000
"""Trials that fail may take this part of the run, which counts as at least so many steps."""

LEAST_LOSS = 0.1
"""The part of each step of a failed trial that counts as lost in any case."""

MERGE_COPIES = 3
"""The copies of the model that gossip sends in its first round and in the merge after it."""

MOST_ROUNDS, LEAST_SECONDS = 100, 2.0
"""Between two reviews; more rounds pass if the host library's steps fill less than that time."""

DRIFT = 3.0
"""A review costs nodes that have drifted apart about so many of a step's waits for many peers."""


class Phase(Enum):
    """What the steps until the next review are for.

    Attributes:
        MEASURING: they time the kept candidate, at the start or since times have changed.
        TRIAL: they time another candidate, which may replace it.
        SETTLED: no trial is under way or due; reviews only look for a change.
    """

    MEASURING = auto()
    TRIAL = auto()
    SETTLED = auto()


class Review(NamedTuple):
    """What all ranks have agreed on.

    Attributes:
        steps: the last ones, all of them with the present candidate.
        job: what is known of it beside the times of its steps; see ``Estimates``.
        evidence: of any rank.
        number: of the next round.
    """

    steps: RecentSteps
    job: StepModel
    evidence: Evidence = Evidence()
    number: int = 0


@dataclass(frozen=True)
class PolicyState:
    """All that the policy remembers; it is equal on all ranks.

    Attributes:
        candidates: in the order of preference, which is that of their accuracy.
        present: the one that runs.
        kept: the best so far; ``present`` is on trial if it is another.
        timings: of the candidates that have been measured since times last changed.
        usual: the steps of ``kept`` when the trials ended; None while they go on.
        warm_up: the steps after the last change that are not timed.
        rounds_to_review: from the last review to the next one.
        is_first_look: whether that review comes before the end of a trial.
        lost: the seconds that failed trials have cost.
        has_timed_start: whether the baseline's times are from the first steps of the job.
        wants_gossip: whether only the evidence keeps the job from a trial of gossip.
    """

    candidates: tuple[ExchangeConfig, ...]
    present: ExchangeConfig
    kept: ExchangeConfig
    timings: Mapping[ExchangeConfig, RecentSteps] = field(default_factory=dict)
    usual: RecentSteps | None = None
    warm_up: int = 1
    rounds_to_review: int = 1 + FIRST_LOOK
    is_first_look: bool = True
    lost: float = 0.0
    has_timed_start: bool = True
    wants_gossip: bool = False

    @classmethod
    def start(
        cls, candidates: tuple[ExchangeConfig, ...], chosen: ExchangeConfig | None = None
    ) -> PolicyState:
        """Return the state of a new job, or of one that goes on with an earlier choice."""
        first = chosen or candidates[0]
        return cls(candidates, first, first, has_timed_start=first == candidates[0])

    @property
    def phase(self) -> Phase:
        """What the steps until the next review are for."""
        if self.present != self.kept:
            return Phase.TRIAL
        return Phase.MEASURING if self.usual is None else Phase.SETTLED

    @property
    def is_settled(self) -> bool:
        """Whether no trial is under way or due."""
        return self.phase is Phase.SETTLED

    def prefers(self, one: ExchangeConfig, other: ExchangeConfig) -> bool:
        """Whether the first comes earlier; a choice of an older release may be no candidate."""
        order = [*self.candidates, other, one]
        return order.index(one) < order.index(other)


def update(state: PolicyState, review: Review) -> PolicyState:
    """Return the state after a review; its ``present`` is the candidate for the next rounds."""
    before, state = state, _with_timing(state, review)
    estimates = Estimates(review.job, state.timings)
    if state.is_first_look and not _is_evidently_slow(state, estimates):
        return _after_first_look(before)
    if _needs_more_steps(state, review, estimates):
        return replace(state, is_first_look=False, rounds_to_review=TRIAL)

    state = _end_trial(state, review, estimates)
    state = _obey_evidence(state, review, estimates)
    wanted = _next_trial(state, review, estimates)
    if wanted is None and _must_time_baseline_again(state, review, estimates):
        state, wanted = replace(state, has_timed_start=False), state.candidates[0]
    if wanted is None:
        return _settle(state, review, estimates)
    return replace(_change_to(state, wanted, review), usual=None)


def while_out_of_data(state: PolicyState) -> PolicyState:
    """Return the state after a review in which some rank only follows the others, as in ``join``.

    Such steps say nothing, and gossip would spread the weights of a node that has no data. So only
    a trial among all-reduces is broken off.
    """
    present = state.present if state.kept.is_gossip or state.present.is_gossip else state.kept
    return replace(state, present=present, is_first_look=False, rounds_to_review=TRIAL)


def following(
    state: PolicyState, chosen: ExchangeConfig, usual: RecentSteps | None, rounds: int
) -> PolicyState:
    """Return the state of a model that takes an older model's choice, for so many rounds."""
    first = PolicyState.start(state.candidates, chosen)
    return replace(first, usual=usual, is_first_look=False, rounds_to_review=rounds)


def postponed(state: PolicyState) -> PolicyState:
    """Return the state after a review that had no steps to go by."""
    rounds = min(max(2 * state.rounds_to_review, TRIAL), MOST_ROUNDS)
    return replace(state, is_first_look=False, rounds_to_review=rounds)


# 1. The times ----------------------------------------------------------------------------------


def _with_timing(state: PolicyState, review: Review) -> PolicyState:
    """Note the present candidate's times, and forget the others if they no longer compare."""
    steps = review.steps
    if late := review.job.late:  # These times must still hold when machines are punctual again.
        steps = steps._replace(step=steps.punctual_step(late.compute), error=0.0)
    if (usual := state.usual) is None:
        return replace(state, timings={**state.timings, state.present: steps})
    # A step that hides its transfer does not show that the link has become faster.
    is_link_faster = 0 < CHANGED_RATE * usual.rate < steps.rate
    if is_link_faster or _has_changed(usual, steps, review.job):
        lost = 0.0 if is_link_faster else state.lost  # Then trials cost less than they did.
        state = replace(state, timings={}, usual=None, has_timed_start=False, lost=lost)
    else:
        state = replace(state, usual=usual._replace(rate=max(usual.rate, steps.rate)))
    return replace(state, timings={**state.timings, state.present: steps})


def _has_changed(usual: RecentSteps, now: RecentSteps, job: StepModel) -> bool:
    steps = [one.punctual_step(job.late.compute) if job.late else one.step for one in (usual, now)]
    noise = 3 * math.hypot(usual.error, now.error)
    return max(steps) > max(CHANGED_STEP * min(steps), min(steps) + BRIEF) + noise


def _is_evidently_slow(state: PolicyState, estimates: Estimates) -> bool:
    """Whether further steps with the present candidate would only waste time."""
    present, kept = state.present, state.kept
    if state.phase is not Phase.TRIAL:
        steps = state.timings[present]
        is_urgent = steps.part * steps.waited > max(steps.compute, URGENT_SECONDS)
        return is_urgent and present == state.candidates[0]
    steps = state.timings[present]  # Its fastest rank counts, since others may only be late.
    shortest = estimates.cost(present) * min(1.0, (steps.shortest or steps.step) / steps.step)
    return shortest > EVIDENT * estimates.cost(kept) + BRIEF


def _after_first_look(state: PolicyState) -> PolicyState:
    return replace(state, is_first_look=False, rounds_to_review=TRIAL - state.rounds_to_review)


def _needs_more_steps(state: PolicyState, review: Review, estimates: Estimates) -> bool:
    """Whether a trial's steps vary too much to tell its result, or the checks need more of them."""
    present, kept = state.present, state.kept
    steps = state.timings[present]
    is_over = steps.timed >= LONGEST_TRIAL - 2 or not _is_allowed(present, review)
    if state.phase is not Phase.TRIAL or is_over:
        return False
    has_verdict = review.evidence.is_shuffled or review.evidence.forbids_gossip
    if kept.is_host and not (present.is_host or has_verdict) and _wants_gossip(state, estimates):
        return present.method == EXACT
    difference = abs(estimates.cost(present) - estimates.cost(kept))
    is_noisy = steps.error > (MARGIN - 1) * steps.step
    return is_noisy and difference < 2 * steps.error and not state.is_first_look


# 2. The end of a trial -------------------------------------------------------------------------


def _end_trial(state: PolicyState, review: Review, estimates: Estimates) -> PolicyState:
    """Keep the candidate on trial if it has won, and otherwise count what its trial has cost."""
    tried, kept = state.present, state.kept
    if state.phase is not Phase.TRIAL:
        return state
    if _has_won(tried, state, estimates) and _may_keep(tried, review):
        return replace(state, kept=tried)
    rounds = state.warm_up + review.steps.timed
    step = estimates.step(kept)
    lost = rounds * max(LEAST_LOSS * step, estimates.step(tried) - step)
    if tried.is_gossip != kept.is_gossip:
        lost += MERGE_COPIES * estimates.model.transfer
    return replace(state, lost=state.lost + lost)


def _has_won(tried: ExchangeConfig, state: PolicyState, estimates: Estimates) -> bool:
    """Of two candidates whose costs cannot be told apart, the more exact one wins."""
    kept = state.kept
    noise = math.hypot(state.timings[tried].error, state.timings[kept].error) / 2
    if state.prefers(tried, kept):
        return estimates.cost(tried) <= MARGIN * estimates.cost(kept) + noise
    return MARGIN * estimates.cost(tried) + noise < estimates.cost(kept)


def _obey_evidence(state: PolicyState, review: Review, estimates: Estimates) -> PolicyState:
    """If a finding rules out the kept candidate, keep the best of the others in its place."""
    if _is_allowed(state.kept, review):
        return state
    allowed = [one for one in state.candidates if not one.is_gossip and _is_allowed(one, review)]
    return replace(state, kept=select({one: estimates.cost(one) for one in allowed}), usual=None)


def _is_allowed(config: ExchangeConfig, review: Review) -> bool:
    if review.job.chooses_method and config.is_gossip:
        return not review.evidence.forbids_gossip
    if config.method == BF16 and SEVEN_BITS not in review.evidence.ruled_out:
        return False  # Seven bits give the same model, and would follow in the next trial.
    return config.method not in review.evidence.ruled_out | review.evidence.unproven


def _may_keep(config: ExchangeConfig, review: Review) -> bool:
    """Whether it is allowed, and does not gossip with data that may not be shuffled."""
    needs_verdict = review.job.chooses_method and config.is_gossip
    return _is_allowed(config, review) and (review.evidence.is_shuffled or not needs_verdict)


# 3. The next trial -----------------------------------------------------------------------------


def _next_trial(state: PolicyState, review: Review, estimates: Estimates) -> ExchangeConfig | None:
    """Return the candidate to time next; None if none is worth it."""
    if state.kept not in state.timings:
        return state.kept
    allowed = [one for one in state.candidates if _is_allowed(one, review)]
    is_affordable = _is_within_budget(state, review, estimates)
    if allowed[0] not in state.timings and is_affordable:  # the baseline, unless it is ruled out
        return allowed[0]
    promising = [one for one in allowed if _is_worth_a_trial(one, state, review, estimates)]
    if not promising:
        has_tried_ours = any(not (one.is_gossip or one.is_host) for one in state.timings)
        can_learn = not (review.evidence.is_shuffled or has_tried_ours) and is_affordable
        is_due = can_learn and _is_gossip_near(state, review, estimates)
        return _for_verdict(state, allowed) if is_due else None
    # A trial of gossip costs a merge, so it comes after those of the all-reduces. But none of these
    # escapes late machines.
    cheap = [
        one for one in promising if not one.is_gossip and _promises_gain(one, state, estimates)
    ]
    first = promising if review.job.late else cheap or promising
    wanted = select({one: estimates.cost(one) for one in first})
    if _may_keep(wanted, review):
        return wanted
    if is_affordable and state.kept.is_host:
        return _for_verdict(state, allowed)
    return select({one: estimates.cost(one) for one in cheap}) if cheap else None


def _for_verdict(state: PolicyState, allowed: list[ExchangeConfig]) -> ExchangeConfig | None:
    """Return the all-reduce under which the checks can judge the data; None if it is kept.

    They see a node's own gradient only under one of ours.
    """
    return next(one for one in allowed if not one.is_host) if state.kept.is_host else None


def _is_gossip_near(state: PolicyState, review: Review, estimates: Estimates) -> bool:
    """Whether late machines may soon call for gossip; a few steps show rare stalls only roughly."""
    if review.job.late is None:
        return False
    gossips = (one for one in state.candidates if one.is_gossip and _is_allowed(one, review))
    return any(estimates.cost(one) < EVIDENT * estimates.cost(state.kept) for one in gossips)


def _is_worth_a_trial(
    config: ExchangeConfig, state: PolicyState, review: Review, estimates: Estimates
) -> bool:
    kept = state.kept
    if config == kept or not estimates.model.allows(config):
        return False
    is_new = config not in state.timings
    if is_new and EVIDENT * estimates.cost(config) < estimates.cost(kept):
        return _promises_gain(config, state, estimates)
    if not _is_within_budget(state, review, estimates):
        return False
    is_hopeless = not config.is_gossip and _escapes_late_machines(kept, review)
    if is_new and state.prefers(config, kept) and not is_hopeless:
        # The host library reports no times of its own, so its prediction is the least certain.
        doubt = EVIDENT if config.is_host else 1.0
        return estimates.cost(config) <= doubt * estimates.cost(kept)
    if is_new and _may_shorten_wait(config, state):
        return True
    return _promises_gain(config, state, estimates)


def _may_shorten_wait(config: ExchangeConfig, state: PolicyState) -> bool:
    """Whether it is the kept all-reduce in fewer bits, and that one still makes a step wait.

    The model knows only the time of the bytes on the link, and not what they cost the processor.
    """
    new, kept, steps = config.all_reduce, state.kept.all_reduce, state.timings[state.kept]
    if not (isinstance(new, RoundedAllReduce) and isinstance(kept, RoundedAllReduce)):
        return False
    is_shorter = (
        new.is_normalized == kept.is_normalized and new.bits_per_value < kept.bits_per_value
    )
    return is_shorter and is_notable(steps.waited, steps.compute)


def _escapes_late_machines(config: ExchangeConfig, review: Review) -> bool:
    """Whether it saves a wait that every all-reduce has, so that no trial of one can surprise."""
    return review.job.late is not None and config.is_gossip


def _promises_gain(config: ExchangeConfig, state: PolicyState, estimates: Estimates) -> bool:
    """Whether it should be clearly faster than the kept one.

    A rank that waits for a core in its computation waits about as long for one in a round. That is
    no reason to give up accuracy by gossip. The replay of late machines leaves such waits out.

    But while the host library's exact all-reduce makes steps wait, its threads also take the core,
    so an untried all-reduce in fewer bytes may shorten the computation too, and make it vary less.
    """
    if config in state.timings and not _has_won(config, state, estimates):
        return False
    cost, steps = estimates.cost(config), state.timings[state.kept]
    is_untried = config.method in LOSSY and config not in state.timings
    if is_untried and state.kept.method == HOST and estimates.model.transfer > steps.waited > BRIEF:
        return estimates.cost(state.kept) > TOLERANCE * (cost - steps.queued)
    queued = steps.queued if config.is_gossip and not estimates.model.late else 0.0
    noise = max(BRIEF, steps.error, queued)
    return estimates.cost(state.kept) > max(TOLERANCE * cost, cost + noise)


def _wants_gossip(state: PolicyState, estimates: Estimates) -> bool:
    gossips = [one for one in state.candidates if one.is_gossip and estimates.model.allows(one)]
    return any(_promises_gain(one, state, estimates) for one in gossips)


def _is_within_budget(state: PolicyState, review: Review, estimates: Estimates) -> bool:
    return state.lost <= BUDGET * max(review.number, SHORTEST_RUN) * estimates.step(state.kept)


def _must_time_baseline_again(state: PolicyState, review: Review, estimates: Estimates) -> bool:
    """Whether the baseline may have lost only because the first steps of a job are slow."""
    baseline, kept = state.candidates[0], state.kept
    if not (state.has_timed_start and baseline != kept and _is_allowed(baseline, review)):
        return False
    if baseline not in state.timings or _escapes_late_machines(kept, review):
        return False
    slow_start = max(0.0, state.timings[baseline].compute - state.timings[kept].compute)
    return estimates.cost(baseline) - slow_start < EVIDENT * estimates.cost(kept)


def _change_to(state: PolicyState, config: ExchangeConfig, review: Review) -> PolicyState:
    """Begin a trial, or go on with one."""
    if config == state.present:
        return replace(state, is_first_look=False, rounds_to_review=TRIAL)
    merges = state.present.is_gossip and not config.is_gossip
    warm_up = 2 if merges or config.is_delayed else 1
    has_first_look = review.job.late is None  # Two steps say nothing among late machines.
    rounds = config.is_delayed + warm_up + FIRST_LOOK if has_first_look else TRIAL
    state = replace(state, present=config, warm_up=warm_up)
    return replace(state, is_first_look=has_first_look, rounds_to_review=rounds)


def _settle(state: PolicyState, review: Review, estimates: Estimates) -> PolicyState:
    """Go on with the kept candidate; the intervals between reviews grow to a limit."""
    kept, job = state.kept, review.job
    if state.is_first_look and state.phase is not Phase.TRIAL:  # Two steps are too few for that.
        return _after_first_look(state)
    step, review_seconds = estimates.step(kept), 8 * job.latency
    if job.late and (kept.has_one_peer or kept.is_delayed):
        review_seconds += DRIFT * job.late.many_peers
    most = max(MOST_ROUNDS, round(LEAST_SECONDS / max(step, 1e-3)) if kept.is_host else 0)
    rounds = min(rounds_between_probes(step, review_seconds), most)
    growth = 4 if job.late else 2
    rounds = min(rounds, growth * (state.rounds_to_review if state.is_settled else TRIAL))
    if not kept.is_gossip and _is_gossip_near(state, review, estimates):
        rounds = min(rounds, max(TRIAL, review.number // 4))
    return replace(
        _change_to(state, kept, review),
        usual=state.usual or state.timings[kept],
        is_first_look=False,
        rounds_to_review=rounds,
        wants_gossip=not kept.is_gossip and _wants_gossip(state, estimates),
    )
