"""What an average, a broadcast, a load, a mask or an edit does to the state of every method.

The engine and the vectorised simulation run side by side, and must keep the same bits.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from repeats import in_turn
from rows import OPTIMIZERS, ROWS, SEED, SIZES, SLOTS, Row, cluster_of, losses_at

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.engine.weights.edits import Edits
from gossip_hvd.methods import METHODS, SGP, DiLoCo, Pull, Schedule
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation, VectorSimulation

NODES, RATE = 3, 0.02
SHAPES = ((32, 40), (16,))
FIELDS = [Field(f"p{i}", "float64", math.prod(s), 8, f"{i}", s) for i, s in enumerate(SHAPES)]
LAYOUT, SIZE = Layout.blocks(FIELDS), sum(map(math.prod, SHAPES))

EVERY = {name: ROWS[name] for name in METHODS} | {
    "slowmo over sgp": ROWS["slowmo over sgp"],
    "pull over noloco": Row(Pull(ROWS["noloco"].method), ROWS["none"].dense),
    "diloco later": Row(Schedule({0: "allreduce", 1: DiLoCo(period=2)}), ROWS["none"].dense),
}
CASES = [(name, timing) for name, row in EVERY.items() for timing in row.method.timings]
ANCHORED = [case for case in CASES if EVERY[case[0]].method.anchored]
FEW = [("diloco", "atc"), ("gossip_diloco", "awc")]


def draw(seed: int, *shape: int) -> Any:
    return np.random.default_rng(seed).normal(size=(*shape, SIZE))


class Both:
    """Nodes that descend to optima of their own, in both simulations."""

    def __init__(self, name: str, timing: str, *, alike: bool = False, steps: int = 4) -> None:
        self.row, self.steps = EVERY[name], 0
        made = cluster_of(SIZES[NODES]), self.row.method.fitted(self.row.optimizer), LAYOUT
        options = {"seed": SEED, "slots": SLOTS, "timing": timing}
        self.sim, self.fast = Simulation(*made, **options), VectorSimulation(*made, **options)
        self.sim.board.slowest = 1
        self.optima, self.mask = draw(1) + (not alike) * 0.3 * draw(2, NODES), np.ones(SIZE)
        self.set(draw(3))
        self.train(steps)

    def set(self, rows: Any, slot: str = WEIGHTS) -> None:
        self.fast.values(slot)[...] = rows
        self.sim.fill(self.fast.values(slot), slot)

    def train(self, steps: int) -> Any:
        for _ in range(steps):
            step = OPTIMIZERS[self.row.optimizer](RATE), RATE, losses_at(self.steps, NODES)
            self.sim.train(lambda node, x: self.mask * (x - self.optima[node]), *step)
            self.fast.train(lambda X: self.mask * (X - self.optima), *step)
            self.steps += 1
        return self.weights()

    def call(self, name: str, *arguments: Any) -> Any:
        for one in (self.sim, self.fast):
            getattr(one, name)(*arguments)
        return self.weights()

    def weights(self) -> Any:
        np.testing.assert_array_equal(self.fast.values(), self.sim.nodes())
        return self.sim.nodes()

    def hold(self, mask: Any) -> None:
        """No gradient and no history of the optimizer moves the other weights from now on."""
        self.mask = mask
        for slot in SLOTS:
            self.set(self.sim.nodes(slot) * mask, slot)

    def arrays(self) -> dict[str, Any]:
        return {name: array.copy() for name, array in self.fast.rounds.table.arrays.items()}


def in_turns(cases: list[tuple[str, str]], values: list[str]) -> list[tuple[str, str, str]]:
    """Each case with one of the values; ``make soak`` has all."""
    return [(*case, value) for i, case in enumerate(cases) for value in in_turn(values, i)]


LOADS = ["load", "load on the root, broadcast", "average, load", "load, average"]


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(
    ("name", "timing", "how"),
    sorted({*in_turns(CASES, LOADS), *((*case, how) for case in FEW for how in LOADS)}),
)
def test_nothing_of_the_old_weights_moves_those_that_were_loaded(
    name: str, timing: str, how: str
) -> None:
    both, loaded = Both(name, timing), draw(4)
    for call in how.split(", "):
        if call == "load":
            both.set(loaded)
        elif call == "load on the root":  # The other rank of its node has the old weights.
            both.sim.values(0)[...] = both.fast.values()[0] = loaded
        else:
            both.call(call)
    both.hold(np.zeros(SIZE))
    weights = both.train(4)
    # What is left otherwise are differences between nodes, which sum to zero.
    if "broadcast" not in how and not both.row.method.anchored:
        weights = both.call("average")
    np.testing.assert_allclose(weights, [loaded] * NODES, atol=1e-9)


@pytest.mark.extended
@pytest.mark.parametrize(("name", "timing"), ANCHORED)
def test_a_broadcast_after_the_first_step_leaves_nothing_of_the_first_weights(
    name: str, timing: str
) -> None:
    both = Both(name, timing, steps=0)
    both.set(draw(5, NODES))
    weights = both.train(1)
    both.call("broadcast")
    both.hold(np.zeros(SIZE))
    np.testing.assert_allclose(both.train(4), weights[[0] * NODES], atol=1e-9)


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(
    ("name", "timing", "how"),
    sorted(in_turns(CASES, ["average", "broadcast"])),
)
def test_pruned_weights_stay_zero(name: str, timing: str, how: str) -> None:
    both = Both(name, timing)
    weights = both.call(how)
    # Smaller than a step, so that no jump gives them away.
    mask = np.abs(weights[0]) > 0.03
    both.set(weights * mask)
    both.hold(mask)
    after = both.train(4)
    assert (~mask).sum() > 20
    assert not after[:, ~mask].any()
    assert after[:, mask].all()


@pytest.mark.extended
@pytest.mark.parametrize(("name", "timing"), ANCHORED)
def test_one_pruned_weight_stays_zero_and_the_others_keep_their_momentum(
    name: str, timing: str
) -> None:
    pruned, dense = Both(name, timing), Both(name, timing)
    weights, _ = pruned.call("average"), dense.call("average")
    mask = np.arange(SIZE) != np.abs(weights[0]).argmin()
    pruned.set(weights * mask)
    pruned.hold(mask)
    np.testing.assert_array_equal(pruned.train(4), dense.train(4) * mask)


# Unequal masses make nodes with the same data differ.
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(("name", "timing"), [case for case in CASES if "over sgp" not in case[0]])
def test_a_broadcast_that_changes_no_weight_changes_no_run(name: str, timing: str) -> None:
    sent, plain = Both(name, timing, alike=True), Both(name, timing, alike=True)
    sent.call("drain")
    sent.call("broadcast", 1)
    # NoLoCo's anchors follow every average.
    plain.call("average" if "noloco" in name else "drain")
    np.testing.assert_allclose(sent.train(3), plain.train(3), atol=1e-9)


@pytest.mark.parametrize(("name", "timing"), [case for case in ANCHORED if case[1] == "atc"])
def test_a_broadcast_keeps_what_an_average_keeps(name: str, timing: str) -> None:
    both = Both(name, timing, steps=5)
    weights, before = both.weights(), both.arrays()
    np.testing.assert_array_equal(both.call("broadcast", 2), weights[[2] * NODES])
    both.fast.rounds.follow("reduced")
    after = both.arrays()
    if name == "gasloc":
        before, after = ({"momentum": np.subtract(*one.values())} for one in (before, after))
    for key in before.keys() - {"outer_weights"}:
        assert before[key].any()
        np.testing.assert_allclose(after[key], before[key], atol=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize(("name", "timing"), [*FEW, ("slowmo over sgp", "atc")])
@pytest.mark.parametrize("loop", ["clips", "decays", "swaps", "validates the mean"])
def test_what_a_loop_does_in_every_step_is_no_edit(
    name: str, timing: str, loop: str, caplog: Any
) -> None:
    both = Both(name, timing, steps=0)
    both.set(np.clip(draw(3), -0.5, 0.5))
    caplog.set_level("INFO", "gossip_hvd")
    for _ in range(9):
        weights = both.train(1)
        if loop == "validates the mean":
            weights = both.call("drain")
            both.call("average")
        both.set(
            {"clips": np.clip(weights, -0.5, 0.5), "decays": 0.99 * weights}.get(
                loop, weights.astype(np.float32) / 3 * 3
            )
        )
    assert not caplog.records


@pytest.mark.parametrize(("edits", "warnings"), [(4, 0), (7, 1)])
def test_edits_that_restart_the_method_again_and_again_are_named_once(
    edits: int, warnings: int, caplog: Any
) -> None:
    both = Both("diloco", "atc")
    for seed in range(edits):
        both.set(draw(10 + seed))
        both.train(3)
    assert ["starts again" in record.message for record in caplog.records] == [True] * warnings


@pytest.mark.extended
@pytest.mark.parametrize(("name", "timing"), [*FEW, ("pull over noloco", "awc")])
def test_an_edit_on_one_node_and_after_a_resume_is_noticed(
    name: str, timing: str, caplog: Any
) -> None:
    both, resumed = Both(name, timing, steps=6), Both(name, timing, steps=0)
    for slot in (WEIGHTS, *SLOTS):
        resumed.set(both.sim.nodes(slot), slot)
    for old, new in zip(both.sim.engines, resumed.sim.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
    resumed.fast, resumed.steps = Both(name, timing, steps=6).fast, 6
    caplog.set_level("INFO", "gossip_hvd")
    weights = both.weights()
    weights[1, -16:] = 5
    both.set(weights), resumed.set(weights)
    np.testing.assert_array_equal(resumed.train(5), both.train(5))
    said = "rank 2: the program has changed the weights before round 6,"
    assert [said in line for line in caplog.messages] == [True] * 2


@pytest.mark.parametrize("way_back", ["saved", "blown up", "not finite"])
def test_a_load_counts_however_large_the_steps_before_it(way_back: str) -> None:
    """The steps of a learning rate search grow until they are as large as the way back."""
    edits, drawn = Edits(LAYOUT), np.random.default_rng(0)
    size = sum(places.size for places in edits.places)
    weights = saved = drawn.normal(size=(1, size)).astype(np.float32)
    for step in range(30):
        assert not edits.notice(weights)[0]
        largest = 0.1 if way_back == "saved" else 100.0
        weights = weights + np.float32(largest * 1.3 ** (step - 29)) * drawn.normal(
            size=(1, size)
        ).astype(np.float32)
        edits.stepped(before := weights)
    if way_back == "not finite":
        edits.stepped(before * np.float32("nan"))
    assert edits.found(saved if way_back == "saved" else saved + np.float32(0.5))[0]
    if way_back == "saved":  # An edit of this size to other weights is a part of the step.
        assert not edits.found(2 * before - saved)[0]


def test_an_average_of_momentum_leaves_the_masses_of_push_sum() -> None:
    made = cluster_of(SIZES[NODES]), SGP(), LAYOUT
    sim, fast = Simulation(*made, slots=SLOTS), VectorSimulation(*made, slots=SLOTS)
    masses = [0.5, 1.0, 1.5]
    fast.rounds.states = [replace(fast.rounds.states[0], mass=mass) for mass in masses]
    for engine in sim.engines:
        engine.state = fast.rounds.states[engine.ctx.node]
    sim.average("momentum")
    fast.average("momentum")
    assert all(engine.state.mass == masses[engine.ctx.node] for engine in sim.engines)
    assert [state.mass for state in fast.rounds.states] == masses
