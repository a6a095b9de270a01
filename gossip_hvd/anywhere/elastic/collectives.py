"""Lets the ranks agree on a value in a job in which nodes may be lost or join."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

from gossip_hvd.anywhere.elastic.job import Counterparts, LastingJob
from gossip_hvd.errors import ConfigError, OperationError
from gossip_hvd.job.agreement import Gatherer, digest, gather_values
from gossip_hvd.job.collectives import Collectives, T
from gossip_hvd.transport.world import Part, World


class LastingCollectives(Collectives):
    """Operations that survive the loss of a node. ``Collectives`` says what each one means."""

    def __init__(self, world: World, job: LastingJob) -> None:
        self._world = world
        self._job = job

    def require_equal(self, facts: Mapping[str, object]) -> None:
        """Compare the facts now, and on the nodes that join later."""
        super().require_equal(facts)
        self._job.facts.update((name, str(value)) for name, value in facts.items())

    def exchange_objects(self, what: str, collective: Callable[[], list[bytes]]) -> list[bytes]:
        return self._job.connector.startup.exchange(what, collective)

    def warn_if_local(self, what: str) -> None:
        if self._world.rank == 0:
            self._job.connector.startup.warn_if_local(what)

    def gather_for_job(self, what: str, mine: object, key: str = "") -> list[Any]:
        """A vacant data shard keeps its last value, or else gets that of the first rank."""
        connector, is_joining = self._job.connector, self._job.membership.joining
        shard, count = connector.shards[self._job.links.rank], connector.shard_count
        name = f"{what} {digest([key.encode()])}"
        if is_joining and (name not in connector.gathered or shard >= count):
            raise ConfigError(
                f"this machine cannot join: the running job has no place for it in {what} with "
                f"these settings. {key} Start it with the same program and data, in place of a "
                "lost machine, once the others train."
            )
        if not (is_joining or name in connector.inherited):
            found = dict(gather_values(self._world, [shard, mine], what))
            known = connector.gathered.get(name) or [found[min(found)]] * count
            values = [found.get(one, known[one]) for one in range(count)]
            connector.gathered = connector.gathered | {name: values}  # Another thread reads it.
        connector.inherited.discard(name)
        return connector.gathered[name]

    def gather_anew(self) -> None:
        self._job.connector.inherited.clear()

    def gatherer(self, by_name: Gatherer) -> Gatherer:
        """Return the ranks of the fault-tolerant job, which gather without a framework."""
        return self._world

    def count_alike(self, what: str, run_pending: Callable[[], None]) -> None:
        """Ranks notice a loss at different steps, but not after a common operation."""
        run_pending()
        self._world.barrier(what)

    def count_in_graph(self, once: Callable[[], T], in_every_run: Callable[[], T]) -> T:
        """Read the number in every run, since a graph outlives the ranks that it was traced for."""
        return in_every_run()

    def steady(self) -> AbstractContextManager[None]:
        return self._job.operations.steady()

    def with_same_ranks(self, action: Callable[[Gatherer], T]) -> T:
        """Call the action again if nodes have been lost meanwhile."""
        while True:
            with suppress(RanksChangedError):
                return action(SameRanks(self._world, self._job))

    def from_rank_0(self, broadcast: Callable[[], T]) -> T:
        """Call the broadcast again if it has failed because rank 0 is lost."""
        operations = self._job.operations
        while True:
            root = operations.program_view.order[0]
            try:
                return broadcast()
            except OperationError:
                if root in operations.program_view.ranks:
                    raise

    @contextmanager
    def counterparts(self) -> Iterator[Part]:
        yield Counterparts(self._job)


class RanksChangedError(Exception):
    """Nodes were lost since an action began; all ranks raise it at the same operation."""


class SameRanks:
    """Gathers from all ranks, and raises an error once they are no longer the same ranks."""

    def __init__(self, world: World, lasting: LastingJob) -> None:
        self._world, self._operations = world, lasting.operations
        world.barrier("a common start")  # From here on all ranks count the same ones.
        self.rank, self._view = world.rank, self._operations.program_view

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """See ``World.allgather``.

        Raises:
            RanksChangedError: on every rank, if a node has been lost.
        """
        every = self._world.allgather(data, what)
        if self._operations.program_view is not self._view:
            raise RanksChangedError
        return every
