"""The saved state of gossip: a run resumes bit by bit, and a damaged state is refused."""

from __future__ import annotations

import copy
import json
from collections.abc import Callable
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from repeats import half, in_turn, repeats
from rows import CASES, ROWS, SLOTS, Quadratic, simulation, train

from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods import METHODS
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation

BEFORE, AFTER = 5, 4


def state_of(sim: Simulation) -> list[Any]:
    """All values and states of a run, for a comparison of all bits."""
    return [
        *(sim.values(rank, slot).tobytes() for rank in range(sim.cluster.size) for slot in SLOTS),
        *(sim.values(rank).tobytes() for rank in range(sim.cluster.size)),
        *({n: a.tobytes() for n, a in e.ctx.values.arrays.items()} for e in sim.engines),
        *({n: a.tobytes() for n, a in e.ctx.values.replicas.items()} for e in sim.engines),
        *((e.number, e.state, e.scheduler.begun) for e in sim.engines),
    ]


def through_json(saved: dict[str, Any]) -> dict[str, Any]:
    """The state after a file was written and read: JSON converts everything except arrays."""
    arrays: list[Any] = []

    def apart(value: Any) -> dict[str, int]:
        arrays.append(value)
        return {"array": len(arrays) - 1}

    def together(found: dict[str, Any]) -> Any:
        return arrays[found["array"]] if set(found) == {"array"} else found

    plain: dict[str, Any] = json.loads(json.dumps(saved, default=apart), object_hook=together)
    return plain


def resumed(sim: Simulation, make: Callable[..., Simulation]) -> Simulation:
    """A new job that continues from the saved states of this one."""
    other = make(order=99)
    for rank in range(sim.cluster.size):
        for slot in (WEIGHTS, *SLOTS):
            other.values(rank, slot)[...] = sim.values(rank, slot)
    states = [through_json(plain_state(engine)) for engine in sim.engines]
    found = [checked(s, engine) for s, engine in zip(states, other.engines, strict=True)]
    for engine, one in zip(other.engines, found, strict=True):
        set_state(engine, one)
    return other


def wires_of(name: str, timing: str) -> list[tuple[int, str | None]]:
    """Numbers of nodes with their wires: all for a method's latest timing, else one in turn."""
    row = ROWS[name]
    wires = [(2, None), (4, "bfloat16"), *([] if row.even else [(3, "int6")])]
    if name in METHODS and timing == row.method.timings[-1]:
        return wires
    return in_turn(wires, CASES.index((name, timing)))


@pytest.mark.extended(except_rows="^(crossover|gossip_pga|gossip_aga|gossipgrad)-a..-3-")
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "timing", "n", "wire_dtype"),
    [(*case, *wire) for case in CASES for wire in wires_of(*case)],
)
def test_a_run_resumes_bit_by_bit_during_an_exchange(
    name: str, timing: str, n: int, wire_dtype: str | None
) -> None:
    row, task = ROWS[name], Quadratic.draw(n, 1.0)

    def make(**options: Any) -> Simulation:
        sim = simulation(row, n, timing, wire_dtype=wire_dtype, largest=192, **options)
        sim.board.slowest = 1 if options else 0
        return sim

    whole, begun = make(), make(order=1)
    for t in range(BEFORE):
        train(whole, row, task, t)
        train(begun, row, task, t)
    flying = [engine.in_flight for engine in begun.engines]
    assert flying[0] == (timing == "awc") or row.method.when(BEFORE) == "reduction"
    assert len(set(flying)) == 1
    other = resumed(begun, make)
    for t in range(BEFORE, BEFORE + AFTER):
        train(whole, row, task, t)
        train(begun, row, task, t)
        train(other, row, task, t)
    for sim in (whole, begun, other):
        sim.drain()
    assert state_of(whole) == state_of(begun), "saving a state changed the run"
    assert state_of(whole) == state_of(other)


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["gossip", "crossover", "ceca", "sgp uneven"])
def test_a_state_may_be_saved_at_any_time_of_an_exchange(name: str) -> None:
    """A state contains what was sent, so it does not depend on the messages that have arrived."""
    row, n = ROWS[name], 4
    task = Quadratic.draw(n, 1.0)

    def make(**options: Any) -> Simulation:
        return simulation(row, n, "awc", largest=192, **options)

    whole = make()
    for t in range(2 * BEFORE):
        train(whole, row, task, t)
    whole.drain()
    for polls in half(range(0, 60, 4), second=name in ("gossip", "ceca")):
        part = make(order=polls)
        for t in range(BEFORE):
            train(part, row, task, t)
        for i in range(polls):
            part.engines[i * i % part.cluster.size].poll()
        other = resumed(part, make)
        for t in range(BEFORE, 2 * BEFORE):
            train(other, row, task, t)
        other.drain()
        assert state_of(whole) == state_of(other), polls


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("wire_dtype", [None, "bfloat16", "int8"])
@pytest.mark.parametrize("name", ["crossover", "averaged_momentum"])
def test_an_exchange_in_flight_is_read_whatever_the_size_of_messages(
    name: str, wire_dtype: str | None
) -> None:
    """On a narrow wire, rounding depends on the cells, so later rounds differ by its steps."""

    def make(largest: int = 1024, **options: Any) -> Simulation:
        more = {"timing": "awc", "wire_dtype": wire_dtype, "largest": largest, "slots": SLOTS}
        return Simulation.of_vector(4, ROWS[name].method, 1500, **more, **options)

    def pull(node: int, weights: Any) -> None:
        weights -= 0.1 * (weights - node)

    whole = make()
    for _ in range(BEFORE):
        whole.step(pull)
    others = [resumed(whole, partial(make, largest)) for largest in (256, 1 << 20)]
    for sim in (whole, *others):
        sim.drain()
    for sim in others:
        assert np.array_equal(sim.nodes(), whole.nodes()), "what was in flight has changed"
        for _ in range(AFTER):
            sim.step(pull)
    for _ in range(AFTER):
        whole.step(pull)
    apart = np.ptp(whole.nodes(), axis=0).max()
    for sim in others:
        difference = np.abs(sim.nodes() - whole.nodes()).max()
        assert difference <= (apart / 50 if wire_dtype == "int8" else 0)


