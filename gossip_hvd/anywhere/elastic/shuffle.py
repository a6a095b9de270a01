"""The ring shuffle in a job that continues without lost nodes.

Samples that arrive are kept apart until the next epoch begins. Then all ranks compare: if each of
them has received all its samples, these replace the old ones. Otherwise a rank was lost meanwhile,
and every rank keeps the samples that it had. So each sample is always on one rank only, and what a
loss costs is the samples of the lost rank.

Cost: memory for a second copy of the shard, and one small operation of all ranks in each epoch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.anywhere.elastic.job import LastingJob
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.anywhere.sockets.links import SocketWire
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.shuffle import RingShuffle
from gossip_hvd.transport.world import World


class _RingWire:
    """A wire whose ranks are the places in a ring.

    Args:
        wire: between the ranks of the job.
        view: the ranks of the ring.
        me: this rank.
    """

    def __init__(self, wire: SocketWire, view: View, me: int) -> None:
        self._wire, self._ranks = wire, view.order
        self.rank = self._ranks.index(me)
        self.round_trip, self.fragment = wire.round_trip, wire.fragment

    def backlog(self) -> int:
        return self._wire.backlog()

    def send(self, peer: int, tag: int, data: Bytes) -> Any:
        return self._wire.send(self._ranks[peer], tag, data)

    def receive(self, peer: int, tag: int, data: Bytes) -> Any:
        return self._wire.receive(self._ranks[peer], tag, data)

    def test(self, handles: list[Any]) -> list[int]:
        return self._wire.test(handles)

    def close(self) -> None:
        self._wire.close()


class LastingShuffle(RingShuffle):
    """One rank's shard in the ring.

    Args:
        shard: see ``RingShuffle``.
        batch: see ``RingShuffle``.
        job: this rank's part in the job.
        world: all ranks.
        seed: see ``RingShuffle``.
    """

    def __init__(
        self,
        shard: Sequence[NDArray[np.uint8]],
        batch: int,
        job: LastingJob,
        world: World,
        seed: int = 0,
    ) -> None:
        self._job, self._world = job, world
        self._view = job.membership.view
        self._ring = _RingWire(job.new_shuffle_wire(), self._view, job.links.rank)
        super().__init__(shard, batch, self._ring, 1, seed)
        self._arrived = [part.copy() for part in self._shard]

    def begin(self) -> None:
        """See ``RingShuffle.begin``. Ranks that are lost, or have joined, change the ring."""
        self.finish()
        view, complete = self._agree()
        with self._lock:
            if complete and self.size > 1:
                for part, arrived in zip(self._shard, self._arrived, strict=True):
                    part[...] = arrived
            self._ring.close()
            self._in_flight.clear()
            self._view = view
            self._wire = self._ring = _RingWire(
                self._job.new_shuffle_wire(), view, self._job.links.rank
            )
            self.size = len(view.ranks)
        self._start_epoch()

    def poll(self) -> int:
        """See ``RingShuffle.poll``. After a loss nothing is awaited: these samples do not count."""
        left = super().poll()
        return left if self._job.membership.view is self._view else 0

    def _agree(self) -> tuple[View, bool]:
        """Compare all ranks; returns the next ring, and whether all have received all samples.

        Raises:
            ConfigError: on a node that has joined with another number of samples than the others.
        """
        while True:
            view, job = self._job.membership.view, self._job
            mine = {"samples": self.samples, "batch_size": self.batch, "seed": self.seed}
            state = [view.number, not self._in_flight, self.epoch, job.shuffles]
            every = gather_values(self._world, [mine, *state], "sample shuffle")
            facts, views, complete, epochs, shuffles = zip(*every, strict=True)
            if mine != facts[0]:
                raise ConfigError(
                    f"RingShuffledDataset: this node has {mine}, and the others have {facts[0]}. "
                    "Give every rank equally many samples."
                )
            # Unless all are in the same view, a rank is being lost or joins.
            if all(one == facts[0] for one in facts) and len({*views}) == 1:
                self.epoch, job.shuffles = max(epochs), max(shuffles)
                return view, all(complete)

    def _place(self, part: int, rows: NDArray[np.int64], samples: NDArray[np.uint8]) -> None:
        self._arrived[part][rows] = samples
