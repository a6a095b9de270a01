"""A rank that runs each habit twice, as the control and in the job, and compares the two."""

from __future__ import annotations

import hashlib
import os

import torch

from gpu import hosted
from gpu.habits import HABITS
from gpu.habits.jobs import Control, Rank
from gpu.hosts import DDP, HOROVOD

TOLERANCES = {
    "plain": (0.05, 0.1),
    "default": (0.08, 0.3),
    "exact": (0.05, 0.1),
    "bits4": (0.08, 0.3),
    "levels5": (0.15, 0.48),
    "crossover": (0.35, 0.5),
    "crossover4": (0.35, 0.5),
}
"""How far a job may end from the control: its loss as a part of what the control has gained, and
its weights as a part of the way that the control's have come. Gossip shortens the steps of Adam and
of clipped gradients."""


def outcome(habit, job):
    """Run a habit from a seed of this rank's own, and return the weights and the loss."""
    torch.manual_seed(job.rank)
    habit(job)
    job.merge()
    job.choice = getattr(job.gossip, "choice", None)
    weights = job.weights()
    job.close()
    return weights, job.held_out_loss()


def row(world: hosted.World, name: str, settings: dict) -> dict:
    habit, control, job = HABITS[HOROVOD if world.hvd else DDP][name], Control(), Rank(world)
    try:
        goal, control_loss = outcome(habit, control)
        first = control.first_loss()
    except Exception as error:
        raise RuntimeError(f"the control fails, not the library: {error!r}") from error
    weights, loss = outcome(habit, job)
    drift = float((weights - goal).norm() / (goal - control.start).norm())
    off = abs(loss - control_loss) / max(first - control_loss, 1e-9)
    allowed = TOLERANCES[settings["exchange"]]
    digests = world.gather(hashlib.sha256(weights.numpy()).hexdigest())
    checks = {
        "the control has not learned": control_loss < 0.9 * first,
        "the loss is off": off <= allowed[0],
        "the weights are far from the control's": drift <= allowed[1],
        "the ranks have different weights": len({*digests}) == 1,
    }
    return {
        "faults": [fault for fault, holds in checks.items() if not holds],
        "figures": [off, allowed[0], drift, allowed[1]],
        "chose": job.choice and job.choice.exchange,
    }


if __name__ == "__main__":
    os.environ.update(TORCHINDUCTOR_COMPILE_THREADS="1", HF_HUB_OFFLINE="1")
    hosted.serve(row)
