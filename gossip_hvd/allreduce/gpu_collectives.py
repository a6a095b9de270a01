"""The all-reduce between nodes of one GPU each, with messages that NCCL carries from GPU to GPU.

Each bucket is queued on the side stream as soon as the program has queued its gradients:

    encode ─► all-to-all ─► average ─► all-gather          and after the vote:  decode

The host only launches. NCCL matches collectives by their order, so all ranks send the buckets in
one agreed order, from the program's own thread. The parts and the kernels are those of ``gpu.py``,
so the means have the same bits as over this library's wire.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

import torch

from gossip_hvd.allreduce.buckets import Cycle
from gossip_hvd.allreduce.gpu import BucketKernels, GpuStages
from gossip_hvd.allreduce.round import MeanRound
from gossip_hvd.allreduce.stages import EarlyGradients
from gossip_hvd.buffer.device import Event
from gossip_hvd.failures.waits import Facts
from gossip_hvd.transport.exchange import Message


class Work(Protocol):
    """A collective that has been queued."""

    def wait(self) -> object:
        """Let the current stream wait for it."""


class Collectives(Protocol):
    """The host library's operations on all ranks; each runs behind the current stream's work."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor, sizes: list[int]) -> Work:
        """Exchange so many values with each rank."""

    def all_gather(self, whole: torch.Tensor, own: torch.Tensor) -> Work:
        """Fill each rank's equal share of ``whole``; ``own`` is this rank's share."""


class _Bucket:
    """In queued work: allocate the messages with a cycle's means, and make its launchers."""

    def __init__(self, cycle: Cycle, stages: GpuStages) -> None:
        buckets, block = stages.buckets, cycle.block_bytes
        node, blocks = buckets.node, cycle.blocks
        self.sizes = [0 if j == node else block for j in range(len(blocks))]
        self.means = stages.gpu.allocate(len(blocks) * block)
        self.own_means = self.means[node * block :][:block]
        others = [blocks[j] for j in buckets.others]
        self.kernels = BucketKernels(
            stages,
            sent={i: j * block + at for j, one in enumerate(others) for i, at in one.items()},
            received=blocks[node],
            stride=block,
            means={i: j * block + at for j, one in enumerate(blocks) for i, at in one.items()},
        )
        self.gathered: Work | None = None


class CollectiveStages:
    """Keeps the memory of the messages, beside the running RMS and the sums of ``stages``.

    Raises:
        torch.cuda.OutOfMemoryError: if the GPU has no room for the messages.
    """

    def __init__(self, stages: GpuStages, collectives: Collectives) -> None:
        self.stages, self._collectives = stages, collectives
        stages.gpu.aside(self._allocate).wait()

    def _allocate(self) -> None:
        self._all = [_Bucket(cycle, self.stages) for cycle in self.stages.buckets.cycles]
        largest = max(sum(one.sizes) for one in self._all)
        self._sent, self._received = (self.stages.gpu.allocate(largest) for _ in range(2))

    def send(self, bucket: int, early: EarlyGradients | None, *, is_discarded: bool) -> None:
        """Queue all but the decoding. A discarded round has no gradients, and sends any bytes."""
        one, gpu, collectives = self._all[bucket], self.stages.gpu, self._collectives
        kernels, sizes = one.kernels, one.sizes
        sent, received = self._sent[: sum(sizes)], self._received[: sum(sizes)]
        if not is_discarded:
            kernels.take_gradients(early)
        gpu.follow()

        def work() -> None:
            if not is_discarded:
                kernels.encode(sent)
            collectives.all_to_all(received, sent, sizes).wait()
            if not is_discarded:
                kernels.average(received, one.means)
            one.gathered = collectives.all_gather(one.means, one.own_means)

        gpu.aside(work)

    def finish(self, order: Sequence[int], *, is_discarded: bool) -> Event:
        """Queue the decoding of all buckets, each behind its all-gather."""
        buckets, gpu = [self._all[bucket] for bucket in order], self.stages.gpu
        targets = [[] if is_discarded else one.kernels.gradients_to_write() for one in buckets]

        def work() -> None:
            for one, gradients in zip(buckets, targets, strict=True):
                gathered, one.gathered = one.gathered, None
                assert gathered is not None
                gathered.wait()
                if gradients:
                    one.kernels.decode(gradients, one.means)

        decoded = gpu.aside(work)
        gpu.join()
        return decoded

    def start(self, order: Sequence[int], count: Callable[[int], None]) -> CollectiveRound:
        """Return a new round; ``stages`` has begun it."""
        return CollectiveRound(self, order, count)


class CollectiveRound(MeanRound):
    """One round by collectives; see ``MeanRound`` for its members.

    Args:
        stages: of the model.
        order: in which all ranks send the buckets.
        count: is told the bytes that a bucket has sent, and as many received.
    """

    is_in_stream, is_idle, needs_polls, saved_bytes, done = True, True, False, 0, False

    def __init__(
        self, stages: CollectiveStages, order: Sequence[int], count: Callable[[int], None]
    ) -> None:
        super().__init__(buckets := stages.stages.buckets)
        self._stages, self._cycles, self._count = stages, buckets.cycles, count
        self._unsent, self._finish = deque(order), partial(stages.finish, order)
        self._decoded: Event | None = None

    def request_ahead(self, *, in_backward: bool) -> None:
        """Do nothing: collectives need no requests."""

    def admit(self, indices: Sequence[int], early: EarlyGradients | None = None) -> None:
        """Send the buckets that these parts complete, as far as it is their turn."""
        for index in indices:
            del self.unadmitted[index]
        while self._unsent:
            cycle = self._cycles[self._unsent[0]]
            if not self.unadmitted.keys().isdisjoint(cycle.parts):
                return
            self._stages.send(self._unsent.popleft(), early, is_discarded=self.is_discarded)
            self._count(cycle.sent_bytes)

    def has_sums(self, *, of_means: bool) -> bool:
        """Return True: the sums are queued behind all that is admitted."""
        return True

    def start_writing(self) -> None:
        """Decode the means into the gradients; all parts are admitted."""
        self.is_writing, self._decoded = True, self._finish(is_discarded=self.is_discarded)

    def poll(self) -> None:
        """Find out whether the GPU is done."""
        self.done = self._decoded is not None and self._decoded.done()

    def outstanding(self) -> list[list[tuple[str, Message]]]:
        """Return none: NCCL does not tell which rank is late."""
        return []

    def facts(self, where: str, number: int) -> Facts:
        """Name all other ranks."""
        what = f"{where}: waits for its GPU, and for NCCL's messages between all ranks"
        return Facts(what, tuple(self._buckets.others), number)
