"""All ranks of the job: which of them share a host, and small collectives that never hang.

The collectives here are for agreements and small results. Any rank may be late or may have left, so
each wait is watched and can end with an error. The collectives of ``collectives.group`` carry the
tensors of users; they begin only when all ranks are known to take part, and simply block.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import OperationError
from gossip_hvd.failures.children import refuse_in_child
from gossip_hvd.failures.waits import THE_JOB, Calls, Facts, Wait, waiting
from gossip_hvd.failures.watch import Watch
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import EAGER, FAR, PAUSE
from gossip_hvd.transport.backlog import tcp_sockets
from gossip_hvd.transport.mpi import MpiWire, Post, paths
from gossip_hvd.transport.packet_loss import MpiLossMonitor
from gossip_hvd.transport.uplinks import Uplinks

if TYPE_CHECKING:
    from mpi4py import MPI

PIECE = 1 << 23
"""Elements that one collective takes at once; the stall timeout counts from the last one."""

FEW = 1024
"""Bytes of a broadcast that may cross an uplink several times."""

SHUTDOWN = "shutdown"
"""Names the collectives at the end of the job."""

MOST = (1 << 31) - 1
"""Bytes of all ranks together that one collective takes: MPI counts in 31 bits."""


SPLIT = 4
"""Fragments are smaller by the number of a site's ranks, up to this factor. Each rank has fewer
bytes for its connections, and those that pause begin with a slow start."""


class Part:
    """Some ranks of the job, and watched collectives among them.

    Args:
        mpi: the MPI module.
        comm: a communicator of these ranks; no other thread uses it meanwhile.
        ranks: their ranks in the world, in the communicator's order.
        me: this rank's in the world.
        calls: counts the collectives; None if nobody needs to know how many there were.

    Attributes:
        comm: as given.
        rank: this rank's in the communicator.
        size: how many ranks these are.
        calls: as given.
        uplinks: if these ranks are in several sites, what carries large arrays between them.
    """

    uplinks: Uplinks | None = None

    def __init__(
        self,
        mpi: Any,
        comm: MPI.Intracomm,
        ranks: Sequence[int],
        me: int,
        calls: Calls | None = None,
    ) -> None:
        self.comm, self.rank, self.size = comm, ranks.index(me), len(ranks)
        self.calls = calls or Calls("")
        self._mpi, self._ranks, self._me = mpi, ranks, me

    def among(self, positions: Sequence[int]) -> Part:
        """Some of these ranks in a new communicator; collective over those."""
        comm = self.comm.Create_group(self.comm.Get_group().Incl(list(positions)))
        return Part(self._mpi, comm, [self._ranks[i] for i in positions], self._me)

    def divide(self, cluster: Cluster) -> None:
        """Take note of the job's sites, if it has several; collective."""
        if cluster.machines and len(cluster.nodes) > 1:
            self.uplinks = Uplinks(self, [cluster.node_of(rank) for rank in self._ranks])

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """Every rank's ``data``, by rank.

        Raises:
            OperationError: on every rank, for more than MPI counts.
        """
        refuse_in_child()
        mine = np.frombuffer(data, np.uint8)
        sizes = np.empty(self.size, np.int64)
        self.complete(self.comm.Iallgather(np.array([mine.size], np.int64), sizes), what)
        if sizes.sum() > MOST:
            raise OperationError(
                f"{what}: the ranks have {int(sizes.sum())} bytes to tell each other, and MPI "
                f"counts to {MOST}: rank {self._ranks[int(sizes.argmax())]} has most, "
                f"{int(sizes.max())}."
            )
        total = np.empty(int(sizes.sum()), np.uint8)
        starts = np.concatenate(([0], np.cumsum(sizes)[:-1]))
        everything = [total, sizes.tolist(), starts.tolist(), self._mpi.BYTE]
        self.complete(self.comm.Iallgatherv(mine, everything), what)
        return [total[a : a + n].tobytes() for a, n in zip(starts, sizes, strict=True)]

    def broadcast(self, data: Bytes, root: int, what: str) -> None:
        """Overwrite ``data``, of equal size on every rank, with the root's."""
        refuse_in_child()
        if self.uplinks and data.size > FEW:
            self.uplinks.broadcast(data, root, what)
            return
        for start in range(0, data.size, PIECE):
            part = [data[start : start + PIECE], self._mpi.BYTE]
            self.complete(self.comm.Ibcast(part, root), what)

    def reduce(self, values: NDArray[Any], op: str, what: str) -> None:
        """Overwrite an array, of equal shape on every rank, with its reduction over the ranks.

        Args:
            values: contiguous, of a dtype that MPI knows.
            op: ``"SUM"``, ``"MIN"``, ``"MAX"`` or ``"PROD"``.
            what: named in the error of a stall.
        """
        refuse_in_child()
        operation = getattr(self._mpi, op)
        flat = values.reshape(-1)
        for start in range(0, flat.size, PIECE):
            part = flat[start : start + PIECE]
            self.complete(self.comm.Iallreduce(self._mpi.IN_PLACE, part, operation), what)

    def sum(self, values: Sequence[float], what: str) -> NDArray[np.float64]:
        """The sum over the ranks of a few numbers, added in the order of ranks everywhere."""
        refuse_in_child()
        mine = np.asarray(values, np.float64)
        every = np.empty((self.size, mine.size), np.float64)
        self.complete(self.comm.Iallgather(mine, every), what)
        total: NDArray[np.float64] = every.sum(axis=0)
        return total

    def barrier(self, what: str) -> None:
        """Return when every rank has called it."""
        refuse_in_child()
        self.complete(self.comm.Ibarrier(), what)

    def complete(self, request: MPI.Request, what: str) -> None:
        """Return when a collective of these ranks is complete."""
        self.calls.begun += 1
        _wait(request, lambda: self._facts(what))

    def _facts(self, what: str) -> Facts:
        others = tuple(rank for rank in self._ranks if rank != self._me)
        whom = f"all {self.size} ranks" if len(others) > 8 else f"ranks {list(others)}"
        text = f"rank {self._me} waits for {whom} at: {what}"
        if what == SHUTDOWN:
            # Ranks that wait here count as having left, so no rank may be named as a peer.
            return Facts(text)
        return Facts(text, others, key=self.calls.key, sequence=self.calls.begun)


