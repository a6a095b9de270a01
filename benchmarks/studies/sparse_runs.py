"""One run of the studies of ``recipe="sparse"``: a task, a number of nodes and a rule."""

from __future__ import annotations

import itertools
import platform
import time
import warnings
from collections.abc import Mapping
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch.func import functional_call, vmap
from torch.nn.functional import cross_entropy

from benchmarks.studies.sparse_rivals import PowerSGD, SparseLoCo
from gossip_hvd.analysis.simulation.optimizers import SGD, Optimizer
from gossip_hvd.analysis.simulation.problems.fashion import fashion_samples
from gossip_hvd.analysis.simulation.problems.library import CHARACTERS, library_samples
from gossip_hvd.analysis.simulation.problems.problem import Weights, layout_for, tensors
from gossip_hvd.analysis.simulation.problems.samples import Samples, Shards
from gossip_hvd.analysis.simulation.study import SimulatedTraining
from gossip_hvd.analysis.simulation.vector import VectorSimulation
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods import Sparse, method_of
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.torch.problems.convolutional import convolutional
from gossip_hvd.torch.problems.modules import ModuleProblem
from gossip_hvd.torch.problems.transformer import Transformer

WARMUP = 0.1
"""The part of the steps in which AdamW's rate rises; all-reduce is a weak baseline without."""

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


class Stacked(ModuleProblem):
    """Computes all nodes in one call, which is faster for many nodes with a few samples each."""

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """See ``Problem.gradients``."""
        chosen = self._shards.at(step)
        own = {name: torch.from_numpy(x).requires_grad_() for name, x in weights.items()}
        inputs = torch.from_numpy(self._samples.inputs[chosen])
        labels = torch.from_numpy(self._samples.labels[chosen]).flatten(1).long()
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "There is a performance drop")  # in attention
            scores = vmap(partial(functional_call, self._module))(own, inputs)
        losses = cross_entropy(scores.flatten(0, 1), labels.flatten(), reduction="none")
        losses = losses.view(labels.shape).mean(dim=1)
        for name, found in zip(
            own, torch.autograd.grad(losses.sum(), [*own.values()]), strict=True
        ):
            out[name][...] = found.numpy()
        return losses.detach().numpy()


class ClippedAdamW(Optimizer):
    """Clips each node's gradient to norm 1; then PyTorch's fused AdamW, for speed."""

    name = "AdamW"
    slots = (GRADIENTS,)
    _inner: torch.optim.AdamW | None = None

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        if self._inner is None:
            x = torch.from_numpy(arrays[WEIGHTS])
            x.grad = torch.from_numpy(arrays[GRADIENTS])
            self._inner = torch.optim.AdamW([x], betas=(0.9, 0.99), fused=True)
        for row in arrays[GRADIENTS]:
            row /= max(1, np.sqrt(row @ row))
        self._inner.param_groups[0]["lr"] = rate
        self._inner.step()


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
    kind = Stacked if nodes > 4 else ModuleProblem
    problem = kind(make, samples, Divided(samples, nodes, run["batch"], seed), seed=seed)
    layout = layout_for(problem, "blocks")
    inner = SGD(0.9) if run["task"] == "images" else ClippedAdamW()
    simulation = VectorSimulation(
        Cluster.grouped(nodes, 1),
        layout=layout,
        seed=seed,
        slots=inner.slots,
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

    def rate(step: int) -> float:
        rising = 1 if isinstance(inner, SGD) else (step + 1) / (WARMUP * steps)
        return float(run["rate"] * min(rising, 1 - step / steps))

    training = SimulatedTraining(simulation, problem, optimizer, rate)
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
