"""What ``RoundRunner`` may ask of any round that is under way: gossip, or an all-reduce."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import cast

from gossip_hvd.buffer.layout import Chunk, ChunkGrid
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.flights.backward import BATCH, DeviceSource, ReadyChunks, Source
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.progress import LONGEST_PAUSE
from gossip_hvd.failures.waits import Facts
from gossip_hvd.transport import Wire, poll_pause
from gossip_hvd.transport.exchange import Message

VERBS = {
    "receive": "waits for data from",
    "direct receive": "waits for the answer of",
    "send": "waits to send to",
    "direct send": "waits to send to",
    "reported send": "waits to send to",
    "request": "waits for the request of",
}

_pinned_wires: dict[int, Wire] = {}
"""Keeps alive the wires of rounds that have started during backward. If an optimizer is deleted
before its step, receives stay posted, so the next optimizer must not get that communicator."""


class InFlight(ABC):
    """One round on one rank. Its owner calls ``admit_remaining`` and ``start_applying``, and polls.

    It never gives up. If a peer is gone, the wire raises an error, the caller's wait times out, or
    a fault-tolerant job drops the round (``anywhere/elastic/engine.py``).

    Attributes:
        spec: describes the round.
        ready: finds the chunks whose gradients are ready, which ``poll`` admits.
        sent_chunks: the number of all chunks that are admitted sooner or later.
    """

    ready: ReadyChunks | None = None
    sent_chunks = 0

    def __init__(self, spec: RoundSpec) -> None:
        self.spec, self._record = spec, spec.ctx.record
        self._record.mark("round", spec.sequence, spec.plan.number, spec.plan)
        if spec.rules.starts_in_backward:
            _pinned_wires[id(self)], self._record.early = spec.ctx.wire, spec.sequence

    @abstractmethod
    def admit_remaining(self) -> None:
        """Admit all chunks that are left, as they are in memory now; the round is due."""

    @abstractmethod
    def start_applying(self) -> None:
        """Apply what has arrived to the model now, and let ``poll`` apply the rest."""

    @abstractmethod
    def poll(self) -> bool:
        """Move the messages, and pass on complete chunks; return whether the round is done."""

    @property
    @abstractmethod
    def unadmitted(self) -> list[Chunk]:
        """The chunks that have not been admitted."""

    @property
    @abstractmethod
    def arrived(self) -> bool:
        """Whether it needs no more polls: it waits for ``start_applying``, or is done."""

    @property
    @abstractmethod
    def idle(self) -> bool:
        """Whether nothing will happen until backward makes more chunks ready."""

    @property
    @abstractmethod
    def poll_interval(self) -> float:
        """Seconds by which a poll may be late without delaying the round; 0 if it is urgent."""

    @property
    @abstractmethod
    def notes(self) -> dict[int, Array]:
        """The notes that peers have sent, by node."""

    @abstractmethod
    def facts(self) -> Facts:
        """Describe which message of which peer the round waits for; a timeout reports this."""

    @abstractmethod
    def _admit_chunks(self, chunks: Sequence[Chunk], source: Source | None = None) -> None:
        """Start to send these chunks; ``source`` has their values, if memory does not."""

    @abstractmethod
    def _advance(self) -> None:
        """Poll all that has been admitted once."""

    def add_ready(self, fields: Iterable[int]) -> None:
        """Let ``poll`` admit the chunks of these fields, whose gradients are final."""
        if self.ready:
            self.ready.fields.extend(fields)

    def await_gradients(self) -> None:
        """Wait until a GPU has computed the backward pass that has returned on the host."""
        if self.ready and self.spec.ctx.values.device:
            cast(DeviceSource, self.ready.source).wait()

    def unpin_wire(self) -> None:
        """Let the round's wire be freed, once all messages are complete or the wire is closed."""
        if _pinned_wires.pop(id(self), None) is not None:
            self._record.early = None

    def detach_from_engine(self) -> bool:
        """Release the tensors of a deleted engine; return whether the round can still finish.

        Peers wait for its messages. But nobody will admit the rest of a round from backward.
        """
        return not self.spec.rules.starts_in_backward

    def moved(self) -> int:
        """Return a number that changes with every event; a wait for it watches this."""
        return self._record.count

    def _admit_ready_chunks(self) -> None:
        if self.ready and self.ready.fields:
            ctx = self.spec.ctx
            for batch in self.ready.batches(
                math.inf if ctx.values.device else max(BATCH, ctx.batch)
            ):
                self._admit_chunks(batch, self.ready.source)
                self._advance()

    @property
    def _pause_on_long_link(self) -> float:
        """Seconds between two polls, in which the link carries at most one fragment.

        It is 0 on a short or fast link, and if a GPU needs polls too.
        """
        ctx = self.spec.ctx
        if ctx.values.device or not (rate := ctx.asking.link.rate):
            return 0.0
        pause = min(poll_pause(ctx.wire.round_trip), ctx.wire.fragment / rate)
        return pause if pause > LONGEST_PAUSE else 0.0

    def _facts_of(
        self, waiting: Sequence[tuple[str, Message]], index: int, grid: ChunkGrid, *, gpu: bool
    ) -> Facts:
        """Describe a wait for these messages of the stage with that index, or else for the GPU."""
        spec, ctx, record = self.spec, self.spec.ctx, self._record
        if not waiting:
            what = "waits for its GPU" if gpu else "nothing outstanding"
            return Facts(f"{spec.where}: {what}", round=spec.plan.number)
        # Name a message that has a segment, if there is one: notes have none.
        what, message = next((e for e in waiting if e[1].chunk_index >= 0), waiting[0])
        stage, chunk = spec.plan.stages[min(index, len(spec.plan.stages) - 1)], message.chunk_index
        segment = grid.units[grid.chunks[chunk].unit] if chunk >= 0 else "-"
        nbytes = sum(m.data.nbytes for _, m in waiting)
        return Facts(
            f"{spec.where}, stage {index} ({stage.rule}), segment {segment!r}: {VERBS[what]} rank "
            f"{message.peer} (node {ctx.cluster.node_of(message.peer)}); "
            f"{len(waiting)} messages outstanding ({nbytes} bytes), so far "
            f"{record.bytes_received} bytes received and {record.bytes_sent} sent",
            tuple(dict.fromkeys(m.peer for _, m in waiting)),
            spec.plan.number,
            segment,
            record.key,
            spec.sequence,
        )
