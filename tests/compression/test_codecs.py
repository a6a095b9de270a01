"""Every codec, also one that only this file knows, in the engine, the simulation and the costs."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import pytest

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import CODECS, Codec
from gossip_hvd.compression.relative import RelativeCodec
from gossip_hvd.costs import Job, Speeds, predict
from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import SGP, AllReduce, Crossover, GossipGraD, method_of
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.tools.costs.rounds import bytes_sent
from gossip_hvd.topology.nodes import Cluster


class Toy(Codec):
    """The upper three bytes of a float32, after a dither that needs the key and the address."""

    bits = 24

    def nbytes(self, size):
        return 3 * size

    def encode(self, values, out, side):
        place = side.address // 4 + np.arange(values.size, dtype=np.uint32)
        words = values.astype("<f4").view("<u4") + (place + side.key % 256) % 256
        out.reshape(-1, 3)[...] = words.astype("<u4").view(np.uint8).reshape(-1, 4)[:, 1:]

    def decode(self, message, side):
        return np.pad(message.reshape(-1, 3), ((0, 0), (1, 0))).view("<f4").ravel()


class RelativeToy(RelativeCodec):
    """The arithmetic of int8, in a class that the package does not know."""

    known = CODECS["int8"]
    bits, margin, key = known.bits, known.margin, known.key
    encode, decode, coarsest = known.encode, known.decode, known.coarsest


TABLE = {
    "relative toy": (1 + 8 / 512, 0.02),
    "toy": (3, 2**-15),
    "bfloat16": (2, 2**-8),
    "float16": (2, 2**-11),
    "half": (2, 2**-11),
    "wide_half": (2, 2**-8),
    "int8": (1 + 8 / 512, 0.02),
    "int6": (0.75 + 8 / 512, 0.06),
    "int4": (0.5 + 8 / 512, 0.2),
    **{f"scaled{k}": (k / 8 + 1 / 16, 2.5 / (2 ** (k - 1) - 1)) for k in range(2, 9)},
    **{f"normalized{k}": (k / 8 + 1 / 16, 2.5 / (2 ** (k - 1) - 1)) for k in range(2, 9)},
    "five_levels": (17 / 48, 0.45),
    **{f"rotated{k}": (k / 8 + 2 / 128, 3 * 0.55**k) for k in range(2, 9)},
}
"""For each codec the bytes of a value, and a bound of its relative error in a round."""

SIZE, CLUSTER = 4096, Cluster(((0, 1), (2,), (3,), (4,)))
LAYOUT = Layout.blocks([Field(f"p{i}", "float32", SIZE // 2, 4, f"{i}") for i in range(2)])
START = np.random.default_rng(0).normal(size=(4, SIZE)).astype(np.float32)

KNOWN = {**CODECS, "toy": Toy(), "relative toy": RelativeToy()}
GOSSIP = [name for name in TABLE if KNOWN[name].gossips]
MEANS = [name for name in TABLE if not KNOWN[name].relative]


@pytest.fixture(autouse=True)
def toy(monkeypatch):
    for name in ("toy", "relative toy"):
        monkeypatch.setitem(CODECS, name, KNOWN[name])
    monkeypatch.setitem(NARROW, "relative toy", {"weights": "relative toy"})  # made at import


@dataclass(frozen=True)
class Mean(AllReduce):
    codec: str = ""

    def plan(self, state, number, me):
        exact = super().plan(state, number, me)
        return replace(exact, stages=tuple(replace(s, codec=self.codec) for s in exact.stages))


def fill(simulation, rows, slot="weights"):
    if isinstance(simulation, VectorSimulation):
        simulation.values(slot)[...] = rows
    else:
        simulation.fill(rows, slot)


def sent(simulation):
    return sum(engine.ctx.record.bytes_sent for engine in simulation.engines)


def predicted(method, wire=None):
    """Bytes that all nodes send in a round, by the cost model."""
    job = Job.of(nodes=4, ranks=1, nbytes=4 * SIZE, compute=0.1)
    plan = method.plan(method.start(4, len(job.layout.segments), 0), 0, 0)
    return 4 * sum(bytes_sent(stage, job, wire) for stage in plan.stages)


def error(found, known):
    return np.linalg.norm(found - known) / np.linalg.norm(known)


def test_every_codec_has_a_row():
    assert set(CODECS) == set(TABLE)


@pytest.mark.extended
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("name", GOSSIP)
def test_gossip(name, timing):
    nbytes, bound = TABLE[name]
    assert EngineOptions.take({"wire_dtype": name}).wire_dtype == name
    made = CLUSTER, Crossover(), LAYOUT
    exact = Simulation(*made, timing=timing)
    ours, vector = (
        k(*made, timing=timing, wire_dtype=name) for k in (Simulation, VectorSimulation)
    )
    for simulation in (exact, ours, vector):
        fill(simulation, START)
        for _ in range(3):
            simulation.step()
        simulation.drain()
    np.testing.assert_array_equal(ours.nodes(), vector.values())
    assert 0 < error(ours.nodes(), exact.nodes()) < 3 * bound
    np.testing.assert_allclose(ours.nodes().mean(axis=0), START.mean(axis=0), atol=1e-6)
    before = sent(ours)
    ours.step()
    ours.drain()
    assert predicted(Crossover(), name) == 4 * SIZE * nbytes
    assert sent(ours) - before == pytest.approx(4 * SIZE * nbytes, rel=0.002)  # with the answers


@pytest.mark.parametrize("name", MEANS)
def test_all_reduce(name):
    nbytes, bound = TABLE[name]
    ours, vector = (kind(CLUSTER, Mean(name), LAYOUT) for kind in (Simulation, VectorSimulation))
    ours.train(lambda node, _: START[node], lambda _: None)
    vector.train(lambda _: START, lambda _: None)
    found = ours.nodes("gradients")
    np.testing.assert_array_equal(found, vector.values("gradients"))
    assert (found == found[0]).all()
    assert 0 < error(found[0], START.mean(axis=0)) < bound
    assert predicted(Mean(name)) == pytest.approx(6 * SIZE * nbytes, rel=1e-3)  # with a checksum
    assert sent(ours) == pytest.approx(6 * SIZE * nbytes, rel=0.05)  # with keys and checksums


@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("method", [SGP(), GossipGraD()], ids=str)
def test_a_new_codec_serves_methods_with_messages_or_momentum(method, timing):
    made, options = (CLUSTER, method, LAYOUT), {"timing": timing, "wire_dtype": "toy"}
    ours, vector = Simulation(*made, **options), VectorSimulation(*made, **options)
    for simulation in (ours, vector):
        fill(simulation, START)
        fill(simulation, START[::-1], "momentum")
        for _ in range(3):
            simulation.step()
        simulation.drain()
    for slot in ("weights", "momentum"):
        np.testing.assert_array_equal(ours.nodes(slot), vector.values(slot))


def test_a_round_of_a_new_codec_is_saved_in_flight():
    old, new = (
        Simulation(CLUSTER, Crossover(), LAYOUT, timing="awc", wire_dtype="toy") for _ in range(2)
    )
    old.fill(START)
    old.step()
    new.fill(old.nodes())
    for was, now in zip(old.engines, new.engines, strict=True):
        set_state(now, checked(plain_state(was), now))
    for simulation in (old, new):
        simulation.step()
        simulation.drain()
    np.testing.assert_array_equal(old.nodes(), new.nodes())


def test_the_cost_model_predicts_the_steps_of_a_new_codec():
    job = Job.of(nodes=4, ranks=1, nbytes=64_000_000, compute=0.0)
    speeds = Speeds(1e6, 0.0, mixing=1e15)
    toy, exact = (predict(Crossover(), job, speeds, "atc", wire) for wire in ("toy", None))
    assert toy.seconds == pytest.approx(0.75 * exact.seconds, rel=1e-3)


def test_a_codec_is_refused_where_it_cannot_work():
    with pytest.raises(ConfigError, match="wire_dtype"):
        Simulation(CLUSTER, Crossover(), LAYOUT, wire_dtype="scaled7")
    with pytest.raises(ConfigError, match="codec of a mean"):
        Simulation(CLUSTER, Mean("int8"), LAYOUT).train(lambda _, x: x, lambda _: None)


@pytest.mark.release
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
@pytest.mark.parametrize("name", ["allreduce", "rounded_allreduce", "rotated_allreduce"])
def test_cutting_large_tensors_for_the_pipeline_changes_no_bit(name, dtype, monkeypatch):
    itemsize = dtype_of(dtype).itemsize
    sizes = [1_100_003, 70, 200_001, 300_000, 900_001]
    layout = Layout.blocks([Field(f"p{i}", dtype, n, itemsize) for i, n in enumerate(sizes)])
    rows = np.random.default_rng(0).normal(size=(3, layout.nbytes // itemsize))
    for field, start in zip(layout.fields, layout.offsets, strict=True):
        end = start + field.nbytes
        rows[:, end // itemsize : -(-end // 64) * 64 // itemsize] = 0

    pair = Cluster.grouped(2, 1)

    def mean(largest):
        def unstriped(layout, nodes, ranges, quantized):  # Stripes would change the owners.
            return layout.part_grid(nodes, ranges, 1 << 18, largest, quantized=quantized)

        monkeypatch.setattr("gossip_hvd.allreduce.buckets.cut_into_parts", unstriped)
        simulation = Simulation(pair, method_of(name), layout, timing="backward")
        simulation.train(lambda node, _: rows[node], lambda arrays: None)
        return len(simulation.engines[0].ctx.all_reducer.stages.batches), simulation.nodes(
            "gradients"
        ).tobytes()

    (few, whole), (many, cut) = mean(1 << 30), mean(150_000)
    assert many > 3 * few
    assert cut == whole
