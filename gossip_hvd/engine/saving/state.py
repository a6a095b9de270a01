"""Saves the engine's state as plain values, and checks saved values before they are used.

The values are numbers, strings, lists and flat ``uint8`` arrays, so loading needs no pickle. Of an
exchange in flight, what this rank has sent is saved. A round is a function of its number, so after
a restart every rank sends the same again and receives what it would have received. So saving does
not wait for other ranks and does not change the run, and a restarted run has the same bits.

A state whose meaning changes gets a new ``VERSION``; ``migration.py`` converts the older ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, is_dataclass
from itertools import chain
from typing import Any

import numpy as np

from gossip_hvd.allreduce.running_rms import SavedRms
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.arithmetic.chunks import SentSnapshot
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.factor_exchange import SavedFactor
from gossip_hvd.engine.flights.stage import chunks_of
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.saving.checking import (
    LARGEST,
    as_bytes,
    fingerprint,
    is_number,
    kind_of,
    number_or_none,
    require_same,
    take,
)
from gossip_hvd.engine.saving.migration import migrated
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods.contract import Context, State, restored
from gossip_hvd.methods.drift_correction import AHEAD
from gossip_hvd.methods.plan import Round
from gossip_hvd.methods.recipes import AUTO
from gossip_hvd.methods.sparse import MILDEST, STRONGEST, Sparse

VERSION = 3

REMEDY = (
    "Build the same model, optimizer and method on the same nodes, or restore with merge=True, "
    "which starts all nodes from their mean."
)


@dataclass(frozen=True)
class Saved:
    """A state that fits its engine.

    Attributes:
        round: how many rounds have started.
        state: the method's.
        begun: whether the method's arrays have their first values.
        loss: last reported.
        rates: last reported.
        arrays: this rank's share of the method's own arrays, by name; empty if another rank's.
        replicas: the method's arrays that are whole on every rank; empty if another rank's.
        distances: what ``Distances.rows`` held; empty if that is not known.
        snapshot: what the exchange in flight had sent; None if there was none.
        ahead: the array of ``drift_correction`` during that exchange; None without one.
        deferred: by slot, the values before and after the rounds that ran outside of a step; the
            next step takes them over.
        chosen: what ``"auto"`` had chosen; None if nothing.
        tuning: what ``Tuner.stored`` returned.
        edits: what ``Edits.saved`` returned; empty if that is not known.
        lr_correction: its factor and measurement; None unless both jobs have that option.
        rms: the running RMS of a normalized all-reduce; None if there was none.
        buffers: by slot, values that replace the optimizer's loaded ones; see ``migration.py``.
    """

    round: int
    state: State
    begun: bool
    loss: float | None
    rates: float | list[float] | None
    arrays: dict[str, Bytes]
    replicas: dict[str, Bytes]
    distances: Bytes
    snapshot: SentSnapshot | None
    ahead: Bytes | None
    deferred: dict[str, tuple[Bytes, Bytes]]
    chosen: Any
    tuning: list[Any]
    edits: dict[str, Bytes]
    lr_correction: SavedFactor | None
    rms: SavedRms | None
    buffers: dict[str, Bytes]


def plain_state(engine: Engine) -> dict[str, Any]:
    """The state from which an engine can continue, as plain values and copies of arrays.

    Call it where no round is pending.
    """
    assert not engine.pending, "run the pending rounds first: peers wait for a round"
    engine.lead.cancel()
    ctx, values, snapshot = engine.ctx, engine.ctx.values, engine.rounds.sent_snapshot
    return {
        "version": VERSION,
        "method": engine.method.name,
        "options": engine.method.options(),
        "seed": engine.state.seed,
        "nodes": [list(ranks) for ranks in ctx.cluster.nodes],
        "rank": ctx.rank,
        "layout": fingerprint(ctx.layout),
        "round": engine.number,
        **({"stripes": len(ctx.shard)} if len(ctx.shard) > 1 else {}),
        **({"chosen": chosen.stored()} if (chosen := engine.tuner.chosen) else {}),
        **({"auto": tuning} if (tuning := engine.tuner.stored()) else {}),
        **({"edits": engine.edits.saved()} if engine.edits else {}),
        **({"lr_correction": engine.lr_correction.saved().plain()} if engine.lr_correction else {}),
        **({"rms": rms._asdict()} if (rms := ctx.rms.saved()) else {}),
        "state": asdict(engine.state),
        "mass": engine.method.mass(engine.state, engine.number),
        "begun": engine.scheduler.begun,
        "loss": engine.loss,
        "rates": list(values.rates) if isinstance(values.rates, Sequence) else values.rates,
        "arrays": {name: array.copy() for name, array in values.arrays.items()},
        "replicas": {name: array.copy() for name, array in values.replicas.items()},
        "distances": ctx.distances.rows.copy().view(np.uint8),
        "deferred": {
            slot: {"then": deferred.then[slot].copy(), "now": deferred.now[slot].copy()}
            for slot in deferred.now
        }
        if (deferred := engine.deferred) is not None
        else None,
        "in_flight": None
        if snapshot is None
        else {
            **_wire(engine),
            "note": snapshot.note.tolist(),
            "values": snapshot.values,
            "cells": list(snapshot.starts),
            "written": snapshot.written,
            **({AHEAD: ahead} if (ahead := engine.rounds.saved_ahead()) is not None else {}),
        },
    }


def set_state(engine: Engine, saved: Saved) -> None:
    """Continue a drained engine from a saved state; all ranks must call."""
    engine.take_over_tuning(saved.tuning, saved.chosen)
    values = engine.ctx.values
    engine.continue_at(saved.round, begun=saved.begun)
    engine.state = saved.state
    engine.loss, values.rates = saved.loss, saved.rates
    for mine, theirs in ((values.arrays, saved.arrays), (values.replicas, saved.replicas)):
        for name, array in theirs.items():
            np.copyto(mine[name], array)
    for slot, array in saved.buffers.items():
        values.memory.load([slot])
        values.memory.write(slot, 0, array.nbytes, array)
        values.memory.save([slot])
    if engine.method.needs.lead:
        engine.lead.restored()
    # With another wire or other chunks the distances are unknown again, as in the first round.
    rows, known = engine.ctx.distances.rows, saved.distances
    rows[...] = known.view(np.float32) if known.nbytes == rows.nbytes else np.inf
    if engine.edits:
        engine.edits.restore(saved.edits)
    if saved.deferred:
        engine.defer()
        deferred = engine.deferred
        assert deferred is not None
        for slot, (then, now) in saved.deferred.items():
            np.copyto(deferred.then[slot], then)
            np.copyto(deferred.now[slot], now)
    if saved.snapshot is not None:
        engine.rounds.resend_snapshot(saved.snapshot, saved.ahead)
    engine.ctx.rms.restore(saved.rms)
    if engine.lr_correction:
        engine.lr_correction.restore(saved.lr_correction)


def begin_at(engine: Engine, number: int) -> None:
    """Continue with round ``number``, and the method's state of the first round."""
    if type(number) is not int or not 0 <= number < LARGEST:
        raise CheckpointError(f"the saved state's round is {number!r:.40}.")
    state = engine.state
    engine.continue_at(number)
    engine.state = engine.method.start(state.nodes, state.segments, state.seed)
    if engine.lr_correction:
        engine.lr_correction.restart(number)


