"""The study's tables, from its stored runs."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np

from benchmarks.kinds.cases import (
    FIVE_LEVELS,
    HOROVOD,
    HOROVOD_FP16,
    KINDS,
    LENGTHS,
    SAVED,
    STEPS,
    by_seed,
    on_link,
    stored_kinds,
    sufficient_steps,
)
from benchmarks.kinds.seconds import choices_by_step, settled_step, whole_seconds
from benchmarks.papers.cases import Case, Runs, finals, read_runs
from benchmarks.papers.entrants import AUTO_METHOD, BARE, REPLAYED
from benchmarks.papers.time_to_loss import TimeToLoss, time_to_loss
from benchmarks.studies.claims import Interval
from tools.tables import Tables, markdown

IN_WORDS = {
    "host": "Horovod's all-reduce",
    "host-fp16": "Horovod's all-reduce in fp16",
    FIVE_LEVELS: "five levels",
    "timing='delayed', wire_dtype='int4'": "delayed gossip, 4 bits",
}
"""The usual choices, as the job names them."""


class Outcome(NamedTuple):
    """What a kind needs for Horovod's loss; if no run has reached it, the longest run's figures.

    Attributes:
        needed: by the whole run, with its first steps and its merge.
        is_reached: whether a run has reached that loss.
        step_ratio: Horovod's settled step, divided by ours.
    """

    needed: TimeToLoss
    is_reached: bool
    step_ratio: float

    @property
    def speed_up(self) -> float:
        """Horovod's steps times its settled step, divided by the same product of ours."""
        return self.step_ratio * STEPS / self.needed.steps

    def text(self, speed_up: float) -> str:
        """Return one of its speed-ups as text, which is a bound if the loss was not reached."""
        return f"{'' if self.is_reached else 'less than '}{speed_up:.2f}"


def until_loss(runs: Runs, kind: str) -> Outcome:
    """Return the steps and seconds on the slow link until Horovod's mean loss."""
    horovod = by_seed(HOROVOD, kind)
    their_seconds = whole_seconds(runs[on_link(HOROVOD_FP16, kind)], [HOROVOD_FP16] * STEPS)
    timed, ratio = runs[on_link(AUTO_METHOD, kind)], step_ratio(runs, kind)

    def mean_seconds(cases: Sequence[Case]) -> float:
        return fmean(whole_seconds(timed, choices_by_step(runs[case])) for case in cases)

    sufficient = sufficient_steps(runs, kind)
    steps = sufficient or LENGTHS[-1]
    longer = by_seed(REPLAYED, kind, steps)
    if sufficient in (None, STEPS):
        seconds = mean_seconds(longer)
        needed = TimeToLoss(steps, seconds, their_seconds / seconds)
        return Outcome(needed, sufficient is not None, ratio)
    shorter = by_seed(REPLAYED, kind, LENGTHS[LENGTHS.index(steps) - 1])
    times = {horovod[0]: their_seconds} | {one[0]: mean_seconds(one) for one in (shorter, longer)}
    with_times = {case: runs[case] | {"seconds": [seconds]} for case, seconds in times.items()}
    return Outcome(time_to_loss({**runs, **with_times}, horovod, shorter, longer), True, ratio)


def steps_text(runs: Runs, kind: str, outcome: Outcome) -> str:
    """Return the steps to Horovod's loss; if two lengths were run, ± their 95 % interval."""
    steps = sufficient_steps(runs, kind)
    if steps is None or steps == STEPS:
        return f"{'' if outcome.is_reached else 'more than '}{outcome.needed.steps:.0f}"
    fewer = LENGTHS[LENGTHS.index(steps) - 1]
    theirs = finals(runs, by_seed(HOROVOD, kind), "loss")
    shorter, longer = (finals(runs, by_seed(REPLAYED, kind, n), "loss") for n in (fewer, steps))
    part = (outcome.needed.steps - fewer) / (steps - fewer)
    gaps = shorter + part * (longer - shorter) - theirs
    loss_per_step = (shorter - longer).mean() / (steps - fewer)
    return f"{outcome.needed.steps:.0f} ±{Interval.of(list(gaps / loss_per_step)).half:.0f}"


def loss_gap(runs: Runs, entrant: str, kind: str) -> str:
    """Return the paired difference from Horovod's loss in per cent of it, ± its 95 % interval."""
    ours, theirs = (finals(runs, by_seed(one, kind), "loss") for one in (entrant, HOROVOD))
    percent = 100 * (ours - theirs) / theirs.mean()
    if not math.isfinite(percent.sum()):
        return "diverges"
    return Interval.of(list(percent)).text(1).replace("-", "−")


