"""DiLoCo by torchft, with one replica group on each host."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import torch
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

TIMEOUT = timedelta(minutes=5)

PORT = 29510
"""Of the lighthouse, torchft's coordinator, on the first host."""

OUTER_RATE = 0.7
"""That of the paper, and the default of gossip_hvd's ``diloco``."""


def diloco(
    stack: ExitStack,
    rank: int,
    size: int,
    fragments: list[Any],
    inner: Any,
    period: int,
    outer_momentum: float,
    outer_rate: float = OUTER_RATE,
    delay: int = 0,
    local_part: float = 0.0,
) -> None:
    """Let ``inner`` take outer steps until the stack is closed, which all hosts must do at once.

    The fragments are modules, and each is exchanged once in a period. That overlaps with ``delay``
    steps, after which the fragment keeps ``local_part`` of its own weights.
    """
    host, bind = socket.gethostname(), f"[::]:{PORT}"
    lighthouse = None if rank else LighthouseServer(bind, size, heartbeat_timeout_ms=300_000)
    if lighthouse:
        stack.callback(lighthouse.shutdown)
    store = torch.distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(TIMEOUT),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=size,
        use_async_quorum=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{PORT}",
        replica_id=f"{rank}",
        init_sync=False,
    )
    stack.callback(lambda keeps=store: manager.shutdown())
    nesterov = outer_momentum > 0
    outer = [
        torch.optim.SGD(one.parameters(), outer_rate, outer_momentum, nesterov=nesterov)
        for one in fragments
    ]
    options: dict[str, Any] = {"pin_memory": False, "use_bucketization": True}
    options |= {"fragment_sync_delay": delay, "fragment_update_alpha": local_part}
    stack.enter_context(DiLoCo(manager, fragments, inner, outer, period, **options))