# Damage ----------------------------------------------------------------------------------------


def engine_and_state() -> tuple[Any, dict[str, Any]]:
    row = ROWS["ceca"]
    sim = simulation(row, 4, "awc")
    for t in range(3):
        train(sim, row, Quadratic.draw(4, 1.0), t)
    return sim.engines[0], plain_state(sim.engines[0])


def nested_engine_and_state() -> tuple[Any, dict[str, Any]]:
    row = ROWS["gossip_aga"]
    sim = simulation(row, 4, "awc")
    for t in range(4):
        train(sim, row, Quadratic.draw(4, 1.0), t)
    return sim.engines[0], plain_state(sim.engines[0])


ENGINES = [engine_and_state(), nested_engine_and_state()]

anything: Any = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=5)
    | st.just(np.zeros(3, np.uint8)),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner),
    max_leaves=6,
)


def places(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """The path to every entry of nested dictionaries and lists."""
    items = value.items() if isinstance(value, dict) else ()
    if isinstance(value, list):
        items = enumerate(value)
    found = [path] if path else []
    return found + [p for key, inner in items for p in places(inner, (*path, key))]


@settings(max_examples=repeats(400), deadline=None)
@given(st.data())
def test_any_damage_to_a_state_is_named_or_harmless(data: st.DataObject) -> None:
    engine, state = data.draw(st.sampled_from(ENGINES))
    state = copy.deepcopy(state)
    for _ in range(data.draw(st.integers(1, 2))):
        *way, last = data.draw(st.sampled_from(places(state)))
        inside = state
        for key in way:
            inside = inside[key]
        if data.draw(st.booleans()):
            del inside[last]
        else:
            inside[last] = data.draw(anything)
    try:
        found = checked(state, engine)
    except CheckpointError:
        return
    assert isinstance(found.round, int)
    assert kinds(found.state) == kinds(engine.state)


def kinds(state: Any) -> Any:
    """The types of all values in a state; int and float count as one type."""
    if is_dataclass(state):
        return type(state), [kinds(getattr(state, f.name)) for f in fields(state)]
    return float if type(state) in (int, float) else type(state)


@given(anything)
def test_a_value_that_is_no_state_is_refused(value: Any) -> None:
    with pytest.raises(CheckpointError):
        checked(value, ENGINES[0][0])


def test_the_error_names_the_difference() -> None:
    engine, state = ENGINES[0]
    cases = {
        "version 4; this gossip_hvd reads versions 1 to 3": {"version": 4},
        "differs in its method: saved 'sgp', here 'ceca'": {"method": "sgp"},
        "differs in its options": {"options": {"ports": 1}},
        "differs in its nodes": {"nodes": [[0], [1]]},
        "differs in its layout": {"layout": "another"},
        "differs in its seed": {"seed": 8},
        "state of rank 5, loaded by rank 0, and it holds .*arrays, in_flight": {"rank": 5},
        "has no 'round'": None,
        "in flight with timing='atc'": {"in_flight": {**state["in_flight"], "timing": "atc"}},
        "the saved state.nodes is 5": {"state": {**state["state"], "nodes": 5}},
        "the saved state.seed is a str, not a int": {"state": {**state["state"], "seed": "7"}},
        "the saved state is not one of State": {"state": {"nodes": 4}},
        "the saved arrays are .., here they are .'others'.": {"arrays": {}},
        "the saved loss is a list, not a number": {"loss": []},
        "does not fit round 2": {"in_flight": {**state["in_flight"], "note": [1.0]}},
    }
    for message, change in cases.items():
        damaged = {**state, **(change or {})}
        if change is None:
            del damaged["round"]
        with pytest.raises(CheckpointError, match=message):
            checked(damaged, engine)


def test_the_state_of_another_rank_is_accepted_if_all_ranks_have_the_same() -> None:
    row = ROWS["crossover"]
    sim = simulation(row, 4, "atc")
    for t in range(3):
        train(sim, row, Quadratic.draw(4, 1.0), t)
    found = checked(plain_state(sim.engines[0]), sim.engines[3])
    assert (found.round, found.begun) == (3, False)
