"""A tensor that few bits would harm travels exactly, and the others keep their few bits."""

from __future__ import annotations

import numpy as np
import pytest
from reference_normalized import stored_squares

from gossip_hvd.allreduce.error_check import PERIOD, STALE
from gossip_hvd.auto.candidates import FIVE_LEVELS
from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.auto.guards.rounding import RoundingGuard
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.compression.normalized import depths
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

MATRICES, SIZE = 12, 32 * 48
LAYOUT = Layout.blocks(
    [Field(f"w{i}", "float32", SIZE, 4, shape=(32, 48)) for i in range(MATRICES)]
)
CLUSTER = Cluster(((0, 1), (2,), (3, 4, 5)))
METHODS = {
    "7": RoundedAllReduce(),
    "4": RoundedAllReduce(4),
    "normalized": RoundedAllReduce(4, normalize=True),
    "levels": RoundedAllReduce(levels=5),
}


class Job:
    """Its gradients are noise, times ``sizes``, plus ``offsets``."""

    def __init__(self, name, timing="backward", *, is_linear=False):
        self.simulation = Simulation(CLUSTER, METHODS[name], LAYOUT, timing=timing)
        self.random, self.evidence = np.random.default_rng(0), EvidenceRecord()
        self.sizes, self.offsets = np.ones((MATRICES, SIZE)), np.zeros((3, MATRICES, SIZE))
        for engine in self.simulation.engines:
            engine.rounds.error_check = RoundingGuard(self.evidence, warns=False, number=0)
            engine.rounds.error_check.is_linear = is_linear

    def step(self, count=1):
        """Return the matrices whose last mean was exact."""
        for _ in range(count):
            noise = self.random.normal(size=self.offsets.shape)
            rows = (self.sizes * noise + self.offsets).astype(np.float32).reshape(3, -1)
            self.simulation.train(lambda node, _, rows=rows: rows[node], lambda _: None)
        (mean,) = {self.simulation.values(r, GRADIENTS).tobytes() for r in range(CLUSTER.size)}
        is_exact = np.frombuffer(mean, np.float32) == rows.mean(0, np.float64).astype(np.float32)
        return np.flatnonzero(is_exact.reshape(MATRICES, SIZE).all(axis=1)).tolist()


@pytest.mark.parametrize("timing", ["blocking", "backward"])
@pytest.mark.parametrize("name", METHODS)
def test_any_harmed_tensor_is_exact_from_the_first_round_on_and_no_other(name, timing):
    job = Job(name, timing)
    job.sizes[[1, 10], ::16] = 10_000
    assert [job.step() for _ in range(6)] == 6 * [[1, 10]]


@pytest.mark.parametrize("name", METHODS)
def test_small_values_matter_only_to_an_optimizer_that_enlarges_them(name):
    job = Job(name, is_linear=True)
    job.sizes[1, ::16] = 10_000
    assert job.step() == []


@pytest.mark.parametrize(("name", "later"), [("4", [3]), ("normalized", []), ("levels", [])])
def test_a_tensor_gets_its_few_bits_back_once_the_running_rms_knows_its_sizes(name, later):
    job = Job(name)
    job.sizes[3, ::16] = 100
    assert job.step() == [3]
    assert job.step(8) == later


def test_harm_that_begins_later_is_found_within_a_period():
    job = Job("4")
    assert job.step(3) == []
    job.sizes[5, ::16] = 100
    assert job.step(PERIOD - 2) == [5]


def test_a_tensor_is_judged_with_its_first_gradient_and_a_skipped_step_is_no_verdict():
    job = Job("4")
    job.sizes[2], job.sizes[7, 0] = 0, np.inf
    job.step(3)
    job.sizes[7, ::16] = 100
    assert job.step(4) == [2, 7]
    job.sizes[2] = job.sizes[7]
    assert job.step() == [2, 7]


@pytest.mark.extended
def test_a_tensor_that_no_measured_round_uses_is_judged_again_all_the_same():
    job, exact = Job("4"), []
    for step in range(STALE + 2 * PERIOD):
        job.sizes[:2] = [[step % 2], [1 - step % 2]]
        job.sizes[:2, ::16] *= 100 if step > 4 else 1
        exact = [*exact[-1:], job.step()]
    assert exact == [[0, 1], [0, 1]]


def test_differences_between_nodes_that_cancel_in_the_mean_are_no_noise():
    job = Job("4", is_linear=True)
    deviations = 30 * job.random.normal(size=(3, SIZE))
    job.offsets[:, 4] = deviations - deviations.mean(axis=0)
    assert job.step() == [4]


def test_five_levels_wait_until_the_gradient_is_mostly_noise():
    job = Job("4")
    job.offsets[:] = job.random.normal(size=job.sizes.shape)
    job.step(PERIOD)
    assert FIVE_LEVELS in job.evidence.known.unproven
    job.offsets[:] = 0
    job.step(PERIOD + 1)
    assert not job.evidence.known.unproven


@pytest.mark.parametrize("size", [16, 999, 4096])
@pytest.mark.parametrize("is_normalized", [False, True])
def test_the_loop_of_the_depths_follows_their_formula(size, is_normalized):
    random, codec = np.random.default_rng(size), CODECS["normalized4"]
    x = np.zeros(size + -size % 16, np.float32)
    x[:size] = random.lognormal(0, 3, size) * random.choice([-1, 0, 1], size)
    units = 2.0 ** random.integers(0, 5, x.size) if is_normalized else np.ones(x.size)
    sizes = np.abs(x / units).reshape(-1, 16)
    with np.errstate(all="ignore"):
        octaves = np.log2(sizes.max(axis=1, keepdims=True) / (4 * 7 * sizes))[sizes > 0].clip(0, 4)
    count, total = depths(x[:size], stored_squares(units**2) if is_normalized else None, codec)
    assert count == np.count_nonzero(x)
    assert total == pytest.approx(octaves.sum(), abs=0.08 * count)