def _wire(engine: Engine) -> dict[str, Any]:
    """What the bytes of an exchange in flight depend on."""
    ctx = engine.ctx
    return {
        "timing": engine.timing,
        "wire_dtype": ctx.wire_dtype,
        "nodes": [list(ranks) for ranks in ctx.cluster.nodes],
    }


# Reading ---------------------------------------------------------------------------------------


def checked(plain: Any, engine: Engine, earlier_layouts: Sequence[Layout] = ()) -> Saved:
    """The saved state, after a check that everything in it fits this engine.

    Args:
        plain: what ``plain_state`` returned, perhaps in another process; it may be damaged.
        engine: the one that will continue from it.
        earlier_layouts: those in which earlier releases have saved the engine's parameters.

    Raises:
        CheckpointError: names the first entry that is missing, damaged or does not fit.
    """
    if not isinstance(plain, Mapping):
        raise CheckpointError(f"a saved state is a dictionary, and this is a {kind_of(plain)}.")
    version = take(plain, "version", int)
    if not 1 <= version <= VERSION:
        raise CheckpointError(
            f"a saved state of version {version}; this gossip_hvd reads versions 1 to {VERSION}."
        )
    plain, buffers = migrated(plain, engine, earlier_layouts)
    if engine.tuner.changes_options:  # Check it against a copy that has the saved choice.
        engine = engine.with_choice_in(plain)
    ctx, method = engine.ctx, engine.method
    plain = _with_sparse_defaults(plain, engine)
    nodes = [list(ranks) for ranks in ctx.cluster.nodes]
    expected = {
        "method": method.name,
        "options": method.options(),
        "layout": fingerprint(ctx.layout),
        "nodes": nodes,
        "seed": engine.state.seed,
    }
    differs = "the saved state differs in its {key}: saved {there}, here {here}. " + REMEDY
    require_same(plain, expected, differs)
    number = take(plain, "round", int)
    if not 0 <= number < LARGEST:
        raise CheckpointError(f"the saved state's round is {number}.")
    own = _own(plain, ctx.rank)
    _require_stripes(plain, len(ctx.shard))
    state = take(plain, "state", Mapping)
    _require_state(engine.state, state, "state")
    if isinstance(method, Sparse) and not MILDEST <= state["ratio"] <= STRONGEST:
        raise CheckpointError(f"the saved state.ratio is {state['ratio']}.")
    begun = take(plain, "begun", bool)
    replicas = _arrays(plain, "replicas", ctx.values.replicas) if own else {}
    snapshot = _read_snapshot(plain, engine, number, state)
    return Saved(
        number,
        restored(engine.state, state),
        begun and own,
        number_or_none(plain, "loss"),
        _rates(plain, len(ctx.layout.fields)),
        _arrays(plain, "arrays", ctx.values.arrays) if own else {},
        replicas,
        _distances(plain) if own else np.empty(0, np.uint8),
        snapshot,
        _ahead(plain, ctx),
        _deferred(plain, engine),
        engine.tuner.chosen,
        engine.tuner.stored(),
        _edits(plain if own else {}, engine),
        SavedFactor.read(take(plain, "lr_correction", Mapping), is_own=own)
        if engine.lr_correction and "lr_correction" in plain
        else None,
        _rms(plain, ctx.rms.size),
        {slot: as_bytes(one, ctx.layout.nbytes, slot) for slot, one in buffers.items()},
    )


