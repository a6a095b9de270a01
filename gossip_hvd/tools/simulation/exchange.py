"""One stage of a round on all nodes: every cell is sent, and mixed where it arrives."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import Chunk, ChunkGrid
from gossip_hvd.buffer.mixing import Array, combine_predicted
from gossip_hvd.methods.contract import Arrival, Method, State
from gossip_hvd.methods.drift_correction import AHEAD, learn_step
from gossip_hvd.methods.plan import WEIGHTS, Stage
from gossip_hvd.tools.simulation.alike import Alike, alike
from gossip_hvd.tools.simulation.table import Rows, Table
from gossip_hvd.tools.simulation.together import Together
from gossip_hvd.tools.simulation.wire import Found, Rounding

CHUNK = 1 << 18
"""Elements that are mixed in one call; a few arrays of this size fit into a processor's cache."""


@dataclass(frozen=True)
class Turn:
    """What all parts of a round need.

    Attributes:
        number: of the round.
        table: the nodes' values.
        rounding: what becomes of them on the wire.
        method: mixes what arrives.
        together: whether it may mix many nodes in one call.
        states: of each node; equal states are the same object.
        notes: of each node.
        ranks: of each node, how many; each of them gets the notes of its peers.
        predicted: what the nodes send in place of their weights, ŷ; None for the weights.
        momentum: μ if they send their weights ahead (``methods/drift_correction.py``); else 0.
    """

    number: int
    table: Table
    rounding: Rounding
    method: Method
    together: Together
    states: Sequence[State]
    notes: Sequence[Array]
    ranks: Array
    predicted: Array | None = None
    momentum: float = 0.0

    @cached_property
    def by_state(self) -> list[list[int]]:
        """The nodes that have equal states, ascending."""
        found: dict[int, list[int]] = {}
        for node, state in enumerate(self.states):
            found.setdefault(id(state), []).append(node)
        return list(found.values())


@dataclass(frozen=True)
class SentRows:
    """What the nodes have sent of one slot and cell.

    Attributes:
        slot: its name.
        cell: the cell.
        values: as the peers receive them, shape (nodes, elements).
        copied: for each node, whether they may differ from those in its memory.
        found: what the nodes learn from them, on a wire of 8 bits or less.
        weights: if they are sent ahead, a copy of the nodes' weights at that time; else None.
    """

    slot: str
    cell: Chunk
    values: Array
    copied: Array
    found: Found
    weights: Array | None


