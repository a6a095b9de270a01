"""Reads what saved states of version 1 hold in another way than today's.

Version 1 has had three meanings:

1. ``quasi_global`` kept its momentum in arrays of its own, and the optimizer's buffers held the
   local one between two steps. A cell ended where the dtype changed, and at a largest size in
   memory.
2. The state has an entry ``distances``. A cell also ends where a large parameter begins.
3. A cell ends where its message has a largest size, so that with fewer bits it is larger in memory.

An exchange in flight was saved cell by cell, without a word about the cells. The last two meanings
can be told apart by the values: only with the right cells they are near those of the model.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from itertools import groupby
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import ChunkGrid, Layout, owner, require_aligned
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.arithmetic.chunks import (
    ChunkState,
    SentSnapshot,
    cut,
    largest_chunk,
    on_wire,
)
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.methods.plan import Round
from gossip_hvd.methods.quasi_global import START, QuasiGlobalState

BYTE = np.dtype(np.uint8)


def is_first(plain: Mapping[str, Any]) -> bool:
    """Whether a state has the first meaning."""
    return plain.get("version") == 1 and "distances" not in plain


def completed(start: Any, saved: Any, *, first: bool) -> Any:
    """A method's saved state, with the fields that were added after it was saved.

    Optional fields get their defaults, and each ``quasi_global`` says where it keeps its momentum.

    Args:
        start: any state of the same method.
        saved: plain values; what is damaged stays so.
        first: whether the state has the first meaning.
    """
    if isinstance(start, tuple) and isinstance(saved, list | tuple) and len(start) == len(saved):
        return [completed(*pair, first=first) for pair in zip(start, saved, strict=True)]
    if not (is_dataclass(start) and isinstance(saved, Mapping)):
        return saved
    found = {k: completed(getattr(start, f"{k}", None), v, first=first) for k, v in saved.items()}
    found = {f.name: f.default for f in fields(start) if f.metadata.get("optional")} | found
    return {"in_replicas": first, **found} if isinstance(start, QuasiGlobalState) else found


def holds_momentum(plain: Mapping[str, Any]) -> bool:
    """Whether a state has a momentum of ``quasi_global`` that the optimizer's state lacks."""

    def says_so(state: Any) -> bool:
        if isinstance(state, Mapping):
            return bool(state.get("in_replicas")) or says_so([*state.values()])
        return isinstance(state, list | tuple) and any(map(says_so, state))

    return START in plain.get("replicas", {}) and (is_first(plain) or says_so(plain.get("state")))


def snapshot_of(
    entry: Mapping[str, Any], note: Array, ctx: RankContext, round_: Round, *, first: bool
) -> SentSnapshot:
    """An exchange that was in flight.

    Args:
        entry: the state's ``in_flight``.
        note: the node's note.
        ctx: the rank's.
        round_: what was in flight.
        first: whether the state has the first meaning.

    Raises:
        CheckpointError: if the values are not those of this round.
    """
    values, found = entry.get("values"), {}
    for cell, grid in _grids(ctx, entry.get("chunk_bytes"), first=first).items():
        states = _states(ctx, round_, grid)
        sizes = [state.format.copied for state in states]
        if isinstance(values, np.ndarray) and (values.dtype, values.shape) == (BYTE, (sum(sizes),)):
            for state, part in zip(states, cut(values, sizes), strict=True):
                state.outgoing = part
            found[cell] = states
    if not found:
        raise CheckpointError("the saved in_flight['values'] do not fit the model.")
    cell = min(found, key=lambda cell: _distance(ctx, found[cell]))
    return replace(
        SentSnapshot.of(note, found[cell]), limit=cell if ctx.wire_dtype in WIDTHS else None
    )


def _grids(ctx: RankContext, largest: Any, *, first: bool) -> dict[int, ChunkGrid]:
    """The cells that a state may have had, by their limit, if its messages had this one."""
    layout, sizes, wire = ctx.layout, ctx.cluster.node_sizes, ctx.wire_dtype
    try:
        require_aligned("chunk_bytes", largest)
    except (ConfigError, TypeError) as error:
        raise CheckpointError(f"the saved in_flight is damaged: {error}") from None
    if first:
        return {largest: _with_runs(layout).segment_grid(sizes, largest)}
    larger = min((largest_chunk(largest, f.dtype, wire) for f in layout.fields), default=largest)
    return {cell: layout.segment_grid(sizes, cell) for cell in (largest, larger)}


def _with_runs(layout: Layout) -> Layout:
    """The same addresses with one field for each run of parameters of one dtype."""
    runs = groupby(zip(layout.fields, layout.offsets, strict=True), lambda pair: pair[0].dtype)
    first = [next(run) for _, run in runs]
    offsets = [start for _, start in first]
    fields = [
        replace(field, size=(stop - start) // field.itemsize)
        for (field, start), stop in zip(first, [*offsets[1:], layout.nbytes], strict=True)
    ]
    return replace(layout, fields=tuple(fields), offsets=tuple(offsets))


def _states(ctx: RankContext, round_: Round, grid: ChunkGrid) -> list[ChunkState]:
    """This rank's cells of a round, in the order in which they were saved."""
    cells: dict[int, dict[str, ChunkState]] = {}
    for stage in round_.stages:
        for transfer in (*stage.receives, *stage.sends):
            for cell in grid.by_unit[transfer.unit]:
                if owner(cell, ctx.layout.nbytes, ctx.ranks) == ctx.index:
                    wire = ctx.wire_dtype if stage.rule == "mix" else None
                    # Rows ran across tensors then.
                    state = ChunkState(transfer.slot, on_wire(cell, transfer.slot, wire))
                    cells.setdefault(cell.index, {}).setdefault(transfer.slot, state)
    return [state for slots in cells.values() for state in slots.values()]


def _distance(ctx: RankContext, states: list[ChunkState]) -> float:
    """How far what was sent is from the values that the model has now.

    A value counts 1 at most, so that one that is infinite does not hide all others.
    """
    ctx.values.memory.load({state.slot for state in states})
    total = 0.0
    for state in states:
        assert state.outgoing is not None
        copy, _ = state.format.parts(state.outgoing)
        with ctx.values.opened(state.format.place) as views, np.errstate(all="ignore"):
            now = views[state.slot].astype(state.format.wide)
            total += float(np.fmin(np.abs(copy.astype(now.dtype) - now), 1).sum())
    return total
