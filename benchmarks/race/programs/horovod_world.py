"""Horovod: all ranks average their gradients."""

import argparse

import horovod
import horovod.torch as hvd
import torch
from mpi4py import MPI

from benchmarks.race.model import Rank
from gossip_hvd.transport.implementations import library_name


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--compression", choices=["none", "fp16"], default="none")


me = Rank.parse(add_options)
hvd.init()
model = me.model()
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=1e-3),
    named_parameters=model.named_parameters(),
    compression=getattr(hvd.Compression, me.arguments.compression),
)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)


def update() -> None:
    optimizer.step()
    optimizer.zero_grad()


me.train(
    model,
    update,
    barrier=MPI.COMM_WORLD.Barrier,
    about={"horovod": horovod.__version__, "MPI": library_name(MPI.Get_library_version())},
)
