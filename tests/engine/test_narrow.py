"""Wire dtypes of 8, 6 and 4 bits in the engine: the mean, the disagreement, and distant nodes."""

from __future__ import annotations

from collections.abc import Mapping

import ml_dtypes
import numpy as np
import pytest

from gossip_hvd.buffer.layout import ALIGN, Chunk, Field, Layout
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.modulo import ROW, WIDTHS, rows_of
from gossip_hvd.engine.arithmetic.chunks import largest_chunk, on_wire
from gossip_hvd.errors import StallError
from gossip_hvd.methods import Crossover, GossipGraD
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.simulated import Faults

NODES, ELEMENTS = 8, 5 * ROW + 16

timings = pytest.mark.parametrize("timing", ["atc", "awc"])
wires = pytest.mark.parametrize("wire", WIDTHS)


def disagreement(wire: str | None, timing: str, distance: float, steps: int = 40) -> float:
    """The standard deviation over nodes, divided by the size of a step; checks the mean too."""
    random = np.random.default_rng(0)
    start = random.standard_normal(ELEMENTS).astype(np.float32)
    added = distance * random.standard_normal((steps, NODES, ELEMENTS)).astype(np.float32)
    method = Crossover(peers="shift")
    sim = Simulation.of_vector(NODES, method, ELEMENTS, timing=timing, wire_dtype=wire)
    sim.fill(np.tile(start, (NODES, 1)))
    apart = []
    for step in added:

        def update(node: int, x: Array, step: Array = step) -> None:
            x += step[node]

        sim.step(update)
        apart.append(sim.nodes().std(axis=0, dtype=np.float64))
    sim.drain()
    mean = start + added.sum(axis=0, dtype=np.float64).mean(axis=0)
    assert np.abs(sim.nodes().mean(axis=0, dtype=np.float64) - mean).max() < steps * 1e-7
    return float(np.sqrt(np.mean(np.square(apart[10:])))) / distance


@pytest.mark.release
@pytest.mark.slow
@timings
@pytest.mark.parametrize("distance", [1e-4, 1e-2])
def test_nodes_stay_as_near_as_with_float32(timing: str, distance: float) -> None:
    exact = disagreement(None, timing, distance)
    assert disagreement("int8", timing, distance) < 1.02 * exact
    assert disagreement("int6", timing, distance) < 1.05 * exact
    assert disagreement("int4", timing, distance) < 1.35 * exact


@timings
@wires
def test_a_distant_node_needs_more_bytes_and_gets_correct_values(wire: str, timing: str) -> None:
    """In one step, the distance of node 1 becomes a hundred times larger."""
    sims = [
        Simulation.of_vector(2, Crossover(), ELEMENTS, timing=timing, wire_dtype=one, order=3)
        for one in (None, wire)
    ]
    random = np.random.default_rng(1)
    steps = random.uniform(-1e-3, 1e-3, (12, 2, ELEMENTS)).astype(np.float32)
    steps[8, 1, :ROW] += 0.1
    sent = []
    for step in steps:

        def update(node: int, x: Array, step: Array = step) -> None:
            x += step[node]

        for sim in sims:
            sim.step(update)
        sent.append(sims[1].engines[0].ctx.record.bytes_sent)
    for sim in sims:
        sim.drain()
    each = np.diff(sent)
    usual = WIDTHS[wire].nbytes(ELEMENTS)
    assert each[5] - usual < 4
    assert each[7:9].max() >= usual + 4 * ROW
    off = np.abs(sims[0].nodes() - sims[1].nodes()).max()
    assert off < 4 * 0.1 / WIDTHS[wire].reach


