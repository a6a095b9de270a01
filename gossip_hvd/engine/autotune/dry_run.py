"""Measures the link by a dry run of a round: its peers and a part of its bytes, but no weights.

The time of a real round also holds the wait for late peers and the work of the codec, and a round
that computation hides shows no time at all. A dry run follows a barrier and encodes nothing, so it
measures the same under every timing and wire. It changes no value.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator
from typing import NamedTuple

import numpy as np

from gossip_hvd.engine.flights.stage import chunks_of
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.vote import largest_everywhere
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.plan import Stage
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.recorder import Recorder

MAX_BYTES = 16 << 20
"""The most bytes that a rank receives in a dry run."""

PURPOSE = "time the link"


class PeerBytes(NamedTuple):
    """The bytes that a rank receives from each other rank in a round, and those that it sends."""

    coming: Counter[int]
    going: Counter[int]

    @classmethod
    def of(cls, ctx: RankContext, stages: list[Stage], *, in_memory: bool) -> PeerBytes:
        """Count the bytes of these stages as they travel, or as they are ``in_memory``."""
        found = cls(Counter(), Counter())
        chunks = (states for stage in stages for states in chunks_of(ctx, stage).values())
        for state in (state for states in chunks for state in states):
            nbytes = state.format.place.nbytes if in_memory else state.format.nbytes
            for _, peer in state.sources:
                found.coming[peer] += nbytes
            for peer in state.destinations:
                found.going[peer] += nbytes
        return found

    @property
    def nbytes(self) -> int:
        """The bytes in the busier direction."""
        return max(self.coming.total(), self.going.total())


class DryRun:
    """One rank's part of a dry run; all ranks must make it, once their messages have arrived.

    Args:
        ctx: this rank's.
        sequence: of the last flight, whose tags are free again.
        peers: the bytes of the whole round.
        fraction: the multiple of them that is sent; equal on all ranks.
    """

    def __init__(self, ctx: RankContext, sequence: int, peers: PeerBytes, fraction: float) -> None:
        self._ctx, self._sequence, self._fraction = ctx, sequence, fraction
        self._record = Recorder(1)
        coming, going = (
            {peer: max(1, round(fraction * nbytes)) for peer, nbytes in some.items()}
            for some in peers
        )
        # Zeros would pass a tunnel that compresses, and untouched memory would cost page faults.
        noise = np.random.default_rng(0).integers(0, 256, max([0, *going.values()]), np.uint8)
        tag = tag_of("data", sequence, 0)
        self._coming = [Message(peer, tag, np.ones(n, np.uint8)) for peer, n in coming.items()]
        self._going = [Message(peer, tag, noise[:n]) for peer, n in going.items()]

    def seconds(self, clock: Callable[[], float]) -> Generator[Subject, None, float]:
        """Return how long the slowest link needs for the bytes of the whole round."""
        ctx, sequence = self._ctx, self._sequence
        yield from largest_everywhere(ctx, sequence, [0.0], PURPOSE)
        # A second barrier takes a round trip and some polls, as an exchange without bytes would.
        together = clock()
        yield from largest_everywhere(ctx, sequence, [0.0], PURPOSE)
        began = clock()
        exchange = Exchange(
            *(ctx.wire, sequence, 0),
            [message.peer for message in self._coming],
            [message.peer for message in self._going],
            purpose=(0, PURPOSE),
            sharers=ctx.uplink_ranks,
            asking=ctx.asking,
            sending=ctx.sending,
            record=self._record,
        )
        exchange.receive(self._coming)
        exchange.send(self._going)
        exchange.poll()
        while not exchange.done:
            yield self
            exchange.poll()
        mine = max(0.0, (clock() - began) - (began - together))
        (slowest,) = yield from largest_everywhere(ctx, sequence, [mine], PURPOSE)
        return slowest / self._fraction

    def moved(self) -> int:
        """A number that changes with every event."""
        return self._record.count

    def facts(self) -> Facts:
        """Who waits for whom."""
        ctx, messages = self._ctx, self._coming + self._going
        peers = sorted({one.peer for one in messages if one.completed < one.data.nbytes})
        text = f"rank {ctx.rank} (node {ctx.node}) waits for ranks {peers} to {PURPOSE}"
        return Facts(text, tuple(peers))
