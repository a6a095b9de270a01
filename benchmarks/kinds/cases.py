"""The runs of the study. All settings were fixed before them, in trials with the seed 0."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.papers.cases import Case, Runs, finals
from benchmarks.papers.entrants import AUTO_METHOD, BARE, REPLAYED
from benchmarks.race.saving import RESULTS

SAVED = RESULTS / "kinds" / "runs.jsonl"

SEEDS = 1, 2, 3
STEPS = 150
LENGTHS = STEPS, 180, 270
"""The steps of the replayed runs; each is made only if the one before misses Horovod's loss."""

SLEEP, TRANSFER_OVER_COMPUTE = 0.2, 5
HOROVOD, HOROVOD_FP16 = "Horovod", "Horovod, fp16"

FOUR_BITS, FIVE_LEVELS = "recipe='accurate', bits=4", "recipe='accurate', levels=5"
BARE_CODECS = {
    FOUR_BITS: "scaled4",
    f"{FOUR_BITS}, normalize=True": "normalized4",
    FIVE_LEVELS: "five_levels",
}
"""The choices whose floor ``BARE`` measures, and their codecs."""

TIMED_STEPS = {HOROVOD_FP16: 4, AUTO_METHOD: 64, BARE: 32}
"""How many of a whole run's first steps are timed on the slow link."""


class Kind(NamedTuple):
    """A job's title in the table, and the number of its weights."""

    title: str
    weights: int


KINDS = {
    "ratings": Kind("a recommender, Adam", 46_849),
    "clicks": Kind("clicks, Adagrad", 80_577),
    "words": Kind("word vectors, Adam", 64_000),
    "fit": Kind("a scientific fit, Adam", 52_321),
    "batch_norm": Kind("batch norm, Adam", 55_066),
    "lstm": Kind("an LSTM, RMSprop", 50_752),
    "momentum": Kind("images, SGD with momentum", 57_322),
    "own_files": Kind("half-sorted data, Adam", 57_322),
    "sorted_files": Kind("sorted data, Adam", 57_322),
    "raw_features": Kind("raw features, Adam", 55_696),
    "autoencoder": Kind("an autoencoder, Adam", 48_496),
    "transformer": Kind("a transformer, Adam", 69_632),
}


def stored_kinds(runs: Runs) -> list[str]:
    """Return the kinds that have runs."""
    return [kind for kind in KINDS if any(case.task == kind for case in runs)]


def on_link(entrant: str, kind: str) -> Case:
    """Return the timed run, on a link that is scaled to the kind's model."""
    copy_megabits = 32e-6 * KINDS[kind].weights
    rate = round(copy_megabits / (TRANSFER_OVER_COMPUTE * SLEEP), 3)
    return Case(entrant, SEEDS[0], TIMED_STEPS[entrant], rate, sleep=SLEEP, task=kind)


def by_seed(entrant: str, kind: str, steps: int = STEPS) -> list[Case]:
    """Return the whole runs, which have a fast link and no sleep."""
    return [Case(entrant, seed, steps, task=kind) for seed in SEEDS]


def cases(kind: str) -> list[Case]:
    """Return all runs that a kind may need; each comes after those on which it depends."""
    timed = [on_link(entrant, kind) for entrant in TIMED_STEPS]
    replayed = [case for steps in LENGTHS for case in by_seed(REPLAYED, kind, steps)]
    return [*by_seed(HOROVOD, kind), *timed, *by_seed(AUTO_METHOD, kind), *replayed]


def sufficient_steps(runs: Runs, kind: str) -> int | None:
    """Return the first length of the stored replayed runs that ends at Horovod's mean loss."""
    for steps in LENGTHS:
        ours, theirs = by_seed(REPLAYED, kind, steps), by_seed(HOROVOD, kind)
        if not runs.keys() >= {*ours, *theirs}:
            break
        if finals(runs, ours, "loss").mean() <= finals(runs, theirs, "loss").mean():
            return steps
    return None


def is_missing(runs: Runs, case: Case) -> bool:
    """Whether a run is not stored, and no other one has made it needless."""
    if case in runs:
        return False
    if case.entrant == BARE:
        timed = runs.get(on_link(AUTO_METHOD, case.task))
        return timed is None or timed["choices"][-1][0] in BARE_CODECS
    return case.entrant != REPLAYED or sufficient_steps(runs, case.task) is None
