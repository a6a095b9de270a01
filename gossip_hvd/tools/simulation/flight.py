"""One round of all nodes, except exact means: what is sent, and when it is mixed.

As in the engine there are two kinds. *At once* (ATC): each cell is sent and mixed. *Late* (AWC):
all cells are copied when the round is posted, and ``merge`` mixes them in difference form.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.layout import ChunkGrid
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import Round
from gossip_hvd.tools.simulation.exchange import SentRows, StageOnAllNodes, Turn


class VectorFlight:
    """One round of all nodes.

    Args:
        turn: the round.
        plans: of each node.
        grid: the cells of the segments.
        late: True to mix only when ``merge`` is called.

    Attributes:
        sent: bytes that each node has sent, notes included.
        links: nodes that receive, and from whom, as equally long arrays.
    """

    def __init__(
        self,
        turn: Turn,
        plans: Sequence[Round],
        grid: ChunkGrid,
        *,
        late: bool = False,
    ) -> None:
        self.turn, self.plans = turn, plans
        self.sent = np.zeros(len(plans), np.int64)
        self.links: list[tuple[Array, Array]] = []
        self._waiting: list[list[SentRows]] = []
        for place in range(max(len(plan.stages) for plan in plans)):
            stages = [plan.stages[place] if plan.stages else None for plan in plans]
            self._last = StageOnAllNodes(turn, stages, grid, late=late)
            self.links += self._last.links
            posted = self._last.post()
            if late:
                self._waiting = list(posted)
            else:
                for cell in posted:
                    self._last.mix(cell)
            self.sent += self._last.sent

    def merge(self) -> None:
        """Mix a late round with what the nodes have now."""
        for cell in self._waiting:
            self._last.mix(cell)

    def heard(self, node: int) -> dict[int, Array]:
        """The notes that a node has received, by peer."""
        notes = self.turn.notes
        if not notes[0].size:
            return {}
        stages = self.plans[node].stages
        return {peer: notes[peer] for stage in stages for peer in stage.note_sources}
