"""The sparse codec keeps the largest values of each block, with the bits of a NumPy reference."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.sparse import INFINITE, NAN, TopK


def written_by_numpy(x: Array, k: int, low: int) -> Array:
    """The messages of blocks of one size, which are the rows of ``x``."""
    n = x.shape[1]
    keys = (x.view(np.uint32) >> 16 & 0x7FFF).astype(np.int32)
    places = np.argsort(-keys, axis=1, kind="stable")[:, :k]
    places = np.sort(np.where(np.take_along_axis(keys, places, 1) > 0, places, n), axis=1)
    kept = places < n
    values = np.where(kept, np.take_along_axis(x, places % n, 1), np.float32(0))
    sizes = np.abs(values).astype(np.float64)

    def mean(chosen: Array) -> Array:
        total = np.cumsum(np.where(chosen, sizes, 0), axis=1)[:, -1:]
        return np.asarray(total / np.maximum(1, chosen.sum(axis=1, keepdims=True)))

    with np.errstate(invalid="ignore"):
        large = sizes > mean(kept)
    levels = np.hstack([mean(kept & ~large), mean(large)]).astype(np.float32).view(np.uint32)
    levels = np.where(keys.max(axis=1, keepdims=True) < INFINITE, levels + 0x8000 >> 16, NAN)
    codes = (np.signbit(values) | large << 1 | places << 2) * kept
    fields = (codes[:, :, None] >> np.arange(2 + low) & 1).astype(np.uint8)
    ones = np.zeros((len(x), k + (n - 1 >> low)), np.uint8)
    row, j = np.nonzero(kept)
    ones[row, j + (places[row, j] >> low)] = 1
    bits = np.packbits(np.hstack([fields.reshape(len(x), -1), ones]), 1, "little")
    return np.hstack([levels.astype(np.uint16).view(np.uint8), bits])


def add_by_numpy(x: Array, packed: Array, k: int, low: int, weight: np.float32) -> None:
    levels = (packed[:, :4].copy().view(np.uint16).astype(np.uint32) << 16).view(np.float32)
    bits = np.unpackbits(packed[:, 4:], 1, bitorder="little")
    fields, ones = bits[:, : k * (2 + low)].reshape(len(x), k, -1), bits[:, k * (2 + low) :]
    row, at = np.nonzero(ones)
    j = np.arange(row.size) - np.searchsorted(row, row)
    codes = fields[row, j] @ (1 << np.arange(2 + low))
    terms = weight * levels[row, codes >> 1 & 1]
    x[row, (at - j) << low | codes >> 2] += np.where(codes & 1, -terms, terms)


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
@pytest.mark.parametrize("size", [1, 16, 4096, 2 * 4096 + 1000])
def test_c_and_numpy_agree(kind: str, kept: int, size: int) -> None:
    codec, x = TopK(kept), values_of(kind, size)
    message, (total, expected) = np.empty(codec.nbytes(size), np.uint8), np.ones((2, size), "f4")
    codec.encode(x, message, Side())
    codec.add(message, 1 / 3, total)
    for rows, packed, k, low in codec._rows(x, message):
        assert np.array_equal(packed, written_by_numpy(rows, k, low))
    for blocks in codec._rows(expected, message):
        add_by_numpy(*blocks, np.float32(1 / 3))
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
def test_c_and_numpy_agree_on_a_clipped_sum(kind, shares, size):
    codec, messages = TopK(128, least_factor=0.4), {}
    for node in (2, 0, 1):  # Their values agree in some places, and are opposed in others.
        values = values_of(kind, size) * np.where(np.arange(size) % 5 == node, -1.5, 1)
        codec.encode(values, message := np.empty(codec.nbytes(size), np.uint8), Side())
        messages[node] = message
    compiled = codec.summed(messages, shares, size)
    terms = [codec.decode(messages[node], Side(out=np.empty(size, "f4"))) for node in range(3)]
    weights, signs = np.float32(shares or [1 / 3] * 3), np.sign(terms)
    expected = sum(term * weight for term, weight in zip(terms, weights, strict=True))
    codec.clip_agreement(expected, signs.sum(axis=0), np.abs(signs).sum(axis=0), [size])
    assert np.array_equal(compiled, expected, equal_nan=True)
    assert compiled[np.isfinite(compiled)].tobytes() == expected[np.isfinite(expected)].tobytes()
