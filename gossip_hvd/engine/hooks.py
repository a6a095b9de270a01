"""Calls of a method outside an exchange: its context, first values, hooks, and other weights."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.layout import Cell
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.seat import Seat
from gossip_hvd.engine.values import Values
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Arrival, Context, Method, State
from gossip_hvd.methods.plan import WEIGHTS, Stage


def reported(
    method: Method, rates: float | Sequence[float] | None, loss: float | None, timing: str
) -> Context:
    """The reports that the method may read.

    Raises:
        ConfigError: if it needs one that has not been reported.
    """
    if method.needs_rate and rates is None:
        raise ConfigError(
            f"method {method.name!r} needs the learning rate, and nobody has reported it: call "
            "engine.learn(rates) before each step (the optimizer wrappers do)."
        )
    if method.needs_loss and loss is None:
        raise ConfigError(
            f"method {method.name!r} needs the loss: call optimizer.gossip.report_loss(loss) "
            "before backward (Keras's fit tells it itself)."
        )
    rate = rates if rates is None or isinstance(rates, float) else max(rates)
    return Context(rate, loss, timing)


def begin(seat: Seat, method: Method, state: State, number: int) -> None:
    """Give the method's own arrays their first values, before this round."""
    values = seat.values
    for array in (*values.arrays.values(), *values.replicas.values()):
        array[...] = 0
    if "begin" in method.hooks and len(seat.cluster.nodes) > 1:
        values.memory.load((*method.writes, *method.reads))
        for cell in seat.share_cells():
            with values.opened(cell) as slots:
                method.begin(state, number, slots)


def call(name: str, seat: Seat, method: Method, state: State, number: int) -> None:
    """Call one hook of the method with whole slots."""
    values = seat.values
    values.memory.load((*method.writes, *method.reads))
    with values.whole(method.writes) as parts:
        getattr(method, name)(state, number, parts)
    values.memory.save(method.writes)


def prune(seat: Seat) -> None:
    """Clear the method's arrays where a weight is zero, or they would bring a pruned one back."""
    values, share, layout = seat.values, seat.share, seat.layout
    for field, offset in zip(layout.fields, layout.offsets, strict=True):
        start, stop = max(offset, share.start), min(offset + field.nbytes, share.stop)
        if start < stop:
            weights = values.of(WEIGHTS, Cell(-1, -1, start, stop, field.dtype))
            for array in values.arrays.values() if (zero := weights == 0).any() else ():
                array[start - share.start : stop - share.start].view(weights.dtype)[zero] = 0


def copied(
    values: Values,
    cells: Sequence[tuple[Cell, Array]],
    method: Method,
    state: State,
    number: int,
) -> None:
    """Show the method a broadcast as an average's last stage; ``cells`` have the old weights."""
    note = np.asarray(method.note(state, number, Context()), np.float64)
    stage = Stage((), (), "parts", "copy")
    for cell, old in cells:
        with values.opened(cell) as slots:
            new, slots[WEIGHTS] = slots[WEIGHTS], old
            arrival = Arrival(stage, WEIGHTS, 0, (0,), (1.0,), old, [new], {0: note}, note, number)
            method.apply(state, arrival, slots)