def _with_sparse_defaults(plain: Mapping[str, Any], engine: Engine) -> Mapping[str, Any]:
    """Accept a state from before ``"auto"`` or version 3 was chosen, as ``run`` may by default.

    The run keeps the ratio and the version that it had, which are in its state.
    """
    method, options = engine.method, plain.get("options")
    if not (isinstance(method, Sparse) and isinstance(options, Mapping)):
        return plain
    if method.compression_ratio == AUTO:
        options = {**options, "compression_ratio": AUTO}
    if method.version == 3 and options.get("version") == 2:
        options = {**options, "version": 3}
    return {**plain, "options": options}


def _own(plain: Mapping[str, Any], rank: int) -> bool:
    """Whether the state is this rank's; refuses another rank's if it holds what differs by rank."""
    theirs = take(plain, "rank", int)
    if theirs == rank:
        return True
    differs = [key for key in ("arrays", "replicas", "in_flight", "deferred") if plain.get(key)]
    if differs or plain.get("mass") != 1.0:
        raise CheckpointError(
            f"this is the state of rank {theirs}, loaded by rank {rank}, and it holds what each "
            f"rank has of its own ({', '.join(differs or ['mass'])}): let every rank save and "
            "load its own, as save_checkpoint and restore do."
        )
    return False


