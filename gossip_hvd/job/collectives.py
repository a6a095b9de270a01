"""How do the ranks of a job agree on a value, although a node may be lost meanwhile?

``Collectives`` is the interface, and gives the answers for a job whose nodes are fixed.
``anywhere/elastic/collectives.py`` answers for a job in which nodes may be lost or join.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, TypeVar

from gossip_hvd.job.agreement import Gatherer, gather_values, require_agreement
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.world import Part, World

T = TypeVar("T")


class Collectives:
    """Runs operations over all ranks. All ranks must call them in the same order."""

    def __init__(self, world: World, cluster: Cluster) -> None:
        self._world = world
        self._cluster = cluster

    def require_equal(self, facts: Mapping[str, object]) -> None:
        """Raise ConfigError unless these facts of ``init`` are equal on all ranks."""
        require_agreement(self._world, "init", facts)

    def exchange_objects(self, what: str, collective: Callable[[], list[bytes]]) -> list[bytes]:
        """Return the result of a collective of the script; see ``elastic/returning.py``."""
        return collective()

    def warn_if_local(self, what: str) -> None:
        """On a machine that has not joined yet, say that this collective stays on the machine."""

    def gather_for_job(self, what: str, mine: object, key: str = "") -> list[Any]:
        """Return a plain value of every rank, in the order of their data shards.

        A machine that returns to a running job waits for nobody in its first call: it gets what
        the job has gathered last for the same ``what`` and ``key``.
        """
        return gather_values(self._world, mine, what)

    def gather_anew(self) -> None:
        """From now on ``gather_for_job`` waits for all ranks, also on a machine that returned."""

    def gatherer(self, by_name: Gatherer) -> Gatherer:
        """Return what gathers for the program, given a framework's operations that do so."""
        return by_name

    def count_alike(self, what: str, run_pending: Callable[[], None]) -> None:
        """Make all ranks agree on which ranks take part; ``run_pending`` runs the due rounds."""

    def count_in_graph(self, once: Callable[[], T], in_every_run: Callable[[], T]) -> T:
        """Put a number such as the job's size into a graph: as a constant if it cannot change."""
        return once()

    def steady(self) -> AbstractContextManager[None]:
        """Return a context in which ranks keep their numbers, even if one is lost."""
        return nullcontext()

    def with_same_ranks(self, action: Callable[[Gatherer], T]) -> T:
        """Call an action that gathers from all ranks, and that may begin again at any time."""
        return action(self._world)

    def from_rank_0(self, broadcast: Callable[[], T]) -> T:
        """Call a broadcast from rank 0; if that rank is lost, its successor's values will do."""
        return broadcast()

    @contextmanager
    def counterparts(self) -> Iterator[Part]:
        """Yield the ranks that have this one's position in their machines, in order."""
        flat, rank = self._cluster.flat, self._world.rank
        index = flat.node_rank(rank)
        comm: Any = self._world.comm.Split(index, flat.node_of(rank))
        part = self._world.part(comm, [ranks[index] for ranks in flat.nodes])
        part.divide(self._cluster)
        yield part
        if part.uplinks:
            part.barrier("the end of a transfer of shards")  # No site may leave while one receives.
            part.uplinks.free()
        comm.Free()
