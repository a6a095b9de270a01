"""One run of the studies of ``recipe="sparse"``: a task, a number of nodes and a rule."""

from __future__ import annotations

import itertools
import platform
import time
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import numpy as np

from benchmarks.studies.sparse_rivals import PowerSGD, SparseLoCo
from gossip_hvd.analysis.simulation.optimizers import SGD, AdamW, Optimizer
from gossip_hvd.analysis.simulation.problems.fashion import fashion_samples
from gossip_hvd.analysis.simulation.problems.library import CHARACTERS, library_samples
from gossip_hvd.analysis.simulation.problems.problem import layout_for, tensors
from gossip_hvd.analysis.simulation.problems.samples import Samples, Shards
from gossip_hvd.analysis.simulation.study import SimulatedTraining
from gossip_hvd.analysis.simulation.vector import VectorSimulation
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods import Sparse, method_of
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.torch.problems.convolutional import convolutional
from gossip_hvd.torch.problems.modules import ModuleProblem
from gossip_hvd.torch.problems.transformer import Transformer

DIVERGED = 99.0
"""The loss of a run whose values are not finite."""


class Divided(Shards):
    """The same batches for every number of nodes, each divided among them."""

    def __init__(self, samples: Samples, nodes: int, batch: int, seed: int) -> None:
        super().__init__(samples, 1, batch, seed=seed)
        self._nodes = nodes

    def at(self, step: int) -> Array:
        """See ``Shards.at``."""
        return super().at(step).reshape(self._nodes, -1)


@cache
def _task(name: str) -> tuple[Any, Samples]:
    """What makes the model, and its samples."""
    if name == "text":
        return partial(Transformer, CHARACTERS, 64), library_samples(64)
    if name == "images":
        return convolutional, fashion_samples(None)
    from benchmarks.studies.bert import Guesser, reference

    samples, vocabulary = reference()
    return partial(Guesser, vocabulary), samples


def _exchange(run: Mapping[str, Any], optimizer: str) -> dict[str, Any]:
    """The arguments of the simulation that say how the nodes exchange."""
    if run["rule"] == "sparse":
        return {"method": Sparse(run["ratio"]).fitted(optimizer), "timing": "delayed"}
    if run["rule"] != "gossip_diloco":
        return {"method": method_of("none")}
    nodes = run["nodes"]
    peers = nodes - 1 if run["topology"] == "complete" else 1
    period = int(run["ratio"] * peers * 4.25 / (64 * (nodes - 1) / nodes))  # 4 bits and scales
    options = {name: run[name] for name in ("topology", "outer_rate", "outer_momentum")}
    return {"method": method_of("gossip_diloco", period=period, **options), "wire_dtype": "int4"}


def trained(run: Mapping[str, Any]) -> dict[str, Any]:
    """Train once; returns the test loss, and how many times fewer bytes than all-reduce it took."""
    (make, samples), nodes, steps, seed = (
        _task(run["task"]),
        run["nodes"],
        run["steps"],
        run["seed"],
    )
    began = time.process_time()
    problem = ModuleProblem(make, samples, Divided(samples, nodes, run["batch"], seed), seed=seed)
    layout = layout_for(problem, "blocks")
    inner = SGD(0.9) if run["task"] == "images" else AdamW(0.9, 0.99)
    simulation = VectorSimulation(
        Cluster.grouped(nodes, 1),
        layout=layout,
        seed=seed,
        slots=inner.slots,
        clip=None if run["task"] == "images" else 1.0,
        **_exchange(run, inner.name),
    )
    weights, split = simulation.values(), partial(tensors, problem, layout)
    dense = 64 * (nodes - 1) / nodes  # bits of a ring all-reduce, for each weight and step
    optimizer: Optimizer = inner
    if run["rule"] == "PowerSGD":
        optimizer = PowerSGD(inner, split, weights, dense / run["ratio"], run["rank"])
    elif run["rule"] == "SparseLoCo":
        options = run["period"], run["outer_rate"], run["senders"]
        optimizer = SparseLoCo(inner, weights, dense / run["ratio"], *options)
    training = SimulatedTraining(
        simulation, problem, optimizer, lambda step: run["rate"] * (1 - step / steps)
    )
    with np.errstate(all="ignore"):
        for _ in itertools.islice(training.run(steps + 1, steps + 1), steps):  # It tests nothing.
            pass
        simulation.drain()
        shared = simulation.values("shared")[0] if run["rule"] == "sparse" else simulation.mean()
        loss = float(problem.score(split(shared[None])).losses[0])
    sent = getattr(optimizer, "sent", float(simulation.sent.mean()))
    return {
        "loss": round(loss, 4) if loss < DIVERGED else DIVERGED,
        "ratio": round(dense / 8 * weights.shape[1] * steps / sent, 1) if sent else None,
        "seconds": round(time.process_time() - began),
        "python": [platform.python_version()],
    }