def _require_stripes(plain: Mapping[str, Any], here: int) -> None:
    """Refuse a shard of other ranges: it may have the same size, and other weights' values."""
    there = take(plain, "stripes", int) if "stripes" in plain else 1
    if there != here and (plain.get("arrays") or plain.get("in_flight")):
        raise CheckpointError(
            f"the saved state differs in the stripes of this rank's shard: saved {there}, here "
            f"{here}. Only a job with sites has several. {REMEDY}"
        )


def _require_state(start: Any, plain: Any, where: str) -> None:
    """Raise an error if a value's type is not that in the method's first state."""
    if is_dataclass(start):
        names = [f.name for f in fields(start)]
        if not isinstance(plain, Mapping) or set(plain) != set(names):
            raise CheckpointError(f"the saved {where} is not one of {type(start).__name__}.")
        for name in names:
            _require_state(getattr(start, name), plain[name], f"{where}.{name}")
            if name in ("nodes", "segments", "seed") and plain[name] != getattr(start, name):
                raise CheckpointError(f"the saved {where}.{name} is {plain[name]!r}. {REMEDY}")
        return
    if isinstance(start, tuple):
        if not isinstance(plain, list | tuple) or len(plain) != len(start):
            raise CheckpointError(f"the saved {where} has not {len(start)} entries.")
        for i, (one, value) in enumerate(zip(start, plain, strict=True)):
            _require_state(one, value, f"{where}[{i}]")
        return
    fits = is_number(plain) if is_number(start) else type(plain) is type(start)
    if not fits:
        raise CheckpointError(f"the saved {where} is a {kind_of(plain)}, not a {kind_of(start)}.")


def _arrays(plain: Mapping[str, Any], key: str, mine: Mapping[str, Bytes]) -> dict[str, Bytes]:
    theirs = take(plain, key, Mapping)
    if set(theirs) != set(mine):
        raise CheckpointError(
            f"the saved {key} are {sorted(map(str, theirs))}, here they are {sorted(mine)}."
        )
    return {n: as_bytes(theirs[n], mine[n].nbytes, f"{key}[{n!r}]") for n in mine}


def _rms(plain: Mapping[str, Any], size: int) -> SavedRms | None:
    """The entry ``rms``, of a model with so many values; only a normalized all-reduce saves it."""
    if "rms" not in plain:
        return None
    entry = take(plain, "rms", Mapping)
    spans, rounds = take(entry, "spans", list), take(entry, "rounds", int)
    for span in spans:
        is_pair = isinstance(span, list) and [*map(type, span)] == [int, int]
        if not (is_pair and 0 <= span[0] <= span[1] <= size):
            raise CheckpointError("the saved rms['spans'] are not ranges of this model.")
    nbytes = 2 * sum(stop - start for start, stop in spans)
    return SavedRms(rounds, spans, as_bytes(entry.get("squares"), nbytes, "rms['squares']"))


def _edits(plain: Mapping[str, Any], engine: Engine) -> dict[str, Bytes]:
    """The entry ``edits``, if both jobs look for edited weights."""
    if "edits" not in plain or engine.edits is None:
        return {}
    theirs, sizes = take(plain, "edits", Mapping), engine.edits.sizes
    return {n: as_bytes(theirs[n], sizes[n], f"edits[{n!r}]") for n in sizes if n in theirs}


def _distances(plain: Mapping[str, Any]) -> Bytes:
    found = take(plain, "distances", np.ndarray)
    return as_bytes(found, found.nbytes, "distances")


