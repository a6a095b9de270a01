"""Mixes the cells of one stage on one rank: x ← x + Σⱼ wⱼ (rⱼ − s).

Only the last addition needs the present x. If a cell arrives while the program computes, the sum,
its *change*, is computed at once, and the optimizer's step only adds it. A method may do something
else with what arrives, so this holds for rounds that are X ← W X (``Method.linear``), and not for
Adam's variance, which the method keeps from falling below zero.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from gossip_hvd.buffer import loops
from gossip_hvd.buffer.mixing import Array, add, difference
from gossip_hvd.engine.cells import SlotState
from gossip_hvd.engine.finite import Arrived, finite, healthy, policy_of, refusal
from gossip_hvd.engine.narrow import Narrow
from gossip_hvd.engine.seat import Seat
from gossip_hvd.methods.contract import Arrival, Method, State
from gossip_hvd.methods.plan import VARIANCE, Round, Stage


class Merging:
    """The arithmetic of a stage.

    Args:
        seat: this rank's.
        method: mixes what has arrived.
        state: the method's.
        round_: the round.
        stage: one of its stages.
        narrow: reads values that came in 8 bits or less.
        notes: the peers' notes, filled as they arrive.
        own_note: this node's note.
        where: rank, node and round, for errors.
    """

    def __init__(
        self,
        seat: Seat,
        method: Method,
        state: State,
        round_: Round,
        stage: Stage,
        *,
        narrow: Narrow,
        notes: Mapping[int, Array],
        own_note: Array,
        where: str,
    ) -> None:
        self._seat, self._method, self._state = seat, method, state
        self._round, self._stage, self._narrow = round_, stage, narrow
        self._notes, self._own_note, self._where = notes, own_note, where
        self._slots = round_.slots

    def prepare(self, cell: SlotState) -> None:
        """Compute the change of a cell whose messages are complete."""
        if cell.room is None or cell.copy is None or cell.slot == VARIANCE:
            return
        arrived = self._arrived(cell, cell.copy)
        values = [found for _, found in arrived]
        # If a value is not finite, the merge must still see which node has sent it.
        raises = policy_of(self._seat.nan_policy, cell.slot) == "raise"
        if values and not (raises and not all(map(finite, values))):
            with np.errstate(invalid="ignore", over="ignore"):
                difference(cell.copy, values, [t.weight for t, _ in arrived], out=cell.room)
            cell.change, cell.received = cell.room, []

    def merge(self, cell: SlotState) -> None:
        """Mix a cell whose messages are complete into the present values."""
        place, slot, stage = cell.cell.place, cell.slot, self._stage
        with self._seat.values.opened(place, self._slots) as views:
            now = views[slot]
            sent = now if cell.copy is None else cell.copy
            arrived: Arrived = ()
            passes = policy_of(self._seat.nan_policy, slot) != "raise"
            with np.errstate(invalid="ignore"):  # the policy decides about what is not finite
                if cell.change is not None and slot in views.gathered:
                    add(now, cell.change, out=now)  # The next copy must not keep its padding.
                elif cell.change is not None:
                    passes |= _add_change(cell, now, cell.change, sent)
                else:
                    arrived = self._arrived(cell, sent)
                    self._method.apply(self._state, self._arrival(cell, sent, arrived), views)
            if not (passes or finite(now)):
                unit = self._seat.grid(stage.grid).units[place.unit]
                raise refusal(f"{self._where}, segment {unit!r}", self._seat.node, sent, arrived)
            if cell.cell.width:
                self._narrow.bound(cell, now)
                self._narrow.learn(cell)

    def _arrived(self, cell: SlotState, sent: Array) -> Arrived:
        """The values that may be mixed."""
        if cell.cell.width:
            self._narrow.read(cell)
        if policy_of(self._seat.nan_policy, cell.slot) == "skip":
            return healthy(self._where, self._stage, sent, cell.received)
        return cell.received

    def _arrival(self, cell: SlotState, sent: Array, arrived: Arrived) -> Arrival:
        return Arrival(
            self._stage,
            cell.slot,
            cell.cell.place.unit,
            tuple(t.peer for t, _ in arrived),
            tuple(t.weight for t, _ in arrived),
            sent,
            [values for _, values in arrived],
            self._notes,
            self._own_note,
            self._round.number,
        )


def _add_change(cell: SlotState, now: Array, change: Array, sent: Array) -> bool:
    """x ← x + change; returns True if x is known to be finite.

    The program waits meanwhile. So one pass also checks x and copies it for the next round, if
    peers no longer need the last copy.
    """
    cell.renewed = not cell.cell.pending and loops.fit(change, now, sent)
    if cell.renewed:
        return loops.run("add_twice", (), change, now, sent)
    add(now, change, out=now)
    return False
