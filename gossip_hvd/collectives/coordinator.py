"""The coordinator: receives the requests of every rank, and orders them for all ranks.

A pure state machine on rank 0. An operation is ready once every rank of its process set has asked
for it, or has joined. All ranks learn of ready operations in the same order, so ranks that ask in
different orders never wait for each other. A rank that shuts down says so after its last request:
the operations that it has asked for are still carried out, and those that lack it fail at once.

Cost: one message to rank 0 and one back, for all operations that are waiting; the smallest
operations carry their values in these messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from gossip_hvd.collectives.inline import answered
from gossip_hvd.collectives.joining import ClearCache, JoinedRanks, Notice, Report, StepReport
from gossip_hvd.collectives.request import Request, Response, agreed
from gossip_hvd.failures.deadlock import OWN_DECISION

SHUT_DOWN = (
    "gossip_hvd has been shut down. This was caused by an exception on one of the ranks or an "
    "attempt to use an operation after one of the ranks finished execution."
)

Key = tuple[int, str]
"""A process set's number and an operation's name."""


@dataclass
class _Waiting:
    """An operation that some ranks have asked for, and others not yet."""

    since: float
    requests: dict[int, Request] = field(default_factory=dict)
    warned: bool = False


class Coordinator:
    """Collects requests and orders operations.

    Args:
        size: number of ranks of the world.
        limit: seconds after which an operation that lacks ranks fails.
        warn: seconds after which it is named in a warning.
        known: returns what is known about ranks, as sentences.

    Attributes:
        sets: world ranks of every process set, by number; 0 is the world.
        outgoing: by rank, what has not been sent to it yet.
        warnings: sentences about operations that wait for long, to be logged.
    """

    def __init__(
        self,
        size: int,
        limit: float,
        warn: float = 60.0,
        known: Callable[[Sequence[int]], str] = lambda ranks: "",
    ) -> None:
        self.sets: dict[int, tuple[int, ...]] = {0: tuple(range(size))}
        self.outgoing: dict[int, list[Response | Notice]] = {rank: [] for rank in range(size)}
        self.warnings: list[str] = []
        self._limit, self._warn, self._known = limit, warn, known
        self._waiting: dict[Key, _Waiting] = {}
        self._joining = JoinedRanks()
        self._gone: set[int] = set()
        self._failed: dict[tuple[int, Key], str] = {}
        self._next_set = 1
        self._order = 0

    @property
    def idle(self) -> bool:
        """Whether no operation waits for ranks."""
        return not self._waiting

    def announce(self, rank: int, requests: Sequence[Request | Report], now: float) -> None:
        """Add the requests and reports of ``rank``.

        Args:
            rank: world rank.
            requests: in the order in which it made them.
            now: seconds on any clock.
        """
        for request in requests:
            if isinstance(request, StepReport):
                self._joining.add(rank, request)
                self._lead()
            elif isinstance(request, ClearCache):
                # Once a rank has joined, no gather that needs it can have entered the cache.
                for other in () if self._joining.order or self._gone else self.sets[0]:
                    self.outgoing[other].append(request)
            elif request.kind == "join":
                self._join(rank)
            elif request.kind == "shutdown":
                self._leave(rank, request)
            else:
                self._ask(rank, request, now)

    def awaited(self, since: float) -> tuple[int, ...]:
        """The missing ranks of all operations that have waited since before ``since``."""
        late = [key for key, waiting in self._waiting.items() if waiting.since < since]
        return tuple(sorted({rank for key in late for rank in self._missing(key)}))

    def look(self, now: float) -> None:
        """Warn about operations that have waited for long, and fail those past the limit."""
        for key, waiting in list(self._waiting.items()):
            waited = now - waiting.since
            if waited > self._limit:
                self._fail(key, self._stall(key, waiting, waited))
            elif waited > self._warn and not waiting.warned:
                waiting.warned = True
                self.warnings.append(self._stall(key, waiting, waited))

    def _ask(self, rank: int, request: Request, now: float) -> None:
        key = (request.members, request.name)
        if self._failed and (error := self._failed.pop((rank, key), None)):
            self.outgoing[rank].append(Response(request.bare, error))
            return
        waiting = self._waiting.get(key)
        if waiting is None:
            waiting = self._waiting[key] = _Waiting(now)
        waiting.requests[rank] = request
        self._order_if_complete(key)

    def _order_if_complete(self, key: Key) -> None:
        """Order an operation if no rank is missing any more."""
        ranks = self.sets.get(key[0])
        waiting = self._waiting[key]
        if ranks is None:
            self._fail(key, f"process set {key[0]} does not exist or has been removed.")
            return
        if not self._gone and len(waiting.requests) + len(self._joining.order) < len(ranks):
            return  # The count is cheaper than finding out which ranks are missing.
        missing = self._missing(key)
        if self._gone.intersection(missing):
            what = f"{next(iter(waiting.requests.values())).kind} {key[1]!r}"
            self._fail(key, self._left(what, missing))
        elif not missing:
            del self._waiting[key]
            response = self._changed(agreed(waiting.requests, ranks))
            self._tell(ranks, answered(response, waiting.requests, len(ranks)))

    def _missing(self, key: Key) -> list[int]:
        """The ranks that an operation waits for."""
        asked, joined = self._waiting[key].requests, self._joining.order
        return [r for r in self.sets.get(key[0], ()) if r not in asked and r not in joined]

    def _left(self, what: str, missing: Sequence[int]) -> str:
        ranks = sorted(self._gone.intersection(missing))
        return (
            f"{what} lacks ranks {ranks}, which have left: their program ended, or called sys.exit "
            f"or shutdown. {SHUT_DOWN} {OWN_DECISION}"
        )

    def _changed(self, response: Response) -> Response:
        """Change the process sets, if that was asked for."""
        request = response.request
        if response.error:
            return response
        if request.kind == "add_process_set":
            if request.ranks in self.sets.values():
                error = f"Attempted to add a duplicate process set: {list(request.ranks)}"
                return response._replace(error=error)
            number, self._next_set = self._next_set, self._next_set + 1
            self.sets[number] = request.ranks
            return response._replace(request=request._replace(process_set=number))
        if request.kind == "remove_process_set":
            if request.process_set == 0:
                return response._replace(error="The process set of all ranks cannot be removed.")
            if self.sets.pop(request.process_set, None) is None:
                return response._replace(error=f"There is no process set {request.process_set}.")
        return response

    def _join(self, rank: int) -> None:
        if self._gone:
            self._fail_join((rank,))
            return
        if rank not in self._joining.order:
            notice = self._joining.join(rank)
            for other in self._busy():
                self.outgoing[other].append(notice)
        for key in self._names():
            self._order_if_complete(key)
        self._lead()

    def _busy(self) -> set[int]:
        return set(self.sets[0]).difference(self._joining.order)

    def _lead(self) -> None:
        """Tell ranks that have joined which steps to follow, and all ranks when all have joined."""
        for rank, notice in self._joining.following(busy := self._busy()):
            self.outgoing[rank].append(notice)
        if not busy:
            order = tuple(self._joining.order)
            error = self._joining.finish()
            self._tell(self.sets[0], Response(Request("join", "join"), error, joined=order))

    def _fail_join(self, joined: Sequence[int]) -> None:
        """Fail the ``join`` of these ranks: some ranks have left and cannot join any more."""
        for rank in joined:
            error = self._left("join", self.sets[0])
            self.outgoing[rank].append(Response(Request("join", "join"), error))

    def _leave(self, rank: int, request: Request) -> None:
        """Fail all operations that wait for a rank which shuts down."""
        self._gone.add(rank)
        self._fail_join(self._joining.order)
        self._joining.finish()
        for key in self._names():
            self._order_if_complete(key)
        if len(self._gone) == len(self.sets[0]):
            self._tell(self.sets[0], Response(request))

    def _names(self) -> Iterator[Key]:
        return iter(list(self._waiting))

    def _tell(self, ranks: tuple[int, ...], response: Response) -> None:
        self._order += 1
        response = response._replace(order=self._order)
        for rank in ranks:
            self.outgoing[rank].append(response)

    def _fail(self, key: Key, error: str) -> None:
        waiting = self._waiting.pop(key)
        first = next(iter(waiting.requests.values()))
        for rank in waiting.requests:
            self.outgoing[rank].append(Response(first.bare, error))
        # A later rank fails at once instead of waiting for ranks that have given up.
        for rank in self.sets.get(key[0], ()):
            if rank not in waiting.requests:
                self._failed[rank, key] = error

    def _stall(self, key: Key, waiting: _Waiting, waited: float) -> str:
        first, missing = next(iter(waiting.requests.values())), self._missing(key)
        return (
            f"{first.kind} {key[1]!r} has waited {waited:.0f} s for ranks {missing}; ranks "
            f"{sorted(waiting.requests)} are ready. Do all ranks call it, under the same name? "
            f"The limit is GOSSIP_HVD_STALL_TIMEOUT seconds. {self._known(missing)}"
        ).rstrip()
