"""The host library's own all-reduce over all ranks, as a candidate of ``method="auto"``.

The *host library* is Horovod, or ``torch.distributed`` under ``attach`` and the trainers. With this
method the adapter lets the reduction of a node span all ranks, so the round has nothing to send.
Where it cannot, the exact all-reduce takes the round's place (``adapter/host_reduction.py``).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gossip_hvd.methods.allreduce import AllReduce
from gossip_hvd.methods.contract import State
from gossip_hvd.methods.plan import Round


@dataclass(frozen=True)
class HostAllReduce(AllReduce):
    """The mean of all ranks' gradients by the host library, with the script's own arguments.

    Users cannot name it. To programs and in checkpoints it is ``"allreduce"`` without options.

    Attributes:
        fp16: whether the gradients travel in fp16, although the script does not ask for that.
    """

    fp16: bool = False

    def options(self) -> dict[str, Any]:
        return {}

    def plan(self, state: State, number: int, me: int) -> Round:
        return Round(number)
