"""World-wide operations that are not complete yet: what ranks have sent, and who waits for it."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass, field

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.handle import Handle
from gossip_hvd.collectives.request import Request

Key = tuple[int, str]
"""The members of an operation, and its name."""

JOIN: Key = (0, "join")
"""The operation that is complete when all ranks are out of data."""


@dataclass(frozen=True)
class Contribution:
    """The request and the values of one rank for an operation.

    Attributes:
        serial: the number of this request among those of this rank.
        request: without values.
        values: the bytes of its tensors, one after the other.
    """

    serial: int
    request: Request
    values: bytes

    @property
    def last_step(self) -> int:
        """For ``JOIN``: the number of the rank's last step."""
        return int(np.frombuffer(self.values, np.int64)[0])

    @property
    def commits(self) -> int:
        """For ``JOIN``: how often the rank's program has committed."""
        return int(np.frombuffer(self.values, np.int64)[1])


@dataclass(eq=False)
class Submitted:
    """An operation that this rank has submitted, and whose result is not there yet.

    Attributes:
        serial: of this rank's request.
        handle: for the caller.
        outputs: arrays for results that have the inputs' shapes.
        since: when this rank submitted the operation.
        ready: by number of the view, the ranks that have received the values of all ranks.
        delivered_in: the number of the view in which another rank has delivered the operation.
    """

    serial: int
    handle: Handle
    outputs: list[Array]
    since: float
    ready: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    delivered_in: int | None = None


class Contributions:
    """The contributions that one rank has received, and its own.

    A rank may be ahead of others, and use the name of an operation again. So there may be several
    contributions of a rank to one name.
    """

    def __init__(self) -> None:
        self._sent: defaultdict[Key, defaultdict[int, deque[Contribution]]] = defaultdict(
            lambda: defaultdict(deque)
        )

    @property
    def joined(self) -> Mapping[int, Contribution]:
        """For each rank that is out of data, its contribution to ``JOIN``."""
        return {rank: those[0] for rank, those in self._sent[JOIN].items() if those}

    def add(self, sender: int, key: Key, contribution: Contribution) -> bool:
        """Add a contribution; returns whether it is the only one of this rank to this operation."""
        those = self._sent[key][sender]
        those.append(contribution)
        return len(those) == 1

    def members(self, key: Key, ranks: Collection[int]) -> frozenset[int]:
        """Those of these ranks that take part, or none as long as one is missing.

        Ranks that are out of data take part only in operations that they have submitted before.
        """
        members = frozenset(rank for rank in ranks if self._takes_part(key, rank))
        missing = frozenset(ranks) - members
        if missing and (key == JOIN or missing - self.joined.keys()):
            return frozenset()
        return members

    def first(self, key: Key, rank: int) -> Contribution:
        """The oldest contribution of a rank to an operation."""
        return self._sent[key][rank][0]

    def take(self, key: Key, ranks: Collection[int]) -> dict[int, Contribution]:
        """Remove the contributions of these ranks to an operation that is complete."""
        members = [rank for rank in sorted(ranks) if self._takes_part(key, rank)]
        sent = self._sent[key]
        taken = {rank: sent[rank].popleft() for rank in members}
        if not any(sent.values()):
            del self._sent[key]
        return taken

    def _takes_part(self, key: Key, rank: int) -> bool:
        """Whether a rank has contributed to an operation, and not to a later one of this name."""
        those, joins = self._sent[key][rank], self._sent[JOIN][rank]
        return bool(those) and (not joins or those[0].serial <= joins[0].serial)

    def drop_older(self, than: Mapping[int, Contribution]) -> None:
        """Drop what each rank has sent before, for operations in which this rank took no part."""
        for key, sent in list(self._sent.items()):
            for rank, those in sent.items():
                while those and rank in than and those[0].serial < than[rank].serial:
                    those.popleft()
            if not any(sent.values()):
                del self._sent[key]

    def forget(self, lost: Set[int]) -> None:
        """Drop the contributions of lost ranks."""
        for sent in self._sent.values():
            for rank in sent.keys() & lost:
                del sent[rank]
