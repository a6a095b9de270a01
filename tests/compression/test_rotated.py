"""Gradients that are rotated and then rounded: the format, and the mean of all nodes in it."""

from __future__ import annotations

import numpy as np
import pytest
import reference_rounded
from rows import SIZES, SLOTS, cluster_of

from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.rotated import RotatedBlocks
from gossip_hvd.compression.scaled import Scaled
from gossip_hvd.methods import RotatedAllReduce
from gossip_hvd.simulate import Simulation, VectorSimulation


def layout_of(*sizes: int, dtype: str = "float32") -> Layout:
    itemsize = dtype_of(dtype).itemsize
    return Layout.blocks([Field(f"p{i}", dtype, size, itemsize) for i, size in enumerate(sizes)])


def one_message(bits: int, layout: Layout) -> RotatedBlocks:
    return RotatedBlocks(bits, layout, [Chunk(0, 0, 0, layout.nbytes, layout.fields[0].dtype)])


@pytest.mark.parametrize("bits", range(2, 9))
def test_the_loops_write_what_the_rule_says(bits: int) -> None:
    layout, key = layout_of(1000, 0, 5, 1280), 2**32 - 100
    form, pieces = one_message(bits, layout), ((0, 1000), (1008, 1013), (1024, 2304))
    size = 10 ** np.linspace(-28, 37.3, 2304)
    x = np.random.default_rng(bits).normal(size=2304) * size
    x[::300] = x[1152:1280] = 0
    known = np.zeros(x.size)
    for start, stop in pieces:
        known[start:stop] = reference_rounded.rotated(x[start:stop], bits, key + start)
    x[128:256], known[128:256] = 1e-31, 0
    for start, value in ((256, np.nan), (640, -np.inf), (1408, 1e300)):
        block = slice(start, start + 128)
        x[start + 1], known[block] = value, np.where(x[block], np.nan, 0)
    np.testing.assert_allclose(form.quantized(x, key) / size, known / size, atol=0.005)


def test_two_bits_have_a_smaller_error_than_three_without_rotation() -> None:
    x = np.random.default_rng(0).normal(size=1 << 16)
    forms = one_message(2, layout_of(x.size)), Scaled(3, 4)
    ours, theirs = (np.mean((form.quantized(x, 0) - x) ** 2) for form in forms)
    assert ours == pytest.approx(0.1188 / (1 - 0.1188), rel=0.03)  # of Max's four even levels
    assert ours < theirs


@pytest.mark.parametrize(
    "head", [(), (100,), (1e6,), (1e3, 1e3), (2e3, 1e3), (1e4,) * 4, (1e4, 1e4, 0, -0.0)]
)
def test_rounding_has_next_to_no_bias_and_keeps_zeros(head: tuple[float, ...]) -> None:
    x, times = np.array([*head, *[1.0] * (128 - len(head))]), 20_000
    found = (
        one_message(2, layout_of(128 * times)).quantized(np.tile(x, times), 0).reshape(times, -1)
    )
    assert np.linalg.norm(found.mean(axis=0, dtype=float) - x) < 0.008 * np.linalg.norm(x)
    assert not found[:, x == 0].any()


@pytest.mark.parametrize("dtype", ["float32", "float64", "float16", "bfloat16"])
def test_all_ranks_get_one_mean_and_see_every_overflow(dtype: str) -> None:
    layout = layout_of(20_480, 64, 20_480, dtype=dtype)  # The engine has larger cells.
    made = cluster_of(SIZES[5]), RotatedAllReduce(), layout
    sim, fast = Simulation(*made, slots=SLOTS), VectorSimulation(*made, slots=SLOTS)
    G = np.random.default_rng(0).uniform(-1, 1, (5, 41_024))
    small = slice(20_480, 20_544)
    G[:, small] /= 1000
    G[:, 1000:2000:7] = 0
    G[0, 0], G[1, -1] = np.inf, np.nan  # on the node that sums it, and on another
    sim.train(lambda node, _: G[node], lambda _: None)
    fast.train(lambda _: G, lambda _: None)
    mean, exact = fast.values("gradients")[0].astype(float), G.mean(axis=0)
    for rank in range(sim.cluster.size):
        np.testing.assert_array_equal(sim.values(rank, "gradients").astype(float), mean)
    assert np.isnan(mean[[0, -1]]).all()
    assert not mean[exact == 0].any()
    for some in (slice(128, -128), small):
        assert np.linalg.norm((mean - exact)[some]) < 0.45 * np.linalg.norm(exact[some])
    assert 8 * fast.sent.mean() / G.shape[1] == pytest.approx(5.25 * 4 / 5, rel=0.05)
