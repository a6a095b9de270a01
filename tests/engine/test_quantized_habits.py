"""Quantized and delayed gossip under rollbacks, pruning and tensors of different scales.

The engine, with buckets and scattered tensors as under PyTorch, runs beside the vectorised
simulation, and both must keep the same bits.
"""

from __future__ import annotations

import numpy as np
import pytest
from tuned_job import TunedJob

from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import FieldMemory
from gossip_hvd.compression import modulo
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.rows import Rows
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.engine.weights.loads import LoadDetector
from gossip_hvd.methods import Crossover
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster

SIZES = 700, 1, 40, 1100, 3
FIELDS = [Field(f"p{i}", "float32", n, 4, f"{i // 3}") for i, n in enumerate(SIZES)]
LAYOUT, CLUSTER = Layout.blocks(FIELDS), Cluster(((0, 1), (2,), (3,)))
SIZE, NODES, STEP = LAYOUT.nbytes // 4, 3, 1e-3
PLACES = [slice(at // 4, at // 4 + n) for at, n in zip(LAYOUT.offsets, SIZES, strict=True)]
USED = np.isin(np.arange(SIZE), np.r_[tuple(PLACES)]).astype(np.float32)

timings = pytest.mark.parametrize("timing", ["blocking", "backward", "delayed"])


class Tensors(FieldMemory):
    """The fields of a simulated rank as separate tensors."""

    def __init__(self, plain):
        super().__init__(LAYOUT)
        self.fields = {s: [plain[s].view("f4")[p].view("u1") for p in PLACES] for s in plain}

    def load(self, slots):
        pass

    save = load


def in_buckets(simulation, bucket=4096):
    for engine in simulation.engines:
        ctx = engine.rounds.ctx = engine.ctx.recut(bucket=bucket)
        ctx.values.memory = Tensors(ctx.values.memory)
    return simulation


class Walk:
    """Nodes whose weights take random steps, in both simulations."""

    def __init__(self, timing, wire, cluster=CLUSTER):
        made, options = (cluster, Crossover(), LAYOUT), {"timing": timing, "wire_dtype": wire}
        self.sim = in_buckets(Simulation(*made, **options))
        self.fast = VectorSimulation(*made, **options)
        self.random = np.random.default_rng(0)
        self.set(USED * self.random.normal(0, 0.1, SIZE))

    def set(self, rows):
        self.fast.values()[...] = rows
        self.sim.fill(self.fast.values())

    def train(self, steps, rates=STEP):
        for _ in range(steps):
            g = (USED * rates * self.random.normal(size=self.fast.values().shape)).astype("f4")
            self.sim.train(lambda node, _, g=g: g[node], descend)
            self.fast.train(lambda _, g=g: g, descend)
        np.testing.assert_array_equal(self.sim.nodes(), self.fast.values())
        return self.sim.nodes()


def descend(arrays):
    arrays[WEIGHTS][...] -= arrays["gradients"]


@pytest.mark.parametrize("noticed_after", [0, 3])
@pytest.mark.parametrize(
    ("timing", "wire", "is_known"),
    [
        *(("blocking", "int4", is_known) for is_known in (True, False)),
        *(("backward", "int4", is_known) for is_known in (True, False)),
        *(("delayed", "int8", is_known) for is_known in (True, False)),
        ("delayed", None, True),
    ],
)
def test_a_spike_leaves_no_trace_after_a_rollback(timing, wire, is_known, noticed_after):
    walk = Walk(timing, wire)
    good = walk.train(5) if is_known else walk.train(5)[0] + USED * 20 * STEP
    walk.train(2)
    walk.train(1, np.array([[STEP], [5], [STEP]]))
    walk.train(noticed_after)
    walk.set(good)
    assert np.abs(walk.train(4) - good).max() < 15 * STEP


def test_only_the_round_after_a_load_travels_in_full():
    walk, sent = Walk("blocking", "int4"), []
    good = walk.train(3)
    for step in range(6):
        before = walk.fast.sent.sum()
        if step == 2:
            walk.set(good)
        walk.train(1)
        sent.append(8 * (walk.fast.sent.sum() - before) / (NODES * SIZE))
    assert sent.pop(2) > 32
    assert max(sent) < 6


def test_a_load_on_one_node_gives_the_same_bits_in_both_simulations():
    for timing in "backward", "delayed":
        walk = Walk(timing, "int4")
        good, now = walk.train(3), walk.train(3)
        walk.set([now[0], good[1], now[2]])
        walk.train(3)


@timings
@pytest.mark.parametrize("wire", ["int8", "int4"])
def test_weights_that_are_pruned_in_mid_run_stay_zero(timing, wire):
    walk, mask = Walk(timing, wire), USED.copy()
    for limit in 0.002, 0.03:  # The first are so small that they are rounded to zero.
        weights = walk.train(4, STEP * mask)
        mask *= np.abs(weights[0]) > limit
        walk.set(weights * mask)
        after = walk.train(3, STEP * mask)
        assert not after[:, mask == 0].any()
    assert after[:, mask == 1].all()


def test_pruned_weights_stay_zero_if_auto_has_chosen_a_delay_in_float32():
    job = TunedJob(0.01, round_trip=0.24).train(TRIAL + 3)
    assert job.choice == ("delayed", None)
    weights = job.simulation.nodes()
    for seed in range(2):  # The second step's round is in flight with these differences.
        job.simulation.fill(weights + np.random.default_rng(seed).normal(size=weights.shape))
        job.train(1)
    mask = np.arange(weights.shape[1]) % 3 == 0
    job.simulation.fill(job.simulation.nodes() * mask)
    assert not job.train(2).drain().simulation.nodes()[:, ~mask].any()


def test_weights_that_begin_at_zero_follow_the_one_node_that_trains_them():
    walk = Walk("delayed", "int4")
    walk.set(0)
    walk.train(3, np.array([[STEP], [0], [0]]))
    mean = walk.fast.mean()
    after = walk.train(20, 0)
    assert np.abs(after - mean).max() < STEP / 4


@timings
def test_a_tensor_is_rounded_by_its_own_updates(timing):
    rates = np.full(SIZE, STEP)
    for small in PLACES[1], PLACES[4]:
        rates[small] = STEP / 1e4
    walk = Walk(timing, "int4")
    walk.set(walk.fast.values() * rates / STEP)
    start = walk.fast.values().copy()
    assert (np.abs(walk.train(10, rates) - start) < 20 * rates).all()


@pytest.mark.parametrize("largest", [64, 320, 1 << 20])
def test_buckets_change_no_bit_whatever_the_size_of_messages(largest):
    def trained(bucket):
        options = {"timing": "backward", "wire_dtype": "int4", "largest": largest}
        sim = Simulation(Cluster(((0, 1), (2,))), Crossover(), Layout.equal(FIELDS, 9), **options)
        random = np.random.default_rng(0)
        in_buckets(sim, bucket)
        for _ in range(3):
            g = USED * random.normal(size=(2, SIZE)).astype("f4")
            sim.train(lambda node, _, g=g: g[node], descend)
        return sim.nodes().tobytes()

    assert trained(0) == trained(2048) == trained(1 << 20)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_round_of_buckets_is_saved_in_flight(is_old):
    """The messages of an old state had another meaning, so its values travel in full."""
    old, new = (Walk("delayed", "int4", Cluster.grouped(2, 1)) for _ in range(2))
    new.set(old.train(4))
    for was, now in zip(old.sim.engines, new.sim.engines, strict=True):
        state = plain_state(was)
        if is_old:
            state["version"] = 2  # without ``row_format``
        set_state(now, checked(state, now))
    for sim in old.sim, new.sim:
        for _ in range(1 if is_old else 3):
            sim.step()
    np.testing.assert_array_equal(old.sim.nodes(), new.sim.nodes())
    assert (new.sim.engines[0].record.bytes_sent > 4 * SIZE) == is_old


@pytest.mark.parametrize("name", modulo.WIDTHS)
def test_uneven_rows_are_read_exactly_and_keep_zeros(name):
    codec, rows, random = modulo.WIDTHS[name], Rows(16, 16, 1040, 8, 512), np.random.default_rng(0)
    x = (random.normal(size=rows.size) * (random.random(rows.size) < 0.5)).astype("f4")
    known = np.full(rows.count, 0.05, "f4")
    for key in 0, 77, 128, 255:
        message, own = np.zeros(codec.nbytes(x.size, rows), "u1"), np.empty_like(x)
        codec.encode(x, message, Side(key, 0, own, known, rows=rows))
        found, near = np.empty_like(known), x + np.float32(0.04)
        read = codec.decode(message, Side(key, 0, near, found, rows=rows))
        assert read.tobytes() == own.tobytes()
        assert not read[x == 0].any()


def findings(edit, *, steps_first=False, steps=40, eager=True):
    """What a detector finds in a loop; ``steps_first`` if it steps before the check, as Keras."""
    detector, random, found, past = LoadDetector(eager=eager), np.random.default_rng(0), {}, []
    x = random.normal(size=2000).astype("f4")
    for t in range(steps):
        step = (STEP * (1 + random.normal(size=x.size))).astype("f4")
        x = edit(t, x, past) + (step if steps_first else 0)
        found[t] = detector.check(x)
        past.append(x := x + (0 if steps_first else step))
        detector.note_weights(x)
    return {t: one for t, one in found.items() if one}


HABITS = {
    "nothing": lambda t, x, past: x,
    "clipping": lambda t, x, past: x.clip(-1, 1),
    "weight decay": lambda t, x, past: x * np.float32(0.9),
    "lookahead": lambda t, x, past: (x + past[-5]) / 2 if t % 6 == 5 else x,
    "max_norm": lambda t, x, past: np.where(np.arange(x.size) // 20 == t * (t % 7 == 6), x / 2, x),
}


@pytest.mark.parametrize("steps_first", [False, True])
@pytest.mark.parametrize("habit", HABITS)
def test_an_ordinary_loop_loads_nothing(habit, steps_first):
    assert not findings(HABITS[habit], steps_first=steps_first)


@pytest.mark.parametrize(
    "edit",
    [
        lambda t, x, past: (x + past[-19]) / 2 if t % 20 == 19 else x,
        lambda t, x, past: x.clip(0) if t == 30 else x,
    ],
    ids=["lookahead after 20 steps", "a rare clamp"],
)
def test_a_job_without_integer_formats_or_auto_keeps_its_round_after_an_edit(edit):
    assert findings(edit)
    assert not findings(edit, eager=False)


def test_a_mask_that_is_applied_after_every_step_counts_once():
    def mask(t, x, past):
        return x * (np.arange(x.size) % 5 == 0) if t >= 10 else x

    assert findings(mask) == {10: "pruning"}


@pytest.mark.parametrize("spike", [1.0, np.nan])
def test_the_way_back_from_a_spike_counts_even_if_the_step_comes_first(spike):
    def rollback(t, x, past):
        return x + np.float32(spike) if t in (25, 33) else past[20] if t in (28, 35) else x

    assert findings(rollback, steps_first=True) == {28: "load", 35: "load"}
