"""Trains a kind of job with all nodes in one process, by the library's own arithmetic."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import groupby

import numpy as np
import torch
from torch.nn.modules.batchnorm import _BatchNorm

from benchmarks.error_check.averaging import Averaging
from benchmarks.kinds.cases import GOSSIP
from benchmarks.kinds.jobs import JOBS, Batch, Job
from benchmarks.papers.cases import Case, Run
from benchmarks.papers.entrants import DEFAULT
from gossip_hvd.auto.candidates import BF16
from gossip_hvd.auto.steps_needed import DRIFT_CORRECTION_PAYS
from gossip_hvd.buffer.blocks import BLOCKS
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods import Crossover
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.tools.simulation.optimizers import SGD, Adam, Optimizer
from gossip_hvd.tools.simulation.problems.problem import Score, Weights, layout_for
from gossip_hvd.tools.simulation.study import SimulatedTraining
from gossip_hvd.topology.nodes import Cluster


class Nodes:
    """A job with the data of all its nodes; batch norm keeps the statistics of node 0.

    It is also a ``Problem`` of the simulator.
    """

    def __init__(self, case: Case) -> None:
        torch.manual_seed(case.seed)
        self.job = job = JOBS[case.task](0, case.ranks)
        self._generators = [
            torch.Generator().manual_seed(1_000 * case.seed + node) for node in range(case.ranks)
        ]
        self._norms = [module for module in job.modules() if isinstance(module, _BatchNorm)]
        self.shapes = {name: tuple(p.shape) for name, p in job.named_parameters()}

    def batches(self) -> Iterator[Batch]:
        """Yield the next batch of each node, and prepare the model for it."""
        for node, generator in enumerate(self._generators):
            self.job.node = node
            for norm in self._norms:
                norm.momentum = 0.0 if node else 0.1
            yield self.job.batch(self.job.rows, generator)

    def mean_loss(self) -> torch.Tensor:
        """Return the mean of the nodes' next losses; without batch norm, one pass computes it."""
        if self._norms:
            return torch.stack([self.job(*batch) for batch in self.batches()]).mean()
        loss: torch.Tensor = self.job(*map(torch.cat, zip(*self.batches(), strict=True)))
        return loss

    @torch.no_grad()
    def test_loss(self) -> float:
        """Return that of the model's present weights."""
        return float(self.job.eval()(*self.job.test_batch()))

    def start(self) -> Mapping[str, Array]:
        """See ``Problem``."""
        return {name: p.detach().numpy() for name, p in self.job.named_parameters()}

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """See ``Problem``."""
        for node, batch in enumerate(self.batches()):
            found = torch.autograd.grad(self._with(weights, node)(*batch), [*self.job.parameters()])
            for name, gradient in zip(self.shapes, found, strict=True):
                out[name][node] = gradient.numpy()
        return np.zeros(len(self._generators))

    def score(self, weights: Weights) -> Score:
        """Return the test loss of the first of these models."""
        self._with(weights, 0)
        return Score(np.array([self.test_loss()]))

    def _with(self, weights: Weights, node: int) -> Job:
        for name, parameter in self.job.named_parameters():
            parameter.data = torch.from_numpy(weights[name][node])
        return self.job


class RMSprop(Adam):
    """PyTorch's default: Adam without momentum, and without the correction of its first steps."""

    name = "RMSprop"

    def __init__(self) -> None:
        super().__init__(beta1=0.0, beta2=0.99, steps=10_000)


def simulate(case: Case) -> Run:
    """Return the test loss, and for the default the all-reduces that its steps have had."""
    torch.set_num_threads(1)
    nodes = Nodes(case)
    return _gossip(nodes, case) if case.entrant == GOSSIP else _all_reduce(nodes, case)


def _rate(job: Job, case: Case, step: int) -> float:
    return job.rate * job.rate_factor((step + 0.5) / case.steps)


def _all_reduce(nodes: Nodes, case: Case) -> Run:
    job, optimizer = nodes.job, nodes.job.optimizer()
    is_linear = isinstance(optimizer, torch.optim.SGD)
    fixed = BF16 if job.mixes_values else ""
    averaging = Averaging([*job.parameters()], case.ranks, is_linear=is_linear, fixed=fixed)
    for step in range(case.steps):
        optimizer.param_groups[0]["lr"] = _rate(job, case, step)
        if case.entrant == DEFAULT:
            for node, batch in enumerate(nodes.batches()):
                averaging.add(node, job(*batch))
            averaging.average()
        else:
            optimizer.zero_grad()
            nodes.mean_loss().backward()  # type: ignore[no-untyped-call]
        if job.max_norm:
            torch.nn.utils.clip_grad_norm_(job.parameters(), job.max_norm)
        optimizer.step()
    choices = [(name, len([*steps])) for name, steps in groupby(averaging.choices)]
    return {
        "loss": nodes.test_loss(),
        "choices": choices,
        "further_bits": round(averaging.further_bits, 1),
    }


def _gossip(nodes: Nodes, case: Case) -> Run:
    """Train as ``method="auto"`` gossips on a slow link; the loss is the merged model's."""
    job, kinds = nodes.job, {"SGD": SGD, "Adam": Adam, "RMSprop": RMSprop}
    optimizer: Optimizer = kinds[type(job.optimizer()).__name__]()
    rules = DriftCorrection.for_optimizer(optimizer.name, optimizer.momentum)
    simulation = VectorSimulation(
        Cluster.grouped(case.ranks, 1),
        Crossover(),
        layout_for(nodes, BLOCKS),
        seed=case.seed,
        slots=optimizer.slots,
        timing="delayed",
        wire_dtype="int4",
        clip=job.max_norm or None,
        drift_correction=rules if case.ranks >= DRIFT_CORRECTION_PAYS else False,
    )
    training = SimulatedTraining(
        simulation, nodes, optimizer, lambda step: _rate(job, case, step), lr_correction=True
    )
    *_, last = training.run(case.steps, every=case.steps)
    assert last is not None
    return {"loss": last.merged_loss}
