"""The sparse codec keeps the largest values of each block, in C and in NumPy with the same bits."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression import sparse
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.sparse import TopK


def values_of(kind: str, size: int) -> Array:
    random = np.random.default_rng(size)
    x = (random.standard_normal(size) * 10.0 ** random.integers(-6, 3)).astype(np.float32)
    if kind == "ties":
        return np.sign(x)
    if kind == "mostly zero":
        x[random.random(size) < 0.995] = 0
    if kind == "not finite":
        x[[0, -1]] = np.inf, np.nan
    return x


@pytest.mark.parametrize("kind", ["normal", "ties", "mostly zero", "not finite"])
@pytest.mark.parametrize("kept", [1, 128, 700, 4096])
def test_c_and_numpy_agree(kind: str, kept: int, monkeypatch: pytest.MonkeyPatch) -> None:
    codec, found = TopK(kept), []
    for library in (sparse._library(), None):
        monkeypatch.setattr(sparse, "_library", lambda library=library: library)
        for size in (1, 16, 4096, 2 * 4096 + 1000):
            message, total = np.empty(codec.nbytes(size), np.uint8), np.ones(size, np.float32)
            codec.encode(values_of(kind, size), message, Side())
            codec.add(message, 1 / 3, total)
            found.append((message, total))
    for (message, total), (other, expected) in zip(found[:4], found[4:], strict=True):
        assert np.array_equal(message, other)
        assert np.array_equal(total, expected, equal_nan=True)


def test_the_largest_become_a_sign_and_one_of_two_levels() -> None:
    x = values_of("normal", 3 * 4096)
    for block, got in zip(x.reshape(3, -1), TopK(128).quantized(x, 0).reshape(3, -1), strict=True):
        kept, sizes = got != 0, np.abs(block)
        assert kept.sum() == 128
        assert sizes[kept].min() >= sizes[~kept].max() * (1 - 2**-7)
        assert np.array_equal(np.sign(got[kept]), np.sign(block[kept]))
        large = sizes > sizes[kept].mean()
        for group in (kept & large, kept & ~large):
            np.testing.assert_allclose(np.abs(got[group]), sizes[group].mean(), rtol=2**-8)


def test_zeros_stay_zero_and_what_is_not_finite_shows() -> None:
    x = values_of("mostly zero", 4096)
    assert np.array_equal(TopK(128).quantized(x, 0) != 0, x != 0)
    assert np.isnan(TopK(128).quantized(values_of("not finite", 4096), 0)[[0, -1]]).all()


def test_a_value_with_its_index_takes_nine_bits_at_three_percent() -> None:
    assert TopK(128).nbytes(4096) == 4 + 128 * 9 // 8


@pytest.mark.parametrize("nodes", [2, 5])
def test_a_clipped_sum_shortens_only_the_blocks_in_which_messages_agree(nodes: int) -> None:
    size, plain, messages = 2 * 4096 + 1000, TopK(128), {}
    for node in range(nodes):
        values = values_of("normal", size)
        values[4096:8192] = np.arange(4096) % 32 == node  # In this block no two nodes meet.
        plain.encode(values, message := np.empty(plain.nbytes(size), np.uint8), Side())
        messages[node] = message
    factors = np.repeat([1 / nodes, 1, 1 / nodes], [4096, 4096, 1000]).clip(0.25)
    found = TopK(128, least_factor=0.25).summed(messages, (), size)
    np.testing.assert_allclose(found, factors * plain.summed(messages, (), size), rtol=1e-6)


@pytest.mark.parametrize("kind", ["normal", "ties", "mostly zero", "not finite"])
@pytest.mark.parametrize("shares", [(), (0.5, 0.2, 0.3)])
@pytest.mark.parametrize("size", [1, 4096, 2 * 4096 + 1000])
def test_c_and_numpy_agree_on_a_clipped_sum(kind, shares, size, monkeypatch):
    codec, messages = TopK(128, least_factor=0.4), {}
    for node in (2, 0, 1):  # Their values agree in some places, and are opposed in others.
        values = values_of(kind, size) * np.where(np.arange(size) % 5 == node, -1.5, 1)
        codec.encode(values, message := np.empty(codec.nbytes(size), np.uint8), Side())
        messages[node] = message
    assert sparse._library() is not None
    compiled = codec.summed(messages, shares, size)
    monkeypatch.setattr(sparse, "_library", lambda: None)
    expected = codec.summed(messages, shares, size)
    assert np.array_equal(compiled, expected, equal_nan=True)
    assert compiled[np.isfinite(compiled)].tobytes() == expected[np.isfinite(expected)].tobytes()