@pytest.mark.release
@pytest.mark.slow
@timings
@wires
def test_no_order_of_delivery_changes_a_bit(wire: str, timing: str) -> None:
    cluster = Cluster(((0, 1), (2,), (3, 4, 5)))
    layout = Layout.equal([Field("w", "bfloat16", 300, 2), Field("v", "float64", 600, 8)], 2)
    random = np.random.default_rng(0)
    rows = [
        [random.standard_normal((b - a) // dtype_of(d).itemsize) for a, b, d in layout.grains]
        for _ in cluster.nodes
    ]
    outcomes = set()
    for order in range(8):
        sim = Simulation(
            cluster,
            Crossover(),
            layout,
            timing=timing,
            order=order,
            slots=(),
            wire_dtype=wire,
            largest=32 * ALIGN,
        )
        sim.board.slowest = order % 9
        for rank, engine in enumerate(sim.engines):
            for (a, b, dtype), row in zip(layout.grains, rows[cluster.node_of(rank)], strict=True):
                engine.ctx.values.memory["weights"][a:b].view(dtype_of(dtype))[...] = row
        for _ in range(3):
            sim.step()
        sim.drain()
        assert sim.board.idle()
        memories = [engine.ctx.values.memory["weights"].tobytes() for engine in sim.engines]
        assert all(memories[ranks[0]] == memories[r] for ranks in cluster.nodes for r in ranks)
        outcomes.add(b"".join(memories))
    assert len(outcomes) == 1


@timings
@wires
def test_extra_memory_is_what_the_documents_say(wire: str, timing: str) -> None:
    sim = Simulation.of_vector(3, Crossover(), 50_000, timing=timing, wire_dtype=wire)
    for _ in range(3):
        sim.step()
    sim.drain()
    ctx = sim.engines[0].ctx
    share, cells = ctx.shard[0].nbytes, len(ctx.grid("segments").chunks)
    message = share * WIDTHS[wire].bits // 32 + 8 * rows_of(share // 4)
    received, sent = ctx.buffers[0].incoming.nbytes, ctx.buffers[0].outgoing.nbytes
    assert message <= received <= message + cells * (ALIGN + 8)
    assert share + message <= sent <= share + message + cells * (ALIGN + 8)


@timings
def test_who_waits_for_a_stopped_peer_names_it(timing: str) -> None:
    """The peer may stop at any point of the exchange."""
    for turns in range(1, 20):
        faults = Faults(stopped={1: turns})
        method = Crossover()
        sim = Simulation.of_vector(2, method, 1024, timing=timing, wire_dtype="int8", faults=faults)
        with pytest.raises(StallError, match=r"segment '': .* rank 1 \(node 1\)|rank 1 does not"):
            for _ in range(30):
                for engine in sim.engines:
                    engine.reduced()
                sim.run([engine.after_step() for engine in sim.engines], patience=30)


def test_a_history_keeps_the_digits_of_small_values() -> None:
    """Adam's step is m/√v, so equal errors in all v would make some steps far too large."""
    random, largest = np.random.default_rng(0), 0.0
    scale = 10 ** random.uniform(-4, 0, ROW)
    method, slots = GossipGraD().fitted("Adam"), ("gradients", "momentum", "variance")
    sim = Simulation.of_vector(4, method, ROW, slots=slots, wire_dtype="int8")

    def adam(arrays: Mapping[str, Array]) -> None:
        nonlocal largest
        g, m, v = (arrays[slot] for slot in slots)
        m[...] = 0.9 * m + 0.1 * g
        v[...] = 0.99 * v + 0.01 * g**2
        step = m / np.sqrt(v)
        largest = max(largest, np.abs(step).max())
        arrays["weights"][...] -= 1e-3 * step

    for _ in range(20):
        sim.train(lambda _, x: (scale * random.standard_normal(x.size)).astype(x.dtype), adam)
    assert largest < 3


def test_a_row_that_no_node_changes_stays_to_the_bit() -> None:
    """A frozen layer has such rows. In other rows, unchanged weights keep only their mean."""
    random = np.random.default_rng(0)
    start = random.standard_normal(3 * ROW).astype(np.float32)
    sim = Simulation.of_vector(4, Crossover(), 3 * ROW, wire_dtype="int8")
    sim.fill(np.tile(start, (4, 1)))
    changing = slice(ROW + 64, 2 * ROW)
    for _ in range(8):

        def update(_: int, x: Array) -> None:
            x[changing] += random.standard_normal(ROW - 64).astype(x.dtype)

        sim.step(update)
    after = sim.nodes()
    assert (after[:, :ROW] == start[:ROW]).all()
    assert (after[:, 2 * ROW :] == start[2 * ROW :]).all()
    beside = after[:, ROW : ROW + 64].astype(np.float64)
    assert np.abs(beside - start[ROW : ROW + 64]).max() < 0.2
    assert np.abs(beside.mean(axis=0) - start[ROW : ROW + 64]).max() < 1e-5


@timings
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_16_bit_weights_beside_changing_ones_keep_their_mean(dtype: str, timing: str) -> None:
    """Rows of an embedding that get no gradient share their quantization step with others."""
    random, kind = np.random.default_rng(0), dtype_of(dtype)
    layout = Layout.equal([Field("table", dtype, 2 * ROW, 2)], 1)
    cluster = Cluster(((0,), (1,), (2,)))
    sim = VectorSimulation(cluster, Crossover(), layout, timing=timing, wire_dtype="int4")
    start = random.normal(0, 0.02, 2 * ROW).astype(kind)
    sim.values()[...], idle = start, np.arange(2 * ROW) % 4 > 0
    for step in range(400):
        size = 2e-3 * 0.9 ** (step % 40)  # A rare token's momentum decays.
        moves = random.normal(0, size, (3, 2 * ROW)) * ~idle
        sim.values()[...] = (sim.values().astype("f4") + moves).astype(kind)
        sim.step()
    sim.drain()
    expected = start[idle].astype("f8")
    moved = sim.values().astype("f8").mean(axis=0)[idle] - expected
    assert np.linalg.norm(moved) < float(ml_dtypes.finfo(kind).eps) / 4 * np.linalg.norm(expected)


def test_no_second_moment_stays_below_the_step_of_its_row() -> None:
    """Rounding noise would leave some near zero, by whose root Adam then divides."""
    random, method = np.random.default_rng(0), GossipGraD().fitted("Adam")
    slots, scale = ("gradients", "momentum", "variance"), np.repeat([1.0, 1e-4], ROW)
    sim = Simulation.of_vector(2, method, 2 * ROW, slots=slots, wire_dtype="int4+int8")
    for _ in range(3):
        variance = scale * random.random((2, 2 * ROW))
        variance[:, ::2] = 1e-12
        sim.fill(variance, "variance")
        sim.step()
    sim.drain()
    small = (sim.nodes("variance") / scale)[:, ::2]
    assert 0.5 / WIDTHS["int8"].reach < small.min() <= small.max() < 5 / WIDTHS["int8"].reach


@pytest.mark.parametrize("wire", [None, "bfloat16", "float16", *WIDTHS])
@pytest.mark.parametrize("dtype", ["float64", "float32", "bfloat16"])
def test_a_message_has_the_same_size_on_every_wire(wire: str | None, dtype: str) -> None:
    """The largest cell fills a message, not counting the heads of its rows."""

    def message(nbytes: int) -> int:
        sent = on_wire(Chunk(0, 0, 0, nbytes, dtype), WEIGHTS, wire)
        return sent.size * sent.codec.bits // 8 if sent.encoded else sent.nbytes

    size = 64 * 1024
    cell = largest_chunk(size, dtype, wire)
    assert message(cell) <= size < message(cell + ALIGN)