def last_choices(runs: Runs, cases: Iterable[Case]) -> str:
    """Return the options with which these runs end."""
    choices = dict.fromkeys(choices_by_step(runs[case])[-1] for case in cases)
    return " or ".join(IN_WORDS.get(one) or f"`{one}`".replace("'", '"') for one in choices)


def fast_table(runs: Runs, kinds: Sequence[str]) -> str:
    """Return the losses on the fast link."""
    rows = [
        [
            KINDS[kind].title,
            f"{finals(runs, by_seed(HOROVOD, kind), 'loss').mean():#.3g}",
            loss_gap(runs, AUTO_METHOD, kind),
            last_choices(runs, by_seed(AUTO_METHOD, kind)),
        ]
        for kind in kinds
    ]
    return markdown(["fast link", "Horovod's test loss", "ours, % more", "ends with"], rows)


def fast_sentence(runs: Runs) -> str:
    """Return the choices on the fast link, and the kind whose loss is highest against Horovod's."""

    def loss_ratio(kind: str) -> float:
        ours, theirs = (finals(runs, by_seed(one, kind), "loss") for one in (AUTO_METHOD, HOROVOD))
        return float(np.nan_to_num(ours.mean() / theirs.mean(), nan=math.inf))

    kinds = stored_kinds(runs)
    worst = max(kinds, key=loss_ratio)
    gap = loss_gap(runs, AUTO_METHOD, worst)
    choices = last_choices(runs, (case for kind in kinds for case in by_seed(AUTO_METHOD, kind)))
    if gap == "+0.0 ±0.0":
        return f"On a fast link all runs end with {choices}, at Horovod's loss.\n"
    return (
        f"On a fast link all runs end with {choices}. The loss of the worst kind "
        f"({KINDS[worst].title}) differs from Horovod's by {gap} %.\n"
    )


def step_ratio(runs: Runs, kind: str, entrant: str = AUTO_METHOD) -> float:
    """Return Horovod's settled step on the slow link, divided by that of the entrant."""
    timed = (runs[on_link(one, kind)] for one in (HOROVOD_FP16, entrant))
    theirs, ours = (settled_step(run, choices_by_step(run)[-1]) for run in timed)
    return theirs / ours


def limit_text(runs: Runs, kind: str, outcome: Outcome) -> str:
    """Return the speed-up with the steps of bare MPI; empty for a kind that gossips."""
    if on_link(BARE, kind) not in runs:
        return ""
    return outcome.text(outcome._replace(step_ratio=step_ratio(runs, kind, BARE)).speed_up)


def worst_kind(outcomes: dict[str, Outcome]) -> str:
    """Return the kind that has not reached Horovod's loss, or else has the smallest speed-up."""
    return min(outcomes, key=lambda one: (outcomes[one].is_reached, outcomes[one].speed_up))


def slow_table(runs: Runs, kinds: Sequence[str]) -> str:
    """Return the time to Horovod's loss on the slow link, and a sentence with the worst kind."""
    outcomes = {kind: until_loss(runs, kind) for kind in kinds}
    rows = [
        [
            KINDS[kind].title,
            last_choices(runs, by_seed(REPLAYED, kind)),
            loss_gap(runs, REPLAYED, kind),
            steps_text(runs, kind, outcome),
            f"{outcome.step_ratio:.2f}",
            f"**{outcome.text(outcome.speed_up)}**",
            outcome.text(outcome.needed.speed_up),
            limit_text(runs, kind, outcome),
        ]
        for kind, outcome in outcomes.items()
    ]
    head = [
        "slow link",
        "ends with",
        f"loss after {STEPS} steps, % more",
        "steps to Horovod's loss",
    ]
    head += ["speed-up of a step", "speed-up", "with start and merge", "limit"]
    kind = worst_kind(outcomes)
    worst = outcomes[kind]
    return (
        f"{markdown(head, rows)}\nThe worst kind ({KINDS[kind].title}) reaches Horovod's loss "
        f"**{worst.text(worst.speed_up)} times as soon**.\n"
    )


TABLES: Tables = {
    "kinds_fast": lambda: fast_sentence(read_runs(SAVED)),
    "kinds_slow": lambda: slow_table(runs := read_runs(SAVED), stored_kinds(runs)),
}
