"""A round that has not changed the model yet, as a membership sees it.

The messages of a sparse sum can all arrive before any of them is applied, and what all nodes apply
is the same few bytes. So a node that has them can give them to one that lacks them, which is how a
fault-tolerant job completes a round after a peer has died (``anywhere/elastic/transactions.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.arithmetic.chunks import ChunkState
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.progress import Progress, Steps
from gossip_hvd.engine.vote import unanimous_in_node


class Update:
    """Lets a membership wait for the messages of a flight, copy them, and replace missing ones.

    All members but the attributes are for sparse sums only.

    Args:
        flight: has not started to apply its chunks.
        progress: may poll it in the background.

    Attributes:
        plan: of the round.
    """

    def __init__(self, flight: Flight, progress: Progress) -> None:
        self._flight, self._progress, self._ctx = flight, progress, flight.spec.ctx
        self.plan = flight.spec.plan

    @property
    def arrived(self) -> bool:
        """Whether this rank needs no other node any more to apply the round."""
        return self._flight.arrived

    def wait_for_messages(self) -> Steps:
        """Poll the flight from this thread until it has ``arrived``."""
        self._progress.release(self._flight)
        while not (self._flight.poll() or self.arrived):
            yield self._flight

    def wait_for_siblings(self) -> Steps:
        """Wait until all other ranks of this node have called this too."""
        if self._ctx.siblings:
            yield from unanimous_in_node(self._ctx, self._flight.spec.sequence, [True], bool)

    def copy_result(self) -> Callable[[int], Bytes]:
        """Copy what has arrived; return the function that packs it for a rank of another node.

        A packed result has the notes of all nodes, and then the messages of those chunks that this
        rank and the other one both carry, by chunk and by node.
        """
        spec, ctx, grid = self._flight.spec, self._ctx, self.plan.stages[-1].grid
        notes = {**self._flight.notes, ctx.node: spec.note}
        head = np.concatenate([notes[node] for node in sorted(notes)]).view(np.uint8)
        chunks: list[tuple[Chunk, Bytes]] = [
            (state.format.place, np.concatenate([*self._messages(state).values()]))
            for state in self._states
        ]

        def packed_for(rank: int) -> Bytes:
            node = ctx.cluster.node_of(rank)
            common = (data for chunk, data in chunks if ctx.holder(grid, chunk, node) == rank)
            return np.concatenate([head, *common])

        return packed_for

    def sizes_from(self, rank: int) -> dict[int, int]:
        """Return the bytes of the result that each rank of this rank's node would pack for us."""
        ctx = self._ctx
        head = len(ctx.cluster.nodes) * self._flight.spec.note.nbytes
        return {
            holder: head + sum(message.nbytes for _, message in self._carried_by(holder))
            for holder in ctx.cluster.nodes[ctx.cluster.node_of(rank)]
        }

    def supply(self, results: Mapping[int, Bytes]) -> None:
        """Take the results that the ranks of one node have packed, and wait for no message."""
        flight, ctx = self._flight, self._ctx
        self._progress.release(flight)
        if self.arrived:
            return
        note = flight.spec.note
        for holder, result in results.items():
            start = len(ctx.cluster.nodes) * note.nbytes
            rows = result[:start].view(note.dtype).reshape(len(ctx.cluster.nodes), note.size)
            for node, room in flight.notes.items():
                room[...] = rows[node]
            for node, message in self._carried_by(holder):
                if node != ctx.node:
                    message[...] = result[start : start + message.nbytes]
                start += message.nbytes
        flight.stop_waiting()

    @property
    def _states(self) -> list[ChunkState]:
        """This rank's chunks of the last stage, in an order that all nodes share."""
        return sorted(self._flight.stages[-1].states, key=lambda state: state.key)

    def _messages(self, state: ChunkState) -> dict[int, Bytes]:
        """The memory of the messages from which a chunk's sum is decoded, ordered by node."""
        found = dict(self._flight.spec.messages[len(self.plan.stages) - 1, state.key])
        found.update((transfer.peer, data.view(np.uint8)) for transfer, data in state.received)
        return dict(sorted(found.items()))

    def _carried_by(self, rank: int) -> Iterator[tuple[int, Bytes]]:
        """Yield the ``_messages`` of the chunks that a rank of another node carries too."""
        ctx, grid = self._ctx, self.plan.stages[-1].grid
        for state in self._states:
            if ctx.holder(grid, state.format.place, ctx.cluster.node_of(rank)) == rank:
                yield from self._messages(state).items()
