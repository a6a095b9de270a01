"""One run of the studies of ``recipe="sparse"``: a task, a number of nodes and a rule."""

from __future__ import annotations

import math
import platform
import time
import warnings
from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.func import functional_call, vmap
from torch.nn.functional import cross_entropy

from benchmarks.studies.sparse_rivals import PowerSGD, SparseLoCo
from gossip_hvd.auto.guards.data_skew import Disagreement
from gossip_hvd.auto.sampling.samples import is_sampled
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import VALUES, places_of_step
from gossip_hvd.engine.lr_correction.response import NORMALIZED
from gossip_hvd.methods import Sparse, method_of
from gossip_hvd.methods.plan import GRADIENTS, VARIANCE, WEIGHTS
from gossip_hvd.methods.recipes import take_recipe
from gossip_hvd.tools.simulation.optimizers import SGD, AdamW, Optimizer
from gossip_hvd.tools.simulation.problems.fashion import fashion_samples, small_fashion_samples
from gossip_hvd.tools.simulation.problems.library import CHARACTERS, library_samples
from gossip_hvd.tools.simulation.problems.problem import Weights, layout_for, tensors
from gossip_hvd.tools.simulation.problems.samples import Samples, Shards
from gossip_hvd.tools.simulation.study import SimulatedTraining
from gossip_hvd.tools.simulation.vector import VectorSimulation
from gossip_hvd.tools.torch_problems.convolutional import convolutional
from gossip_hvd.tools.torch_problems.modules import ModuleProblem
from gossip_hvd.tools.torch_problems.transformer import Transformer
from gossip_hvd.topology.nodes import Cluster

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


class Unequal(Shards):
    """Batches of which each node has its own share."""

    def __init__(self, samples: Samples, shares: Sequence[int], seed: int) -> None:
        super().__init__(samples, 1, sum(shares), seed=seed)
        self._cuts = np.cumsum(shares)[:-1]

    def at(self, step: int) -> Any:
        """A list with the samples of each node."""
        return np.split(super().at(step)[0], self._cuts)


class Weighted(ModuleProblem):
    """Multiplies each node's gradient by its part of the step's samples, as a job does."""

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """See ``Problem.gradients``."""
        losses, shares = super().gradients(weights, step, out), [*map(len, self._shards.at(step))]
        for rows in out.values():
            for row, share in zip(rows, shares, strict=True):
                row *= len(shares) * share / sum(shares)
        return losses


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
    slots = (GRADIENTS, VARIANCE)
    momentum = 0.9
    response = NORMALIZED
    _inner: torch.optim.AdamW | None = None

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        if self._inner is None:
            x = torch.from_numpy(arrays[WEIGHTS])
            x.grad = torch.from_numpy(arrays[GRADIENTS])
            self._inner = torch.optim.AdamW([x], betas=(self.momentum, 0.99), fused=True)
            second = torch.from_numpy(arrays[VARIANCE])  # ``drift_correction`` exchanges it.
            state = {"step": torch.zeros(()), "exp_avg": torch.zeros_like(x), "exp_avg_sq": second}
            self._inner.state[x] = state
        for row in arrays[GRADIENTS]:
            row /= max(1, np.sqrt(row @ row))
        self._inner.param_groups[0]["lr"] = rate
        self._inner.param_groups[0]["weight_decay"] = AdamW.weight_decay / self.lr_factor
        self._inner.step()


class SkewProbe:
    """Gives the job's check for skewed data the values that a real job would send to rank 0.

    Attributes:
        warned: the step of its first warning; 0 if there was none.
    """

    def __init__(self, problem: ModuleProblem) -> None:
        self._check, self._places = Disagreement(), places_of_step(problem.shapes)
        self.warned = 0

    def read(self, step: int, gradients: Weights) -> None:
        """Take the gradients of all nodes in this step, counted from 1."""
        if is_sampled(step):
            rows = {name: one.reshape(len(one), -1) for name, one in gradients.items()}
            values = [rows[name][:, places[:VALUES]] for name, places in self._places.items()]
            if self._check.add_sample(step, np.stack(values, axis=1).astype(np.float64)):
                self.warned = self.warned or step


def _dense() -> nn.Module:
    layers = nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10)
    return nn.Sequential(nn.Flatten(), *layers)


def _narrow() -> nn.Module:
    layers = nn.Linear(196, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 10)
    return nn.Sequential(nn.Flatten(), *layers)


@cache
def _task(name: str) -> tuple[Any, Samples]:
    """What makes the model, and its samples."""
    if context := {"text": 64, "short text": 32}.get(name):
        return partial(Transformer, CHARACTERS, context), library_samples(context)
    if name == "narrow":
        return _narrow, small_fashion_samples(None)
    if name in ("images", "dense"):
        return convolutional if name == "images" else _dense, fashion_samples(None)
    from benchmarks.studies.bert import Guesser, docstrings, reference

    samples, vocabulary = docstrings() if name == "docstrings" else reference()
    return partial(Guesser, vocabulary), samples


