"""How many steps an entrant needs for all-reduce's final loss, from simulated runs that are kept.

Loss against steps does not depend on the link. The learning rate falls to zero, so every length is
a run of its own. All-reduce in fp16 counts as exact.
"""

from __future__ import annotations

import itertools
import json
import math
import platform
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.race.saving import RESULTS, about
from benchmarks.to_loss.situations import (
    BATCH,
    BETAS,
    CONTEXT,
    HOSTS,
    LAYERS,
    STEPS,
    WARM_UP,
    WIDTH,
    Entrant,
)
from gossip_hvd.methods import Method, method_of
from gossip_hvd.methods.recipes import take_recipe

FILE = RESULTS / "to-loss-runs.json"

SEEDS = 3

RATES = (1e-3, 2e-3, 4e-3, 8e-3)
"""All entrants get the one that is best for all-reduce with the first seed."""

LENGTHS = (1, 1.25, 1.6, 2.5)
"""Multiples of all-reduce's steps, tried until one reaches its loss."""

SILENT = method_of("none")


@dataclass(frozen=True)
class Rule:
    """What decides an entrant's losses; by default all-reduce, as one node with the whole batch."""

    nodes: int = 1
    method: Method = SILENT
    timing: str = "blocking"
    wire_dtype: str | None = None
    powersgd: int | None = None

    @property
    def exact(self) -> bool:
        """Whether it is all-reduce, perhaps quantized."""
        return self.powersgd is None and (self.nodes == 1 or self.method.needs.replicated)

    @classmethod
    def of(cls, entrant: Entrant, nodes: int) -> Rule:
        """PowerSGD is linear, so it needs one node too; torchft has a replica on each host."""
        options = dict(entrant.options)
        if entrant.library == "torchft":
            options["method"], nodes = "diloco", HOSTS
        elif entrant.library != "gossip" or options.get("method") == "allreduce":
            return cls(powersgd=options.get("rank"))
        named = take_recipe(options.pop("method", None), options) or "crossover"
        timing, wire = options.pop("timing", "blocking"), options.pop("wire_dtype", None)
        method = method_of(named, **options) if isinstance(named, str) else named
        return cls(nodes, method.fitted("AdamW"), timing, wire)


@dataclass(frozen=True)
class Needed:
    """The steps to the target.

    Attributes:
        steps: interpolated between two lengths; a lower bound if the target was not reached.
        reached: whether it was.
    """

    steps: float
    reached: bool


class Runs:
    """The runs in a file; with ``train`` the missing ones are made and added.

    A run is found by its rule with all options, so a changed default makes it missing.
    """

    def __init__(self, path: Path = FILE, *, train: bool = False) -> None:
        self._path, self._train = path, train
        self._found: dict[str, Any] = _read(path)

    def rate(self) -> float:
        """The first that is better than the next; raises KeyError if a run is missing."""
        losses = ((self._loss(Rule(), STEPS, rate, 0), rate) for rate in RATES)
        return next((a[1] for a, b in itertools.pairwise(losses) if a < b), RATES[-1])

    def target(self, seed: int) -> float:
        """All-reduce's final loss."""
        return self._loss(Rule(), STEPS, self.rate(), seed)

    def needed(self, rule: Rule, seed: int) -> Needed | None:
        """None if a run is missing. No entrant is credited with fewer steps than all-reduce."""
        lengths = [round(length * STEPS) for length in LENGTHS]
        # A later seed begins at the length that the first one has only just missed.
        first = self.needed(rule, 0) if seed else None
        guess = first.steps if first else 1.25 * STEPS * (not rule.exact)
        at = max(0, bisect_right(lengths, guess) - 1)
        try:
            target, rate = self.target(seed), self.rate()

            def loss(place: int) -> float:
                return self._loss(rule, lengths[place], rate, seed)

            while at and loss(at) <= target:
                at -= 1
            while at + 1 < len(lengths) and loss(at) > target:
                at += 1
            steps, reached = float(lengths[at]), loss(at) <= target
            if at and reached:
                steps -= (steps - lengths[at - 1]) * (target - loss(at)) / (loss(at - 1) - loss(at))
            return Needed(steps, reached)
        except KeyError:
            return None

    def _loss(self, rule: Rule, steps: int, rate: float, seed: int) -> float:
        key = f"{rule}, {steps} steps, rate {rate}, seed {seed}"
        # The text is that of Python's library, so runs of two versions cannot be compared.
        if self._train and self._found.get(key, {}).get("python") != platform.python_version():
            began = about("to_loss")
            made = {name: began[name] for name in ("commit", "python")}
            loss = trained(rule, steps, rate, seed)
            # Another process may have added runs meanwhile.
            self._found = {**_read(self._path), key: {**made, "loss": loss}}
            rows = (f"{json.dumps(k)}: {json.dumps(v)}" for k, v in self._found.items())
            self._path.write_text("{\n" + ",\n".join(rows) + "\n}\n")
            print(f"{key}: {loss}", flush=True)
        return float(self._found[key]["loss"])


def _read(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_text())) if path.exists() else {}


def trained(rule: Rule, steps: int, rate: float, seed: int) -> float:
    """The final test loss of the model that a merge would give."""
    from benchmarks.studies.sparse_rivals import PowerSGD
    from benchmarks.studies.sparse_runs import Divided
    from gossip_hvd.analysis.simulation.optimizers import AdamW, Optimizer
    from gossip_hvd.analysis.simulation.problems.library import CHARACTERS, library_samples
    from gossip_hvd.analysis.simulation.problems.problem import layout_for, tensors
    from gossip_hvd.analysis.simulation.study import SimulatedTraining
    from gossip_hvd.analysis.simulation.vector import VectorSimulation
    from gossip_hvd.topology.nodes import Cluster
    from gossip_hvd.torch.problems.modules import ModuleProblem
    from gossip_hvd.torch.problems.transformer import Transformer

    samples = library_samples(CONTEXT)
    make = partial(Transformer, CHARACTERS, CONTEXT, width=WIDTH, layers=LAYERS)
    shards = Divided(samples, rule.nodes, BATCH, seed)
    problem = ModuleProblem(make, samples, shards, seed=seed)
    layout, inner = layout_for(problem, "blocks"), AdamW(*BETAS)
    exchange: Mapping[str, Any] = {"timing": rule.timing, "wire_dtype": rule.wire_dtype}
    cluster = Cluster.grouped(rule.nodes, 1)
    method = rule.method.with_momentum(inner.momentum)
    nodes = VectorSimulation(cluster, method, layout, seed=seed, slots=inner.slots, **exchange)
    split = partial(tensors, problem, layout)
    optimizer: Optimizer = inner
    if rule.powersgd:
        optimizer = PowerSGD(inner, split, nodes.values(), math.inf, rule.powersgd)

    def scheduled(step: int) -> float:
        return rate * min((step + 1) / WARM_UP, (steps - step) / (steps - WARM_UP))

    training = SimulatedTraining(nodes, problem, optimizer, scheduled).run(steps + 1, steps + 1)
    for _ in itertools.islice(training, steps):
        pass
    nodes.drain()
    shared = rule.method.needs.shared
    merged = nodes.values(shared)[0] if shared else nodes.mean()
    return round(float(problem.score(split(merged[None])).losses[0]), 4)
