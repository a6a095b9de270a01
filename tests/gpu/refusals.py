"""What cannot work on a card is refused by name."""

from __future__ import annotations

import gc
from contextlib import ExitStack
from unittest import mock

import horovod.torch as horovod
import torch

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.device import cuda
from gpu.table import Table


def shared_card(table: Table) -> None:
    """Two ranks of a node on the first card. What this machine lacks for it is pretended."""
    device, said = "cuda:0" if torch.cuda.is_available() else "cpu", ""
    with ExitStack() as pretended:
        pretended.enter_context(mock.patch.object(horovod, "nccl_built", return_value=True))
        if device == "cpu":
            pretended.enter_context(mock.patch.object(cuda, "name_of", return_value="a stand-in"))
        model = torch.nn.Linear(2, 2, device=device)
        try:
            hvd.DistributedOptimizer(
                torch.optim.SGD(model.parameters(), lr=0.1), method="crossover"
            )
        except ConfigError as error:
            said = f"{error}"
    named = "ranks 0 and 1" in said and "NCCL" in said
    table.check(named, "NCCL with two ranks on one GPU is refused")


def graph(table: Table) -> None:
    """What the hooks of backward and the rounds ask, while a CUDA graph is captured."""
    device, said = "cpu", ""
    capture = mock.patch.object(torch.cuda, "is_current_stream_capturing", return_value=True)
    if torch.cuda.is_available():
        device, capture = "cuda", torch.cuda.graph(torch.cuda.CUDAGraph())
    gradient = torch.ones(1, device=device)
    gc.collect()  # not during the capture, where nothing may wait for the card
    with capture:
        try:
            cuda.order_gradient(gradient.add_(1).device)
        except ConfigError as error:
            said = f"{error}"
    table.check("CUDA graph" in said, "a gradient in a CUDA graph is refused")
