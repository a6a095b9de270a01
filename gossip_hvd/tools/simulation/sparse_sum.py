"""A sparse sum on all nodes: the messages are made when it is posted, and applied by ``merge``."""

from __future__ import annotations

import numpy as np

from gossip_hvd.buffer.layout import Chunk, ChunkGrid
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.codec import Codec, Side
from gossip_hvd.methods.contract import Arrival
from gossip_hvd.methods.plan import WEIGHTS, Round
from gossip_hvd.tools.simulation.exchange import Turn


class SparseSum:
    """One round of ``plan.sparse_sum``, with the engine's bits.

    Args:
        turn: the round.
        plan: of node 0; the others differ only in what they own.
        grid: of its turns.

    Attributes:
        sent: bytes that each node has sent, notes included.
        links: None, as all nodes wait for all.
    """

    links = None

    def __init__(self, turn: Turn, plan: Round, grid: ChunkGrid) -> None:
        nodes, first = len(turn.states), plan.stages[0]
        self.turn, self.plans = turn, [plan] * nodes
        self._codecs = [stage.codec for stage in plan.stages if isinstance(stage.codec, Codec)]
        self.sent = len(plan.stages) * (turn.ranks.sum() - turn.ranks) * turn.notes[0].nbytes
        self._messages: dict[Chunk, dict[int, Bytes]] = {}
        for unit in sorted({t.unit for t in (*first.sends, *first.receives)}):
            for chunk in grid.by_unit[unit]:
                self._messages[chunk] = {node: self._message(node, chunk) for node in range(nodes)}
                size = chunk.nbytes // turn.table.dtype.itemsize
                there, *back = (codec.nbytes(size) for codec in self._codecs)
                self.sent += there if back else (nodes - 1) * there
                self.sent[unit % nodes] += (nodes - 1) * back[0] - there if back else 0

    def _message(self, node: int, chunk: Chunk) -> Bytes:
        turn, codec = self.turn, self._codecs[0]
        with turn.table.node(node).opened(chunk) as slots:
            values = turn.method.message(turn.states[node], turn.number, WEIGHTS, chunk.unit, slots)
        assert values is not None
        codec.encode(values, message := np.empty(codec.nbytes(values.size), np.uint8), Side())
        return message

    def merge(self) -> None:
        """Apply the sum to what the nodes have now."""
        turn, (codec, *relay), stage = self.turn, self._codecs, self.plans[0].stages[-1]
        for chunk, messages in self._messages.items():
            size = chunk.nbytes // turn.table.dtype.itemsize
            total = codec.summed(messages, stage.shares, size)
            total = relay[0].quantized(total, 0) if relay else total
            for node, state in enumerate(turn.states):
                sent = codec.summed({node: messages[node]}, (), size)
                about = stage, WEIGHTS, chunk.unit, (), (), sent, [total.copy()]
                arrival = Arrival(*about, {}, turn.notes[node], turn.number)
                with turn.table.node(node).opened(chunk) as slots:
                    turn.method.apply(state, arrival, slots)

    def heard(self, node: int) -> dict[int, Array]:
        """The notes that a node has received, by peer."""
        return {peer: note for peer, note in enumerate(self.turn.notes) if peer != node}
