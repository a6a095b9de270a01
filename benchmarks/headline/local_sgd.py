"""Local SGD by hivemind: every few steps its averager averages the weights, sent in fp16.

``hivemind.Optimizer(use_local_updates=True)`` does the same, but counts steps through the DHT, so
its hosts cannot be stopped together for a check. Calling the averager directly only saves it time.
"""

from __future__ import annotations

import itertools
import os
import socket
from contextlib import ExitStack
from typing import Any

import torch
from hivemind import DHT, DecentralizedAverager
from hivemind.compression import Float16Compression


def local_sgd(
    stack: ExitStack, rank: int, size: int, model: Any, optimizer: Any, period: int
) -> None:
    """Average the model every ``period`` steps of the optimizer, until the stack is closed."""
    store = torch.distributed.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    dht = DHT(
        initial_peers=[store.get("hivemind").decode()] if rank else None,
        host_maddrs=[f"/ip4/{socket.gethostbyname(socket.gethostname())}/tcp/0"],
        nat_port_map=False,
        start=True,
    )
    stack.callback(dht.shutdown)
    if not rank:
        store.set("hivemind", f"{dht.get_visible_maddrs()[0]}")
    # The averager moves these tensors to shared memory, and averages them in place.
    weights = [one.detach() for one in model.parameters()]
    averager = DecentralizedAverager(
        weights,
        dht,
        prefix="headline",
        target_group_size=size,  # A full group starts at once.
        min_matchmaking_time=1.0,
        request_timeout=0.5,
        compression=Float16Compression(),
        shutdown_timeout=1,
        start=True,
    )
    stack.callback(averager.shutdown)
    steps = itertools.count(1)

    def average(*_: Any) -> None:
        if next(steps) % period == 0:
            averager.step(timeout=300)

    optimizer.register_step_post_hook(average)