class StageOnAllNodes:
    """One stage of a round on all nodes.

    Args:
        turn: the round.
        stages: what each node sends and receives; None if nothing.
        grid: the cells of the segments.
        late: whether the values are mixed later than they are sent.

    Attributes:
        sent: bytes that each node sends, notes included; final once all cells are posted.
        links: nodes that receive, and from whom, as equally long arrays.
    """

    def __init__(
        self,
        turn: Turn,
        stages: Sequence[Stage | None],
        grid: ChunkGrid,
        *,
        late: bool,
    ) -> None:
        self._turn, self._stages, self._grid, self._late = turn, stages, grid, late
        kinds = [id(state) for state in turn.states]
        self._groups = alike(stages, kinds, [note.tobytes() for note in turn.notes])
        self._mixes = any(stage is not None and stage.rule == "mix" for stage in stages)
        self.links = [link for groups in self._groups.values() for g in groups for link in g.links]
        self.sent = self._bytes()

    def post(self) -> Iterator[list[SentRows]]:
        """Send every cell; yields all slots of one cell at a time."""
        for unit in sorted({unit for _, unit in self._groups}):
            slots = [slot for slot, other in self._groups if other == unit]
            for cell in self._grid.by_unit[unit]:
                # A method may read one slot while it mixes another, so all are sent first.
                yield [self._sent(slot, cell) for slot in slots]

    def mix(self, posted: Sequence[SentRows]) -> None:
        """Let the method mix a cell on all nodes."""
        table = self._turn.table
        for one in posted:
            for group in self._groups[one.slot, one.cell.unit]:
                self._learn_step(group, one)
                self._mix(group, one)
            mixed = table[one.slot][:, table.columns(one.cell)]
            self._turn.rounding.learn(one.slot, one.cell, one.found, mixed)

    def _learn_step(self, group: Alike, posted: SentRows) -> None:
        """Learn the step that these nodes have taken since they have sent a cell."""
        if posted.weights is None:
            return
        table, nodes = self._turn.table, index_of(group.nodes)
        index = nodes, table.columns(posted.cell)
        ahead = posted.weights[nodes]
        with np.errstate(invalid="ignore"):
            learn_step(ahead, table[posted.slot][index], self._turn.momentum)
        table[AHEAD][index] = ahead

    def _mix(self, group: Alike, posted: SentRows) -> None:
        """Mix one cell of nodes that are alike, some of them at a time."""
        if not group.weights and not self._is_copied(group, posted):
            return
        count, width = len(group.nodes), posted.values.shape[1] * max(1, len(group.weights))
        size = max(1, CHUNK // width)
        for start in range(0, count, size):
            part = range(start, min(start + size, count))
            if not self._mix_together(group, part, posted):
                for place in part:
                    self._mixed(group, range(place, place + 1), posted).scatter()

    def _mix_together(self, group: Alike, part: range, posted: SentRows) -> bool:
        """Mix these nodes of a group in one call; False if they must be mixed alone."""
        together = self._turn.together
        if len(part) == 1 or not together.works:
            return False
        rows = self._mixed(group, part, posted)
        # The call was made as that of the first node, so another one is checked.
        place = 1 + self._turn.number % (len(part) - 1)
        alone = self._mixed(group, part[place : place + 1], posted)
        if together.check(alone.of(0, alone), rows.of(place, alone)):
            rows.scatter()
        return together.works

    def _mixed(self, group: Alike, part: range, posted: SentRows) -> Rows:
        """What becomes of some nodes of a group; their values in the table stay as they are."""
        turn, slot, cell = self._turn, posted.slot, posted.cell
        first, peers = group.nodes[part[0]], group.peers[part[0]]
        nodes = index_of(group.nodes[part.start : part.stop])
        rows = Rows(turn.table, (nodes, turn.table.columns(cell)))
        now, stage = rows[slot], self._stages[first]
        assert stage is not None
        copied = self._is_copied(group, posted)
        received = [posted.values[s].reshape(-1) for s in group.sources[:, part.start : part.stop]]
        if turn.predicted is not None and not posted.copied[first]:
            combine_predicted(now, posted.values[nodes].reshape(-1), received, group.weights)
            return rows
        arrival = Arrival(
            stage,
            slot,
            cell.unit,
            peers,
            group.weights,
            posted.values[nodes].reshape(-1) if copied else now,
            received,
            {peer: turn.notes[peer] for peer in peers},
            turn.notes[first],
            turn.number,
        )
        turn.method.apply(turn.states[first], arrival, rows)
        return rows

    def _is_copied(self, group: Alike, posted: SentRows) -> bool:
        """Whether the nodes mix with a copy of what they sent, as they do if they sent one."""
        sends = self._late or group.gives > 0 or bool(posted.found)
        return sends and bool(posted.copied[group.nodes[0]])

    def _sent(self, slot: str, cell: Chunk) -> SentRows:
        """What each node sends: its values, or the method's message."""
        turn, rounding = self._turn, self._turn.rounding
        travels = rounding.cell(cell, slot, mixes=self._mixes)
        whole = (
            turn.predicted if turn.predicted is not None and slot == WEIGHTS else turn.table[slot]
        )
        own = whole[:, turn.table.columns(cell)]
        weights = own.copy() if turn.momentum else None
        if turn.momentum:
            own = own + turn.table[AHEAD][:, turn.table.columns(cell)]
        values = rounding.rounded(own, travels)
        copied = np.full(len(values), self._late or travels.rounded)
        for nodes in turn.by_state if self._mixes else ():
            message = self._message(nodes, slot, cell)
            if message is not None:
                values[nodes], copied[nodes] = rounding.rounded(message, travels), True
        if not travels.encoded:
            return SentRows(slot, cell, values, copied, {}, weights)
        groups = self._groups[slot, cell.unit]
        sources = {n: peers for g in groups for n, peers in zip(g.nodes, g.peers, strict=True)}
        found, more = rounding.encode(slot, travels, turn.number, values, sources)
        self.sent += more
        return SentRows(slot, cell, values, copied, found, weights)

    def _message(self, nodes: Sequence[int], slot: str, cell: Chunk) -> Array | None:
        """The method's messages of nodes with equal states, shape (nodes, elements)."""
        together = self._turn.together
        found: Array | None = self._asked(nodes, slot, cell)
        if found is None or len(nodes) == 1:
            return found
        if together.works and together.check([self._asked(nodes[:1], slot, cell)], [found[:1]]):
            return found
        return np.array([self._asked([node], slot, cell)[0] for node in nodes])

    def _asked(self, nodes: Sequence[int], slot: str, cell: Chunk) -> Any:
        """The answer of one call for all these nodes."""
        turn = self._turn
        rows = Rows(turn.table, (index_of(nodes), turn.table.columns(cell)))
        state = turn.states[nodes[0]]
        found = turn.method.message(state, turn.number, slot, cell.unit, rows)
        return None if found is None else found.reshape(len(nodes), -1)

    def _bytes(self) -> Array:
        """What each node sends."""
        turn = self._turn
        sent = np.zeros(len(turn.states), np.int64)
        for (slot, unit), groups in self._groups.items():
            cells = self._grid.by_unit[unit]
            nbytes = sum(turn.rounding.cell(cell, slot, mixes=self._mixes).nbytes for cell in cells)
            for group in groups:
                sent[group.nodes] += group.gives * nbytes
        if turn.notes[0].size:
            peers = [list(stage.note_destinations) if stage else [] for stage in self._stages]
            sent += [turn.notes[0].nbytes * turn.ranks[some].sum() for some in peers]
        return sent


def index_of(nodes: Sequence[int]) -> slice | Array:
    """An index for the rows of these nodes, in ascending order; a range is copied faster."""
    if nodes[-1] - nodes[0] == len(nodes) - 1:
        return slice(nodes[0], nodes[-1] + 1)
    return np.array(nodes)