def _read_snapshot(
    plain: Mapping[str, Any], engine: Engine, number: int, state: Mapping[str, Any]
) -> SentSnapshot | None:
    entry = take(plain, "in_flight", object)
    if entry is None:
        return None
    if not isinstance(entry, Mapping):
        raise CheckpointError(f"the saved in_flight is a {kind_of(entry)}.")
    differs = (
        "an exchange was in flight with {key}={there}, here it is {here}. Use the same, or save "
        "with drain=True."
    )
    require_same(entry, _wire(engine), differs)
    note = take(entry, "note", list)
    after, method = restored(engine.state, state), engine.method
    plan = engine.rounds.plan(max(0, number - 1), after)
    numbers = len(note) == len(method.note(after, plan.number, Context()))
    numbers = numbers and all(map(is_number, note))
    if number < 1 or not engine.scheduler.is_delayed(plan) or not numbers:
        raise CheckpointError(f"the saved in_flight does not fit round {number - 1}.")
    return SentSnapshot(
        np.asarray(note, np.float64), _sent(entry, engine.ctx, plan), *_written(entry)
    )


def _ahead(plain: Mapping[str, Any], ctx: RankContext) -> Bytes | None:
    """The entry ``ahead`` of the exchange in flight, which only ``drift_correction`` saves."""
    entry = plain["in_flight"] or {}
    nbytes = sum(span.nbytes for span in ctx.shard)
    return as_bytes(entry[AHEAD], nbytes, f"in_flight[{AHEAD!r}]") if AHEAD in entry else None


def _sent(entry: Mapping[str, Any], ctx: RankContext, plan: Round) -> dict[str, Bytes]:
    """By slot, the values that were in flight; none if the loaded ones are to be sent."""
    if take(entry, "values", object) is None:
        return {}
    sizes: dict[str, int] = {}
    for stage in plan.stages[:1]:  # A second one follows from it.
        for state in chain.from_iterable(chunks_of(ctx, stage).values()):
            sizes[state.slot] = sizes.get(state.slot, 0) + state.format.seen
    theirs = take(entry, "values", Mapping)
    if set(theirs) != set(sizes):
        raise CheckpointError(f"the saved in_flight has values of {sorted(map(str, theirs))}.")
    return {
        n: as_bytes(theirs[n], size, f"in_flight['values'][{n!r}]") for n, size in sizes.items()
    }


def _written(entry: Mapping[str, Any]) -> tuple[tuple[int, ...], Bytes]:
    """Where the chunks in flight begin, and their quantized messages."""
    starts, written = take(entry, "cells", list), take(entry, "written", np.ndarray)
    if not all(type(start) is int for start in starts):
        raise CheckpointError("the saved in_flight['cells'] are not whole numbers.")
    return tuple(starts), as_bytes(written, written.nbytes, "in_flight['written']")


def _deferred(plain: Mapping[str, Any], engine: Engine) -> dict[str, tuple[Bytes, Bytes]]:
    """The entry ``deferred``: by slot, the values before and after rounds outside of a step."""
    entry = take(plain, "deferred", object)
    if entry is None:
        return {}
    known, nbytes = engine.method.writes, engine.ctx.layout.nbytes
    if not isinstance(entry, Mapping) or not set(entry) <= set(known):
        raise CheckpointError(f"the saved deferred is not one of the slots {', '.join(known)}.")
    found = {}
    for slot, pair in entry.items():
        if not isinstance(pair, Mapping) or set(pair) != {"then", "now"}:
            raise CheckpointError(f"the saved deferred[{slot!r}] has no 'then' and 'now'.")
        then, now = (
            as_bytes(pair[k], nbytes, f"deferred[{slot!r}][{k!r}]") for k in ("then", "now")
        )
        found[slot] = (then, now)
    return found


def _rates(plain: Mapping[str, Any], count: int) -> float | list[float] | None:
    rates = take(plain, "rates", object)
    if isinstance(rates, list) and len(rates) == count and all(map(is_number, rates)):
        return [float(rate) for rate in rates]
    if isinstance(rates, list):
        raise CheckpointError(f"the saved rates are not {count} numbers.")
    return number_or_none(plain, "rates")
