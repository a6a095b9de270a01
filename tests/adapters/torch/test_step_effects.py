"""An optimizer's code shows whether its step may be repeated on copies."""

from __future__ import annotations

import pytest
import torch

from gossip_hvd.torch.core.step.step_effects import outside_name
from gossip_hvd.torch.large_batch import LARS

SCRIPT = """
import enum, functools, logging, math
import numpy as np
import torch
import torch.distributed as dist
from torch.distributed import all_reduce as summed

BETAS, history, total, count = (0.9, 0.99), [], torch.zeros(1), 0
log = logging.getLogger("script")
halved = functools.partial(torch.mul, other=0.5)
averaged = functools.partial(summed, async_op=False)

class Mode(enum.Enum):
    PLAIN = 1

@torch.no_grad()
def scaled(x, eps=1e-6):
    return x / (x.norm() + eps) if eps else scaled(x)

@torch.no_grad()
def synchronized(x):
    return [dist.all_reduce(part) for part in x]

class Base(torch.optim.Optimizer):
    shared = {{}}

    def __init__(self, parameters):
        dist.barrier()

    @staticmethod
    def root(x):
        return math.sqrt(x)

    @property
    def ranks(self):
        return dist.get_world_size()

class Tried(Base):
    @torch.no_grad()
    def step(self, closure=None):
        global count
        for w in self.param_groups[0]["params"]:
            {line}
"""


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("w.add_(torch.zeros_like(w, memory_format=torch.preserve_format).log())", ""),
        ("w -= scaled(halved(w.grad)) * self.root(BETAS[0]) * np.sqrt(np.pi)", ""),
        ("assert Mode.PLAIN and isinstance(w, torch.Tensor) and torch.linalg.norm(w)", ""),
        ("dist.all_reduce(w)", "dist"),
        ("torch.distributed.all_reduce(w)", "torch.distributed"),
        ("summed(w)", "summed"),
        ("averaged(w)", "averaged"),
        ("synchronized(w)", "synchronized"),
        ("w /= self.ranks", "dist"),
        ("import horovod.torch", "horovod.torch"),
        ("from mpi4py import MPI", "mpi4py"),
        ("history.append(w.norm())", "history"),
        ("self.shared[w] = 1", "shared"),
        ("total.add_(1)", "total"),
        ("count += 1", "count"),
        ("print(w)", "print"),
        ("log.info('a step')", "log"),
        ("torch.save(w, 'file')", "torch.save"),
    ],
)
def test_what_a_step_reaches_outside_its_tensors_is_named(line, name):
    script = {"__name__": "script"}
    exec(SCRIPT.format(line=line), script)
    assert outside_name(script["Tried"]) == name


def test_the_optimizers_of_pytorch_and_of_this_library_only_compute():
    kinds = torch.optim.RMSprop, torch.optim.Adagrad, torch.optim.NAdam, LARS
    assert not any(map(outside_name, kinds))
