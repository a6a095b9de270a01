"""Copies a range of a method's surviving arrays from the oldest node to new ones, beside a round.

A new node has begun with θ' of its own. It keeps its progress since: x ← θ + (x − θ'). No round is
applied while a piece travels, so from then on this range of θ has the bits of the other nodes.
Copying a range a second time changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import accumulator, dtype_of, minus
from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.progress import Steps
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.transport.exchange import tag_of

TAG = tag_of("vote", 0, 0, slot=1)
"""No vote has it; the messages of a pair of ranks keep their order."""


Transfer = tuple[int, Any]
"""The rank at the other end, and the wire's handle."""


class Piece:
    """Starts to send and receive; every rank makes one.

    Args:
        control: of this rank's engine.
        arrays: the names of the method's arrays that are copied.
        new: the nodes that receive.
        start: the first address.
        stop: the end.

    Attributes:
        stop: as given.
        is_applied: whether ``apply`` has found the piece complete.
    """

    def __init__(
        self,
        control: EngineControl,
        arrays: Sequence[str],
        new: Sequence[int],
        start: int,
        stop: int,
    ) -> None:
        ctx = self._ctx = control.ctx
        self._control, self._names, self.stop = control, arrays, stop
        self.is_applied = False
        self._between_nodes: list[Transfer] = []
        self._in_node: list[Transfer] = []
        self._own: list[tuple[Chunk, Bytes, Bytes]] = []  # with its arrays, and the received ones
        self._weights: dict[Chunk, Bytes] = {}
        for whole in ctx.grid("segments").chunks if ctx.node in (0, *new) else ():
            a, b = max(start, whole.start), min(stop, whole.stop)
            if a >= b:
                continue
            chunk, holder = (
                Chunk(-1, -1, a, b, whole.dtype),
                ctx.holder("segments", whole, ctx.node),
            )
            if ctx.node:
                self._weights[chunk] = np.empty(chunk.nbytes, np.uint8)
            if holder != ctx.rank:
                if ctx.node:
                    self._in_node.append(self._receive(holder, self._weights[chunk]))
                continue
            mine = np.concatenate(self._arrays(chunk))
            if ctx.node:
                self._own.append((chunk, mine, room := np.empty_like(mine)))
                self._between_nodes.append(self._receive(ctx.holder("segments", whole, 0), room))
            for node in () if ctx.node else new:
                self._between_nodes.append(self._send(ctx.holder("segments", whole, node), mine))

    def _send(self, rank: int, data: Bytes) -> Transfer:
        return rank, self._ctx.wire.send(rank, TAG, data)

    def _receive(self, rank: int, room: Bytes) -> Transfer:
        return rank, self._ctx.wire.receive(rank, TAG, room)

    def _arrays(self, chunk: Chunk) -> list[Bytes]:
        values = self._ctx.values
        place = values.in_arrays(chunk.start, chunk.stop)
        return [values.arrays[name][place] for name in self._names]

    def wait(self, give_up: Callable[[], bool]) -> Steps:
        """Wait until this rank's transfers between nodes are complete; nothing is changed yet."""
        return self._wait_for(self._between_nodes, give_up)

    def apply(self) -> Steps:
        """Write the piece on all ranks of a new node, or on none; no new view may interrupt it."""
        is_complete, votes = not self._between_nodes, self._ctx.shard_votes
        if self._weights and votes:
            votes.vote(objects=not is_complete)
            while (outcome := votes.poll()) == "open":
                yield Facts(self._waits, tuple(self._ctx.siblings))
            is_complete = outcome == "agreed"
        if is_complete and self._weights:
            yield from self._share_and_write()
        self.is_applied = is_complete

    def _share_and_write(self) -> Steps:
        """Move the weights with θ where this rank has it, and get the others from its siblings."""
        ctx, memory = self._ctx, self._ctx.values.memory
        memory.load([WEIGHTS])
        for chunk, before, received in self._own:
            now, kind = np.concatenate(self._arrays(chunk)), dtype_of(chunk.dtype)
            x, moved = ctx.values.of(WEIGHTS, chunk), self._weights[chunk].view(kind)
            if self._control.method_has_begun and np.array_equal(now, before):
                theta, own = (one[: chunk.nbytes].view(kind) for one in (received, now))
                with np.errstate(invalid="ignore"):  # Equal infinities do not differ.
                    shifted = x + minus(theta, own, accumulator(kind))
                moved[...] = np.where(theta == own, x, shifted)
                for i, array in enumerate(self._arrays(chunk)):
                    array[...] = received[i * chunk.nbytes :][: chunk.nbytes]
            else:  # The program has set other weights since, from which the method starts again.
                moved[...] = x
            self._in_node += [self._send(rank, self._weights[chunk]) for rank in ctx.siblings]
        yield from self._wait_for(self._in_node, bool)
        for chunk, weights in self._weights.items():
            memory.write(WEIGHTS, chunk.start, chunk.stop, weights)
        memory.save([WEIGHTS])

    def _wait_for(self, transfers: list[Transfer], give_up: Callable[[], bool]) -> Steps:
        """Remove the transfers from the list as they complete."""
        while transfers:
            for i in sorted(self._ctx.wire.test([handle for _, handle in transfers]), reverse=True):
                del transfers[i]
            if not transfers or give_up():
                return
            peers = tuple(dict.fromkeys(rank for rank, _ in transfers))
            yield Facts(self._waits, peers, travels=True)

    @property
    def _waits(self) -> str:
        return f"rank {self._ctx.rank} waits for the state that a new node gets"
