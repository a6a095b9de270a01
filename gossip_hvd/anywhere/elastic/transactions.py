"""Ends an operation of all nodes alike on all survivors: all of them complete it, or none does.

Each rank counts the *transactions* that it has committed. It reports this number in a ballot, and
commits none until the ballot is decided. The next view begins with the largest number reported. So
a transaction that any survivor has committed is completed by all, and every other one is dropped.
There are two ways to make sure that the others can complete it:

    at once       A rank commits as soon as it has the result itself, and waits for nobody. It keeps
                  a copy until the heartbeats of all ranks say that they have committed too. If a
                  node dies before that, a survivor that is *behind* fetches the copy. This is how
                  all steps commit: sparse sums, and means of gradients or of weights.
    two-phase     A rank commits when all ranks have said that they are complete. This costs a
                  one-way trip and no copy of the result. It is for calls between steps in which
                  all ranks meet anyway, such as a merge.

A rank is at most one result behind, since no round is complete without a message from every node.
The membership's thread serves the copy, since the program may compute, or wait for the very rank
that is behind. If all ranks that have the copy die too, the next view drops the transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.anywhere.elastic.service import Membership
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.progress import Steps
from gossip_hvd.failures.waits import Facts
from gossip_hvd.transport import Wire
from gossip_hvd.transport.exchange import tag_of

PIECE = 1 << 18
"""Bytes of each message of a result; whoever waits for it sees progress with every one."""

Result = Callable[[int], Bytes]
"""Returns the bytes of a transaction's result that another rank needs."""


class Missing(NamedTuple):
    """The result that a rank waits for in its open transaction.

    Attributes:
        sizes_from: given a rank that has committed, whom to ask and for how many bytes.
        take: is given these bytes, by rank.
    """

    sizes_from: Callable[[int], Mapping[int, int]]
    take: Callable[[Mapping[int, Bytes]], None]


class Transactions:
    """One rank's transactions; call all methods with the membership's lock.

    Args:
        membership: this rank's.
        wire: to all ranks of all views.

    Attributes:
        committed: the number of the last transaction that this rank has committed; 0 for none.
    """

    def __init__(self, membership: Membership, wire: Wire) -> None:
        self._membership, self._wire, self.committed = membership, wire, 0
        self._kept: tuple[int, Result] | None = None
        self._listens_in: View | None = None
        self._requests: dict[int, Any] = {}
        self.enter(membership.view)
        membership.after_poll.append(self._serve)

    def enter(self, view: View) -> None:
        """Go on among the ranks of this view; the open transaction is dropped."""
        self._view, self._next = view, view.start.transactions + 1
        self._fetch: Fetch | None = None
        if self._kept and self._kept[0] >= self._next:
            self._kept = None

    @property
    def behind(self) -> bool:
        """Whether a newer view says that this rank must complete a transaction before it enters."""
        took_part = self._view.number >= 0
        return took_part and self._membership.view.start.transactions >= self._next

    # Committing --------------------------------------------------------------------------------

    def wait_for_decision(self) -> Steps:
        """Wait while ranks agree on a view, and for ever if that view drops what this rank does."""
        membership = self._membership
        while membership.agreeing or not (membership.view is self._view or self.behind):
            text = f"rank {self._wire.rank} waits until all ranks agree on the remaining nodes"
            yield Facts(text, membership.awaited_in_ballot(), travels=True)

    def keep(self, result: Result) -> None:
        """Keep the result of the open transaction for other ranks; it replaces the last one."""
        self._kept = self._next, result

    def commit(self) -> None:
        """Commit the open transaction; ``wait_for_decision`` must have just returned."""
        self.committed, self._next = self._next, self._next + 1
        self._membership.report_complete(self.committed)

    def commit_in_two_phases(self) -> Steps:
        """Tell all ranks that the open transaction is complete here, and commit when all are."""
        membership = self._membership
        if membership.view is self._view:
            membership.report_complete(self._next)
        while True:
            membership.poll()  # Its thread would let this wait for milliseconds.
            yield from self.wait_for_decision()
            if self.behind or not (late := membership.not_complete(self._next)):
                self.commit()
                return
            text = f"rank {self._wire.rank} waits until ranks {list(late)} complete an exchange"
            yield Facts(text, late, travels=True)

    # Results for ranks that are behind ---------------------------------------------------------

    def fetch(self, missing: Missing) -> Fetch | None:
        """Poll for the result that a rank that is ``behind`` lacks; return what it waits for."""
        membership, view = self._membership, self._membership.view
        if membership.agreeing or view.start.transactions != self._next:
            return None
        if self._fetch is None or self._fetch.view is not view:
            took_part = (self._view.ranks & view.ranks) - {self._wire.rank}
            if not (holders := took_part.difference(membership.not_complete(self._next))):
                return None  # Their next heartbeats will tell.
            self._fetch = Fetch(self._wire, view, missing.sizes_from(min(holders)))
        if not self._fetch.poll():
            return self._fetch
        results, self._fetch = self._fetch.results, None
        missing.take(results)
        return None

    def _serve(self) -> None:
        """Send the kept result to the ranks that ask for it, and drop it once none can."""
        if self._kept is None:
            return
        membership, view, (number, result) = self._membership, self._membership.view, self._kept
        if self.committed >= number and not membership.not_complete(number):
            self._kept = None
        elif view.start.transactions == number:
            if self._listens_in is not view:
                self._listens_in, tag = view, _request_tag(view)
                self._requests = {
                    rank: self._wire.receive(rank, tag, np.empty(1, np.uint8))
                    for rank in sorted(view.ranks - {self._wire.rank})
                }
            ranks = list(self._requests)
            for rank in [ranks[i] for i in self._wire.test([*self._requests.values()])]:
                del self._requests[rank]
                for piece in _pieces(result(rank)):  # Nothing changes them, so nobody waits.
                    self._wire.send(rank, _result_tag(view), piece)


class Fetch:
    """Asks some ranks for their kept result, and receives it; a wait can be about it.

    Attributes:
        view: in which it asks; it must begin again in the next one.
        results: by rank; complete when ``poll`` has returned True.
    """

    def __init__(self, wire: Wire, view: View, sizes: Mapping[int, int]) -> None:
        self._wire, self.view, self._received = wire, view, 0
        self.results = {rank: np.empty(size, np.uint8) for rank, size in sizes.items()}
        self._pending = [
            (rank, wire.receive(rank, _result_tag(view), piece))
            for rank, result in self.results.items()
            for piece in _pieces(result)
        ]
        for rank in sizes:
            wire.send(rank, _request_tag(view), np.zeros(1, np.uint8))

    def poll(self) -> bool:
        """Return whether all has arrived."""
        done = set(self._wire.test([handle for _, handle in self._pending]))
        self._pending = [one for i, one in enumerate(self._pending) if i not in done]
        self._received += len(done)
        return not self._pending

    def moved(self) -> int:
        """Return the number of messages so far."""
        return self._received

    def facts(self) -> Facts:
        """Say for whom this rank waits."""
        ranks = tuple(dict.fromkeys(rank for rank, _ in self._pending))
        return Facts(
            f"rank {self._wire.rank} waits until ranks {list(ranks)} send it the result of the "
            "round in which a node was lost",
            ranks,
            travels=True,
        )


def _pieces(data: Bytes) -> list[Bytes]:
    return [data[start : start + PIECE] for start in range(0, data.nbytes, PIECE)]


def _request_tag(view: View) -> int:
    return tag_of("request", 0, 0, view.number)


def _result_tag(view: View) -> int:
    return tag_of("answer", 0, 0, view.number)
