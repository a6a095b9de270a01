"""The gather in a node: every rank gets from its siblings the chunks that they have mixed.

A chunk that lies in one piece of memory is sent and received in place. A chunk of several small
parameters is copied; the memory for such copies is limited. Chunks on a GPU pass from device
to device by the node's collective (``DeviceGather``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from gossip_hvd.buffer import device as devices
from gossip_hvd.buffer.device import Device, chunk_batches, size_of
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.flights.shard_votes import Outcome, ShardVotes
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.plan import SHARED_SLOTS, Round
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

NOTHING: Bytes = np.empty(0, np.uint8)

Shards = Sequence[tuple[str, str, Chunk, int]]
"""For every chunk that a round changes in a node: its grid, its slot, and the rank that has it."""

WINDOW = 1 << 23
"""Bytes of chunks in several pieces that are received at once."""


@dataclass(slots=True, eq=False, kw_only=True)
class Gathered(Message):
    """A sibling's chunk; if it lies in several pieces, it is received apart and ``scattered``."""

    slot: str
    place: Chunk
    scattered: bool


class Gather:
    """Receives chunks into place; sends each of this rank's chunks once it is released.

    Args:
        ctx: this rank's.
        shards: the chunks that change.
        sequence: of the flight.
        discards: whether this rank keeps its own values, and only lets the siblings' arrive.
    """

    def __init__(
        self, ctx: RankContext, shards: Shards, sequence: int, *, discards: bool = False
    ) -> None:
        self._ctx, self._sequence, self._discards = ctx, sequence, discards
        self._mine: dict[tuple[str, str, int], Chunk] = {}
        self._pieces: deque[Gathered] = deque()
        self._window = WINDOW
        in_place: list[Gathered] = []
        for grid, slot, chunk, holder in shards:
            if holder == ctx.rank:
                self._mine[grid, slot, chunk.index] = chunk
                continue
            tag = self._tag(grid, slot, chunk)
            data = ctx.values.memory.stretch(slot, chunk.start, chunk.stop)
            scattered = data is None or discards  # Its memory comes with the receive.
            about = holder, tag, NOTHING if data is None else data, chunk.index
            message = Gathered(*about, slot=slot, place=chunk, scattered=scattered)
            (self._pieces if scattered else in_place).append(message)
        holders = [message.peer for message in (*in_place, *self._pieces)]
        self._exchange = Exchange(ctx.wire, sequence, 0, holders, gated=False, record=ctx.record)
        self._exchange.receive(in_place)
        self._receive_pieces()

    @property
    def done(self) -> bool:
        """True once every chunk has been released, sent and received."""
        return not self._mine and self._exchange.done

    def poll(self) -> list[tuple[str, Chunk]]:
        """Poll the messages; returns the slots and chunks that have arrived."""
        arrived = [one for _, one in self._exchange.poll() if isinstance(one, Gathered)]
        for message in arrived:
            if message.scattered:
                chunk, memory = message.place, self._ctx.values.memory
                if not self._discards:
                    memory.write(message.slot, chunk.start, chunk.stop, message.data)
                self._window += chunk.nbytes
        self._receive_pieces()
        return [(message.slot, message.place) for message in arrived]

    def release(self, grid: str, slot: str, index: int) -> None:
        """This rank's chunk has its final values: send it to all siblings."""
        chunk = self._mine.pop((grid, slot, index), None)
        if chunk is None:
            return
        memory = self._ctx.values.memory
        data = memory.stretch(slot, chunk.start, chunk.stop)
        if data is None:
            data = np.empty(chunk.nbytes, np.uint8)
            memory.read(slot, chunk.start, chunk.stop, data)
        tag, siblings = self._tag(grid, slot, chunk), self._ctx.siblings
        self._exchange.send(Message(rank, tag, data, index) for rank in siblings)

    def release_all(self) -> None:
        """Release every chunk that is left."""
        for key in list(self._mine):
            self.release(*key)

    def outstanding(self) -> list[tuple[str, Message]]:
        """Messages still under way."""
        return self._exchange.outstanding()

    def _receive_pieces(self) -> None:
        """Post receives of chunks in several pieces, as far as the window allows."""
        while self._pieces and self._window > 0:
            piece = self._pieces.popleft()
            piece.data = np.empty(piece.place.nbytes, np.uint8)
            self._window -= piece.data.nbytes
            self._exchange.receive([piece])

    def _tag(self, grid: str, slot: str, chunk: Chunk) -> int:
        # A round may change one slot in both grids, whose chunks have the same numbers.
        part = int(grid == "parts")
        return tag_of("gather", self._sequence, part, chunk.index, SHARED_SLOTS.index(slot))


