"""Trains by the sparse recipe on simulated machines, with the arithmetic of a real job."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np
import torch

from benchmarks.headline.entrants import Setting
from benchmarks.headline.tasks import TASKS, data_file, rate_factor
from benchmarks.studies.sparse_runs import ClippedAdamW, Divided
from gossip_hvd.analysis.simulation.problems.problem import layout_for, tensors
from gossip_hvd.analysis.simulation.problems.samples import Samples
from gossip_hvd.analysis.simulation.study import SimulatedTraining
from gossip_hvd.analysis.simulation.vector import VectorSimulation
from gossip_hvd.methods import Sparse
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.torch.problems.modules import ModuleProblem


def simulated_run(
    setting: Setting, machines: int, seed: int, checks: Sequence[int]
) -> list[dict[str, float]]:
    """Return step and test loss of each check, up to the first that reaches the target."""
    torch.set_num_threads(1)
    task, data = TASKS[setting.task], dict(np.load(data_file(setting.task)))
    samples = Samples(data["inputs"], data["labels"], data["test_inputs"], data["test_labels"])
    shards = Divided(samples, machines, machines * setting.batch, seed)
    problem = ModuleProblem(partial(task.model, data), samples, shards, seed=seed)
    layout, inner = layout_for(problem, "blocks"), ClippedAdamW()
    method = Sparse().fitted(inner.name).with_momentum(inner.momentum)
    nodes = VectorSimulation(
        Cluster.grouped(machines, 1), method, layout, seed=seed, slots=inner.slots, timing="delayed"
    )
    training = SimulatedTraining(
        nodes, problem, inner, lambda step: setting.rate * rate_factor(step, setting.steps)
    )
    found, never = [], checks[-1] + 1
    for step, _ in zip(range(1, never), training.run(never, never), strict=False):
        if step in checks:
            nodes.drain()
            nodes.average()
            loss = float(problem.score(tensors(problem, layout, nodes.mean()[None])).losses[0])
            found.append({"step": step, "loss": loss})
            if loss <= task.target:
                break
    return found
