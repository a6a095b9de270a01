"""Gradients in a few bits: the format, and the mean of all nodes in it."""

from __future__ import annotations

import numpy as np
import pytest
from reference_rounded import rounded
from rows import SIZES, SLOTS, cluster_of

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import FieldMemory
from gossip_hvd.buffer.mixing import dtype_of, mean, scattered
from gossip_hvd.compression.codec import Side, key_of
from gossip_hvd.compression.scaled import Scaled
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import Simulation, VectorSimulation


@pytest.mark.parametrize("bits", range(2, 9))
@pytest.mark.parametrize("itemsize", [4, 8])
def test_the_loops_write_what_the_rule_says(bits: int, itemsize: int) -> None:
    form, key = Scaled(bits, itemsize), 2**32 - 100
    x = np.random.default_rng(bits).normal(size=1072) * 10 ** np.linspace(-46, 37, 1072)
    x[512:528] = np.resize([1, -1], 16) * (2 ** (bits - 1) - 1)
    known = rounded(x, bits, key, form.block)
    for place, value in ((320, np.nan), (640, -np.inf), (960, 1e300)):
        x[place + 1], known[place : place + form.block] = value, np.nan
        x[place] = known[place] = 0  # as padding is
    np.testing.assert_array_equal(form.quantized(x, key), known)
    np.testing.assert_array_equal(form.quantized(x[48:], key, 48 * itemsize), known[48:])


@pytest.mark.parametrize("bits", range(2, 9))
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_the_fused_loops_have_the_bits_of_separate_ones(bits: int, nodes: int) -> None:
    """Tensors end inside blocks, and some blocks are not finite."""
    sizes, codec, side = (5, 1500, 0, 128, 259), Scaled(bits), Side(2**32 - 700, 640)
    layout = Layout.blocks([Field(f"p{i}", "float32", size, 4) for i, size in enumerate(sizes)])
    memory, whole = FieldMemory(layout), (GRADIENTS, 0, layout.nbytes)
    memory.fields[GRADIENTS] = [np.zeros(4 * size, np.uint8) for size in sizes]
    tensors = scattered(*memory.float32_places(*whole))
    size = layout.nbytes // 4
    rows = np.random.default_rng(bits).normal(size=(nodes, size)) * 10 ** np.linspace(-46, 37, size)
    rows[0, 300], rows[-1, 900] = np.nan, -np.inf
    rows = rows.astype(np.float32)
    for row in rows[::-1]:  # This clears the padding, and leaves the first row in the tensors.
        memory.write(*whole, row.view(np.uint8))
        memory.read(*whole, row.view(np.uint8))
    *received, found, expected = np.zeros((nodes + 1, codec.nbytes(size)), np.uint8)
    for row, message in zip(rows[1:], received, strict=True):
        codec.encode(row, message, Side(1))
    codec.encode_mean(tensors, received, found, side)
    codec.decode_into(found, tensors, side)
    memory.read(*whole, decoded := np.empty(layout.nbytes, np.uint8))

    with np.errstate(invalid="ignore"):
        mean([rows[0], *(codec.decode(one, Side()) for one in received)], rows[0])
    codec.encode(rows[0], expected, side)
    np.testing.assert_array_equal(found, expected)
    np.testing.assert_array_equal(decoded.view(np.float32), codec.decode(expected, Side()))


def test_rounding_has_no_bias_and_keeps_zeros() -> None:
    x = np.resize([1.0, 0.0, 0.04, -0.3], 16)
    found = np.array([Scaled(2, 4).quantized(x, key_of(0, t, 0)) for t in range(4000)])
    np.testing.assert_allclose(found.mean(axis=0), x, atol=0.02)
    assert not found[:, x == 0].any()


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_all_ranks_get_one_mean_and_see_every_overflow(dtype: str) -> None:
    layout = Layout.blocks([Field("p", dtype, 1024, dtype_of(dtype).itemsize)])
    made = cluster_of(SIZES[5]), RoundedAllReduce(), layout
    sim, fast = Simulation(*made, slots=SLOTS), VectorSimulation(*made, slots=SLOTS)
    G = np.random.default_rng(0).uniform(-1, 1, (5, 1024))
    G[0, 0], G[1, 1023] = np.inf, np.nan  # on the node that sums it, and on another
    sim.train(lambda node, _: G[node], lambda _: None)
    fast.train(lambda _: G, lambda _: None)
    mean = fast.values("gradients")[0].astype(float)
    for rank in range(sim.cluster.size):
        np.testing.assert_array_equal(sim.values(rank, "gradients").astype(float), mean)
    assert np.isnan(mean[[0, -1]]).all()
    np.testing.assert_allclose(mean[16:-16], G.mean(axis=0)[16:-16], atol=1 / 32)
    assert 8 * fast.sent.mean() / 1024 == 15 * 4 / 5