class DeviceGather:
    """Passes the shards between the GPUs of a node, by broadcasts in one order on all its ranks.

    Each rank first votes that its shard is final (``shard_votes.py``). So no collective occupies a
    GPU, or runs into its timeout, while a sibling waits for a slow link. If any rank works on a
    copy on the host, as in a skipped step, all use a ``Gather`` instead. See there for the members.
    """

    def __init__(
        self, ctx: RankContext, shards: Shards, sequence: int, device: Device, *, discards: bool
    ) -> None:
        self._ctx, self._sequence, self._device, self._discards = ctx, sequence, device, discards
        self._on_host = partial(Gather, ctx, shards, sequence, discards=discards)
        self._instead: Gather | None = None
        of_holders: dict[tuple[int, str], dict[tuple[int, int], Chunk]] = {}
        for _, slot, chunk, holder in shards:
            of_holders.setdefault((holder, slot), {})[chunk.start, chunk.stop] = chunk
        self._unsent = deque(
            (holder, slot, batch)
            for (holder, slot), chunks in sorted(of_holders.items())
            for batch in chunk_batches(chunks[span] for span in sorted(chunks))
        )
        self._running: deque[tuple[int, list[Chunk], Callable[[], bool]]] = deque()
        self._votes = ctx.shard_votes or ShardVotes(ctx.wire, ctx.siblings)
        self._outcome: Outcome | None = None  # until this rank has voted

    @property
    def done(self) -> bool:
        """True once every chunk has been released, sent and received."""
        gathered = self._instead.done if self._instead else not (self._unsent or self._running)
        return gathered and self._outcome in ("agreed", "objected") and self._votes.exchange.done

    def release(self, grid: str, slot: str, index: int) -> None:
        """Do nothing: the shard is sent as a whole."""

    def release_all(self) -> None:
        """Tell the siblings that this rank's shard is final."""
        if self._outcome is None:
            self._outcome, on_host = "open", self._ctx.values.deferred is not None
            self._votes.vote(objects=on_host)
            self._votes.finish = None if on_host else self._finish_broadcasts

    def poll(self) -> list[tuple[str, Chunk]]:
        """Poll the votes and the broadcasts; what arrives is in the model after its ``save``."""
        if self._outcome is not None:
            self._outcome = self._votes.poll()
        if self._outcome == "objected":
            self._votes.finish = None
            self._instead = self._instead or self._on_host()
            self._instead.release_all()
            return self._instead.poll()
        if self._outcome == "agreed":
            self._poll_broadcasts()
        return []

    def _finish_broadcasts(self) -> Iterator[Subject]:
        """Complete the broadcasts of a round that has been dropped, if the siblings begin them."""
        ctx = self._ctx
        while (outcome := self._votes.poll()) in ("open", "agreed"):
            if outcome == "agreed":
                self._poll_broadcasts()
                if not (self._unsent or self._running):
                    break
            yield Facts(f"rank {ctx.rank} waits for the shards of its node", tuple(ctx.siblings))
        self._votes.finish = None

    def _poll_broadcasts(self) -> None:
        ctx = self._ctx
        while self._running and self._running[0][2]():
            holder, batch, _ = self._running.popleft()
            ctx.record("gathered", self._sequence, 0, batch[0].index, holder)
            if holder == ctx.rank:
                ctx.record.bytes_shared += len(ctx.siblings) * sum(c.nbytes for c in batch)
        while self._unsent and self._values_running() <= devices.BATCH:
            number, (holder, slot, batch) = len(self._unsent), self._unsent.popleft()
            root = ctx.cluster.nodes[ctx.node].index(holder)
            how = {"sends": holder == ctx.rank, "keeps": not self._discards}
            poll = self._device.broadcast(slot, batch, root, number, **how)
            self._running.append((holder, batch, poll))
        if not (self._unsent or self._running):
            self._votes.finish = None

    def outstanding(self) -> list[tuple[str, Message]]:
        """Return what is waited for; a broadcast counts as a message from every sibling."""
        if self._instead or not self._running:
            return (self._instead or self._votes.exchange).outstanding()
        index = self._running[0][1][0].index
        return [("receive", Message(rank, 0, NOTHING, index)) for rank in self._ctx.siblings]

    def _values_running(self) -> int:
        return sum(size_of(chunk) for _, batch, _ in self._running for chunk in batch)


def gather_for(
    ctx: RankContext, shards: Shards, sequence: int, *, discards: bool = False
) -> Gather | DeviceGather:
    """Return the gather that suits the model's memory; see ``Gather`` for the arguments."""
    if (device := ctx.values.device) is not None and device.can_broadcast:
        return DeviceGather(ctx, shards, sequence, device, discards=discards)
    return Gather(ctx, shards, sequence, discards=discards)


def changed_by(ctx: RankContext, round_: Round) -> Shards:
    """Return the chunks that a round changes in this node."""
    touched = dict.fromkeys(
        (stage.grid, t.slot, t.unit)
        for stage in round_.stages
        for t in (*stage.receives, *stage.sends)
        if t.slot in SHARED_SLOTS
    )
    return [
        (grid, slot, chunk, ctx.holder(grid, chunk, ctx.node))
        for grid, slot, unit in touched
        for chunk in ctx.grid(grid).by_unit[unit]
    ]