class World(Part):
    """All ranks of the job.

    Args:
        mpi: the MPI module, from ``start``.
        comm: the ranks that take part; duplicated, so that its messages do not mix with ours.

    Attributes:
        hosts: the host of every rank, as a text.
        local_rank: this rank's among those of its host.
        local_size: number of ranks of this host.
        cross_rank: this rank's among those of equal ``local_rank``.
        cross_size: number of those.
        round_trip: seconds between the hosts that are farthest apart; 0 on one host.
    """

    def __init__(self, mpi: Any, comm: MPI.Intracomm) -> None:
        self._wires: list[MPI.Intracomm] = []
        self._numbered: dict[int, MPI.Intracomm] = {}
        self._fragment = EAGER
        rank, size = comm.Get_rank(), comm.Get_size()
        others = tuple(other for other in range(size) if other != rank)
        with waiting(Facts(f"rank {rank} waits for all {size} ranks at: init", others)) as wait:
            not_of_mpi = tcp_sockets()
            paths.open_connections(mpi, comm, wait)
            self._sockets = tcp_sockets() - not_of_mpi
            super().__init__(mpi, comm.Dup(), range(size), rank, Calls(THE_JOB))
            self._find_hosts(wait)

    def _find_hosts(self, wait: Wait) -> None:
        """Find out which ranks share a host, and how far apart the hosts are."""
        local = self.comm.Split_type(self._mpi.COMM_TYPE_SHARED, self.rank)
        self.local_rank, self.local_size = local.Get_rank(), local.Get_size()
        # Arrays: mpi4py would send and receive plain Python values as pickles.
        leader, leaders = np.array([self.rank]), np.empty(self.size, np.int64)
        local.Bcast(leader, 0)
        self.comm.Allgather(leader, leaders)
        self.hosts = [str(host) for host in leaders]
        cross = self.comm.Split(self.local_rank, self.rank)
        self.cross_rank, self.cross_size = cross.Get_rank(), cross.Get_size()
        seconds = np.zeros(1)
        if not self.local_rank:
            seconds[0] = paths.round_trip(self._mpi, cross, self._sockets, wait)
        self.comm.Allreduce(self._mpi.IN_PLACE, seconds, self._mpi.MAX)
        self.round_trip = float(seconds[0])
        local.Free()
        cross.Free()

    def divide(self, cluster: Cluster) -> None:
        """See ``Part``; from now on only the sockets to other sites pace what a rank sends."""
        super().divide(cluster)
        if self.uplinks:
            self._sockets -= paths.near_sockets(self._sockets, FAR / 2)
            self._fragment = EAGER // min(max(cluster.node_sizes), SPLIT)

    def monitor_packet_loss(self, watch: Watch) -> None:
        """Let the watch switch MPI's connections to BBR if they lose packets."""
        if self.round_trip >= FAR:
            self._loss_monitor = MpiLossMonitor(set(self._sockets), warns=not self.local_rank)
            watch.add_listener(self._loss_monitor)  # It holds only a weak reference.

    def round_trips(self, targets: Sequence[int], sources: Sequence[int]) -> list[float]:
        """See ``paths.round_trips``."""
        peers = tuple({*targets, *sources})
        with waiting(Facts(f"rank {self.rank} measures round trips at: init", peers)) as wait:
            return paths.round_trips(self._mpi, self.comm, targets, sources, wait)

    def bandwidth(self, target: int, source: int) -> float:
        """See ``paths.bandwidth``."""
        text = f"rank {self.rank} measures bandwidth at: init"
        with waiting(Facts(text, tuple({target, source}))) as wait:
            return paths.bandwidth(self._mpi, self.comm, target, source, wait)

    def wire(self, number: int | None = None) -> MpiWire:
        """A wire with a communicator of its own; collective.

        Args:
            number: of a communicator that is used again once its last wire is gone; None for a
                communicator that no other wire gets.
        """
        refuse_in_child()
        if number is not None and number in self._numbered:
            return MpiWire(self._numbered[number], self.round_trip, self._sockets, self._fragment)
        self._wires.append(self.comm.Dup())
        if number is not None:
            self._numbered[number] = self._wires[-1]
        return MpiWire(self._wires[-1], self.round_trip, self._sockets, self._fragment)

    def post(self) -> Post:
        """Messages of any length, on a communicator of their own; collective."""
        refuse_in_child()
        return Post(self._mpi, self.comm.Dup())

    def whole(self) -> tuple[Any, MPI.Intracomm, list[str]]:
        """MPI, a new communicator of all ranks, and the site or host of each; collective."""
        places = [f"{site}" for site in self.uplinks.site_of] if self.uplinks else self.hosts
        return self._mpi, self.comm.Dup(), places

    def split(self, color: int) -> MPI.Comm:
        """The communicator of the ranks that give the same color; collective."""
        refuse_in_child()
        return self.comm.Split(color, self.rank)

    def part(self, comm: MPI.Intracomm, ranks: Sequence[int]) -> Part:
        """Some ranks, with a communicator of theirs."""
        return Part(self._mpi, comm, ranks, self.rank)

    def free(self) -> None:
        """Free all communicators; collective."""
        if not self._mpi.Is_finalized():
            if self.uplinks:
                self.uplinks.free()
            for comm in (*self._wires, self.comm):
                comm.Free()


def _wait(request: MPI.Request, facts: Callable[[], Facts]) -> None:
    """Return when a collective is complete; ``facts`` is called only if that takes a while."""
    if request.Test():
        return
    with waiting(facts()) as wait:
        while not request.Test():
            wait.check()
            # A collective that all ranks have reached is complete in microseconds.
            time.sleep(0 if time.monotonic() - wait.since < PAUSE else PAUSE / 4)
