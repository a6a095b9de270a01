"""Tensors in separate memory: one range of addresses for all, and results that wait for a step."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip_hvd.buffer.layout import ALIGN, LARGE, Field, Layout
from gossip_hvd.buffer.memory import FieldMemory, Memory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.weights.deferred import Deferred
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

SIZES = (3, 16, 1000, LARGE // 4, 5, LARGE // 4 + 7, 1, 0, 40)
"""Numbers of float32 elements: small ones, large ones with and without padding, and zero."""


def layout_of(sizes: tuple[int, ...] = SIZES, segments: int = 3) -> Layout:
    return Layout.equal([Field(f"p{i}", "float32", n, 4) for i, n in enumerate(sizes)], segments)


class Scattered(FieldMemory):
    """Memory in which each field has its own array, so ``load`` and ``save`` copy nothing."""

    def load(self, slots: Iterable[str]) -> None:
        pass

    def save(self, slots: Iterable[str]) -> None:
        pass


def scattered(layout: Layout, slots: tuple[str, ...]) -> Scattered:
    memory = Scattered(layout)
    for slot in slots:
        memory.fields[slot] = [np.zeros(f.nbytes, np.uint8) for f in layout.fields]
    return memory


sizes_ = st.lists(st.integers(0, 200), min_size=1, max_size=12).map(tuple)


@given(sizes_, st.integers(1, 4), st.data())
def test_written_bytes_are_read_again(
    sizes: tuple[int, ...], segments: int, data: st.DataObject
) -> None:
    layout = layout_of(sizes, segments)
    memory, flat = scattered(layout, (WEIGHTS,)), np.zeros(layout.nbytes, np.uint8)
    rng = np.random.default_rng(0)
    for _ in range(5):
        a, b = sorted(data.draw(st.integers(0, layout.nbytes // ALIGN)) * ALIGN for _ in range(2))
        if a == b:
            continue
        values = rng.integers(1, 255, b - a, np.uint8)
        memory.write(WEIGHTS, a, b, values)
        flat[a:b] = values
        for field, start in zip(layout.fields, layout.offsets, strict=True):
            flat[start + field.nbytes : -(-(start + field.nbytes) // ALIGN) * ALIGN] = 0
        out = np.empty(b - a, np.uint8)
        memory.read(WEIGHTS, a, b, out)
        assert out.tobytes() == flat[a:b].tobytes()
        stretch = memory.stretch(WEIGHTS, a, b)
        assert stretch is None or stretch.tobytes() == out.tobytes()
    whole = np.empty(layout.nbytes, np.uint8)
    memory.read(WEIGHTS, 0, layout.nbytes, whole)
    assert whole.tobytes() == flat.tobytes()


def test_cells_of_large_fields_use_the_memory_of_their_tensor() -> None:
    """Otherwise their bytes would be copied before each send and after each receive."""
    layout = layout_of((5, LARGE // 4, 7, LARGE // 2, 3))
    memory = scattered(layout, (WEIGHTS,))
    cells = layout.segment_grid([1, 2], 1 << 14).chunks
    in_place = sum(c.nbytes for c in cells if memory.stretch(WEIGHTS, c.start, c.stop) is not None)
    assert in_place >= LARGE + 2 * LARGE


EXAMPLES = ["crossover", "sgp", "gossip_pga", "slowmo", "decentlam", "ceca"]


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "timing"),
    [(n, t) for n in EXAMPLES for t in ("atc", "awc") if t in method_of(n).timings],
)
def test_scattered_tensors_give_the_same_bits(name: str, timing: str) -> None:
    cluster, layout = Cluster.grouped(7, 2), layout_of()
    flat, apart = (
        Simulation(cluster, method_of(name), layout, timing=timing, order=3) for _ in range(2)
    )
    for engine in apart.engines:
        engine.ctx.values.memory = scattered(layout, tuple(engine.ctx.values.memory.slots))
    rng = np.random.default_rng(5)
    start, *moves = rng.normal(size=(6, len(cluster.nodes), layout.nbytes // 4)).astype(np.float32)
    for sim in (flat, apart):
        for rank, engine in enumerate(sim.engines):
            _set(
                engine.ctx.values.memory,
                layout,
                WEIGHTS,
                inside(layout, start[cluster.node_of(rank)]),
            )
        for k, move in enumerate(moves):
            train(sim, [inside(layout, row) for row in move], loss=1.0 / (k + 1))
        sim.drain()
    for one, other in zip(flat.engines, apart.engines, strict=True):
        mine, theirs = (_get(e.ctx.values.memory, layout, WEIGHTS) for e in (one, other))
        assert mine.tobytes() == theirs.tobytes()


def train(sim: Simulation, gradients: list[Array], loss: float) -> None:
    """One step of gradient descent on every rank, for every kind of memory."""
    for rank, engine in enumerate(sim.engines):
        _set(engine.ctx.values.memory, sim.layout, GRADIENTS, gradients[sim.cluster.node_of(rank)])
        engine.learn(0.1)
        engine.loss = loss
    sim.run([steps for engine in sim.engines if (steps := engine.reduced()) is not None])
    for engine in sim.engines:
        engine.before_step()
        memory = engine.ctx.values.memory
        x, g = (_get(memory, sim.layout, slot) for slot in (WEIGHTS, GRADIENTS))
        _set(memory, sim.layout, WEIGHTS, x - np.float32(0.1) * g)
    sim.run([engine.after_step() for engine in sim.engines])


def inside(layout: Layout, values: Array) -> Array:
    """A copy of the values, in which the padding between fields is zero."""
    kept = np.zeros_like(values)
    for field, start in zip(layout.fields, layout.offsets, strict=True):
        here = slice(start // 4, start // 4 + field.size)
        kept[here] = values[here]
    return kept


def _get(memory: Memory, layout: Layout, slot: str) -> Array:
    out = np.empty(layout.nbytes, np.uint8)
    memory.read(slot, 0, layout.nbytes, out)
    return out.view(np.float32)


def _set(memory: Memory, layout: Layout, slot: str, values: Array) -> None:
    if slot in memory.slots:
        memory.write(slot, 0, layout.nbytes, values.astype(np.float32).view(np.uint8))


# Rounds that wait for a step --------------------------------------------------------------------


def deferred(under: Memory, layout: Layout) -> Deferred:
    return Deferred(under, layout, [WEIGHTS])


def test_commit_writes_the_deferred_values_bit_by_bit() -> None:
    layout = layout_of()
    memory = scattered(layout, (WEIGHTS, MOMENTUM))
    rng = np.random.default_rng(1)
    before, after = rng.normal(size=(2, layout.nbytes // 4)).astype(np.float32)
    _set(memory, layout, WEIGHTS, before)
    before = _get(memory, layout, WEIGHTS)
    waiting = deferred(memory, layout)
    _set(waiting, layout, WEIGHTS, after)
    assert _get(memory, layout, WEIGHTS).tobytes() == before.tobytes()
    _set(waiting, layout, MOMENTUM, after)
    moved = _get(memory, layout, MOMENTUM)
    assert moved.any(), "slots that are not deferred must be written directly"
    waiting.commit()
    assert _get(memory, layout, WEIGHTS).tobytes() == moved.tobytes()


def test_commit_keeps_changes_made_meanwhile() -> None:
    layout = layout_of()
    memory = scattered(layout, (WEIGHTS,))
    whole = np.arange(layout.nbytes // 4, dtype=np.float32) % 64
    _set(memory, layout, WEIGHTS, whole)
    start = _get(memory, layout, WEIGHTS)
    waiting = deferred(memory, layout)
    _set(waiting, layout, WEIGHTS, start + 8)
    _set(memory, layout, WEIGHTS, start * 2)
    waiting.commit()
    expected = scattered(layout, (WEIGHTS,))
    _set(expected, layout, WEIGHTS, start * 2 + 8)
    assert _get(memory, layout, WEIGHTS).tolist() == _get(expected, layout, WEIGHTS).tolist()


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_skipped_steps_change_weights_only_in_later_steps_and_keep_the_mean(
    timing: str,
) -> None:
    cluster, layout = Cluster.grouped(4, 1), layout_of((64, 100, 7))
    sim = Simulation(cluster, method_of("gossip"), layout, timing=timing, order=1)
    rng = np.random.default_rng(2)
    rows = rng.integers(-64, 64, (4, layout.nbytes // 4)).astype(np.float32)
    sim.fill(rows)
    expected = rows.astype(np.float64).mean(axis=0)
    for k in range(6):
        for node, engine in enumerate(sim.engines):
            engine.reduced()
            if node == k % 4:
                engine.defer()
                held = sim.values(node).copy()
            else:
                engine.commit()
                engine.before_step()
                sim.values(node)[...] += node + 1
                expected += (node + 1) / 4
        sim.run([engine.after_step() for engine in sim.engines])
        assert sim.values(k % 4).tobytes() == held.tobytes(), "weights changed without a step"
    sim.drain()
    mean = sim.nodes().astype(np.float64).mean(axis=0)
    np.testing.assert_allclose(mean, expected, rtol=0, atol=1e-4)