def _shards(run: Mapping[str, Any], samples: Samples) -> Shards:
    """Which samples each node trains with."""
    nodes, batch, seed, skew = run["nodes"], run["batch"], run["seed"], run.get("skew")
    if "shares" in run:
        return Unequal(samples, run["shares"], seed)
    if skew is None:
        return Divided(samples, nodes, batch, seed)
    alpha = 1.0 if skew == "moderate" else math.inf
    shards = Shards(samples, nodes, batch // nodes, alpha=alpha, seed=seed)
    if skew == "extreme":
        shards.of_node = np.argsort(samples.labels, kind="stable").reshape(nodes, -1)
    return shards


def _exchange(run: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of the simulation that say how the nodes exchange."""
    if run["rule"] == "options":
        options = dict(run["options"])
        method = method_of(take_recipe(None, options) or "crossover")
        return {"method": method, **{name: one for name, one in options.items() if one}}
    if run["rule"] == "sparse":
        return {"method": Sparse(run["ratio"], version=run.get("version", 2)), "timing": "delayed"}
    if run["rule"] != "gossip_diloco":
        return {"method": method_of("none")}
    nodes = run["nodes"]
    peers = nodes - 1 if run["topology"] == "complete" else 1
    period = int(run["ratio"] * peers * 4.25 / (64 * (nodes - 1) / nodes))  # 4 bits and scales
    options = {name: run[name] for name in ("topology", "outer_rate", "outer_momentum")}
    return {"method": method_of("gossip_diloco", period=period, **options), "wire_dtype": "int4"}


def trained(run: Mapping[str, Any]) -> dict[str, Any]:
    """Train once; returns the scores, and how many times fewer bytes than all-reduce it took."""
    make, samples = _task(run["task"])
    nodes, steps, seed, began = run["nodes"], run["steps"], run["seed"], time.process_time()
    kind = Stacked if nodes > 4 and run["batch"] < 8 * nodes else ModuleProblem
    kind = Weighted if run.get("weighted") else kind
    problem = kind(make, samples, _shards(run, samples), seed=seed)
    layout = layout_for(problem, "blocks")
    by_sgd = run["task"] == "images" or run.get("optimizer") == "SGD"
    inner, exchange = SGD(0.9) if by_sgd else ClippedAdamW(), _exchange(run)
    method = exchange.pop("method").fitted(inner.name).with_momentum(inner.momentum)
    simulation = VectorSimulation(
        Cluster.grouped(nodes, 1), method, layout, seed=seed, slots=inner.slots, **exchange
    )
    simulation.rounds.samples = run["shares"] if run.get("weighted") else None
    weights, split = simulation.values(), partial(tensors, problem, layout)
    dense = 64 * (nodes - 1) / nodes  # bits of a ring all-reduce, for each weight and step
    optimizer: Optimizer = inner
    if run["rule"] == "PowerSGD":
        optimizer = PowerSGD(inner, split, weights, dense / run["ratio"], run["rank"])
    elif run["rule"] == "SparseLoCo":
        options = run["period"], run["outer_rate"], run["senders"]
        optimizer = SparseLoCo(inner, weights, dense / run["ratio"], *options)

    def rate(step: int) -> float:
        rising = 1 if by_sgd else (step + 1) / (WARMUP * steps)
        return float(run["rate"] * min(rising, 1 - step / steps))

    corrects = run.get("lr_correction", False)
    training = SimulatedTraining(simulation, problem, optimizer, rate, lr_correction=corrects)
    probe = SkewProbe(problem)
    with np.errstate(all="ignore"):
        # It tests nothing, since it stops before its last step.
        for step, _ in zip(range(1, steps + 1), training.run(steps + 1, steps + 1), strict=False):
            if method.needs.drifts:
                probe.read(step, split(simulation.values(GRADIENTS)))
            if step % run.get("merge_every", math.inf) == 0:
                simulation.average()
        simulation.drain()
        merged = simulation.values("shared")[0] if method.needs.shared else simulation.mean()
        score = problem.score(split(merged[None]))
    loss, sent = float(score.losses[0]), getattr(optimizer, "sent", float(simulation.sent.mean()))
    return {
        "loss": round(loss, 4) if loss < DIVERGED else DIVERGED,
        "accuracy": round(100 * float(score.accuracies[0]), 2),
        "ratio": round(dense / 8 * weights.shape[1] * steps / sent, 1) if sent else None,
        "warned": probe.warned,
        **({"factor": training.lr_factor} if corrects else {}),
        "seconds": round(time.process_time() - began),
        "python": [platform.python_version()],
    }
