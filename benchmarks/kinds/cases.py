"""The runs of the study. All settings were fixed before them, in trials with the seed 0."""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.papers.cases import Case, Runs
from benchmarks.papers.entrants import DEFAULT
from benchmarks.race.saving import RESULTS

SAVED = RESULTS / "kinds" / "runs.jsonl"

FIRST_SEED, OTHER_FIRST_SEED = 11, 1
"""The first is that of the default on ``NODES``."""

SEEDS = 3
MORE_SEEDS = {"fit": 8, "autoencoder": 8}
"""For the short runs on ``NODES`` of the kinds whose loss varies by more than the limits."""

SHORT, LONG = 300, 1500
SHORTER = 1200
"""Horovod's loss after so many steps says what a further step is worth in a long run."""

LIMITS = {SHORT: 5.0, LONG: 3.0}
"""By the steps of a run, the per cent by which its loss may exceed Horovod's."""

NODES, OTHER_NODES = 8, (2, 4, 16)

SLEEP, TRANSFER_OVER_COMPUTE = 0.2, 5
HOROVOD, HOROVOD_FP16, GOSSIP = "Horovod", "Horovod, fp16", "gossip"

FIRST_STEPS, TIMED_STEPS = 20, {HOROVOD_FP16: 4, HOROVOD: 3}
"""The steps of a timed run of the default, and those of others; by default ten."""


class Kind(NamedTuple):
    """A job's title in the table, its number of weights, and whether it also gossips."""

    title: str
    weights: int
    may_gossip: bool = True


KINDS = {
    "ratings": Kind("a recommender, Adam", 46_849, may_gossip=False),
    "clicks": Kind("clicks, Adagrad", 80_577, may_gossip=False),
    "words": Kind("word vectors, Adam", 64_000, may_gossip=False),
    "fit": Kind("a scientific fit, Adam", 52_321),
    "batch_norm": Kind("batch norm, Adam", 55_066),
    "deep_batch_norm": Kind("twelve layers with batch norm, Adam", 56_266),
    "lstm": Kind("an LSTM, RMSprop", 50_752),
    "momentum": Kind("images, SGD with momentum", 57_322),
    "constant_rate": Kind("a constant rate, Adam", 57_322),
    "own_files": Kind("half-sorted data, Adam", 57_322, may_gossip=False),
    "sorted_files": Kind("sorted data, Adam", 57_322, may_gossip=False),
    "raw_features": Kind("raw features, Adam", 55_696),
    "autoencoder": Kind("an autoencoder, Adam", 48_496),
    "transformer": Kind("a transformer, Adam", 69_632),
    "experts": Kind("rare experts, Adam", 50_442),
    "coefficients": Kind("raw coefficients beside a network, Adam", 52_324, may_gossip=False),
    "muon": Kind("a noisy fit, Muon", 46_896, may_gossip=False),
    "edge": Kind("0.9 of the stable rate, SGD with momentum", 49_344, may_gossip=False),
}

ON_OTHER_NODES = "momentum", "lstm", "autoencoder", "experts"
"""The kinds that also run on ``OTHER_NODES``."""


def on_link(entrant: str, kind: str) -> Case:
    """Return a timed run, on a link that is scaled to the kind's model."""
    copy_megabits = 32e-6 * KINDS[kind].weights
    rate = round(copy_megabits / (TRANSFER_OVER_COMPUTE * SLEEP), 3)
    steps = FIRST_STEPS if entrant == DEFAULT else TIMED_STEPS.get(entrant, 10)
    return Case(entrant, FIRST_SEED, steps, rate, sleep=SLEEP, task=kind)


def by_seed(
    entrant: str, kind: str, steps: int, nodes: int = NODES, beside: str = ""
) -> list[Case]:
    """Return the simulated whole runs; Horovod's have the seeds of the entrant ``beside`` it."""
    first = OTHER_FIRST_SEED if GOSSIP in (entrant, beside) or nodes != NODES else FIRST_SEED
    seeds = MORE_SEEDS.get(kind, SEEDS) if (steps, nodes) == (SHORT, NODES) else SEEDS
    return [Case(entrant, first + i, steps, ranks=nodes, task=kind) for i in range(seeds)]


def simulated_cases(kind: str) -> list[Case]:
    """Return all simulated runs of a kind. On two nodes gossip would send more bits, not fewer."""
    cases = []
    for nodes in (NODES, *OTHER_NODES) if kind in ON_OTHER_NODES else (NODES,):
        for ours in (DEFAULT, GOSSIP) if KINDS[kind].may_gossip and nodes > 2 else (DEFAULT,):
            runs = [(entrant, steps) for steps in LIMITS for entrant in (HOROVOD, ours)]
            runs += [(HOROVOD, SHORTER)] * (ours == GOSSIP)
            cases += [one for who, steps in runs for one in by_seed(who, kind, steps, nodes, ours)]
    return [*dict.fromkeys(cases)]


def stored_kinds(runs: Runs) -> list[str]:
    """Return the kinds that have runs."""
    return [kind for kind in KINDS if any(case.task == kind for case in runs)]
