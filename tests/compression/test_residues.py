"""Messages of narrow wire dtypes: a row is read correctly or reported as unreadable."""

from __future__ import annotations

import hashlib
import os

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossip_hvd.buffer import threads as loop_threads
from gossip_hvd.buffer.mixing import Array, dtype_of, scattered
from gossip_hvd.compression import half_precision, modulo
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.modulo import ROW, WIDTHS, Modulo, rows_of
from gossip_hvd.compression.relative import completed
from gossip_hvd.compression.rows import Rows

widths = pytest.mark.parametrize("width", WIDTHS.values(), ids=WIDTHS)

REACHES = st.floats(-6, 3).map(lambda e: 10.0**e)


def written(width: Modulo, x: Array, distances: Array, offset: float) -> tuple[Array, Array]:
    """The message that contains these values, and the rounded values that its readers get."""
    message, sent = np.zeros(width.nbytes(x.size), np.uint8), np.empty(x.size, np.float32)
    width.encode(x, message, Side(int(256 * offset), 0, sent, distances.astype(np.float32)))
    return message, sent


def read(width, message, near, offset, out=None):
    """The distances that a receiver finds; ``out`` gets the values."""
    distances = np.empty(rows_of(near.size), np.float32)
    width.decode(message, Side(int(256 * offset), 0, near, distances, out))
    return distances


@pytest.mark.extended
@widths
@settings(max_examples=150, deadline=None)
@given(
    size=st.integers(1, 150).map(lambda n: 8 * n),
    scale=REACHES,
    distance=REACHES,
    apart=st.floats(0, 12),
    offset=st.integers(0, 255).map(lambda n: n / 256),
    seed=st.integers(0, 2**32 - 1),
)
def test_rows_are_read_correctly_or_known_to_be_unreadable(
    width: Modulo, size: int, scale: float, distance: float, apart: float, offset: float, seed: int
) -> None:
    """The distance of two nodes is ``apart`` times the distance that the writer expects."""
    random = np.random.default_rng(seed)
    x = (scale * random.standard_normal(size)).astype(np.float32)
    y = (x + apart * distance * random.uniform(-1, 1, size)).astype(np.float32)
    rows = np.full(rows_of(size), distance)
    message, sent = written(width, x, rows, offset)
    _, near = written(width, y, rows, offset)
    out = np.empty(size, np.float32)
    found = read(width, message, near, offset, out)
    right = np.repeat(np.isfinite(found), ROW)[:size]
    assert np.array_equal(out[right], sent[right])
    if apart <= 1 and distance > 1e-4 * scale:
        assert right.all()
    # The largest error is half a step, or a whole one at zero, plus the rounding of float32.
    step = max(distance / width.reach, np.abs(x).max() * 2.0**-20)
    bound = np.where(sent, 0.51, 1.01) * step + 2.0**-22 * np.abs(x).max()
    assert (np.abs(sent - x) <= bound).all()


@widths
def test_the_error_has_no_preferred_sign(width: Modulo) -> None:
    x = (np.linspace(0.02, 1, ROW) * np.resize([1, -1], ROW)).astype(np.float32)  # not near zero
    errors = [written(width, x, np.full(1, 0.1), i / 256)[1].astype(float) - x for i in range(256)]
    step = 0.1 / width.reach
    assert np.abs(np.mean(errors, axis=0)).max() < step / 200
    np.testing.assert_allclose(np.std(errors), step / np.sqrt(12), rtol=0.01)


@widths
def test_a_damaged_message_is_not_read(width: Modulo) -> None:
    random = np.random.default_rng(0)
    x = random.standard_normal(4 * ROW).astype(np.float32)
    message, sent = written(width, x, np.full(4, 1e-3), 0.5)
    assert np.isfinite(read(width, message, sent, 0.5)).all()
    for place in random.integers(0, message.size, 200):
        damaged = message.copy()
        damaged[place] ^= np.uint8(1 << int(random.integers(8)))
        assert np.isinf(read(width, damaged, sent, 0.5)).sum() == 1


@widths
def test_unknown_distances_and_values_that_are_not_finite_are_not_read(width: Modulo) -> None:
    x = np.ones(3 * ROW, np.float32)
    x[ROW + 3] = np.nan
    message, sent = written(width, x, np.array([np.inf, 1, 1]), 0.25)
    near = np.ones(3 * ROW, np.float32)
    assert np.isfinite(read(width, message, near, 0.25)).tolist() == [False, False, True]
    assert (sent[:ROW] == 1).all()
    assert np.isnan(sent[ROW + 3])


@widths
def test_a_large_value_between_zeros_stays_finite(width: Modulo) -> None:
    """The distance is 0 because both nodes have equal values."""
    x = np.zeros(ROW, np.float32)
    x[3] = 1e30
    message, sent = written(width, x, np.zeros(1), 0.5)
    assert np.isfinite(read(width, message, sent, 0.5)).all()
    np.testing.assert_allclose(sent, x, rtol=2.0**-20, atol=1e25)


@widths
@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("renews", [False, True])
def test_one_loop_decodes_and_mixes_as_separate_ones_do(width, threads, renews, monkeypatch):
    """The tensors have padding, and some rows come in full."""
    monkeypatch.setattr(modulo, "threads_for", lambda _: threads)
    random, sizes, rows = np.random.default_rng(0), (5, 9 * ROW + 3, ROW), Rows(16, 4624, ROW)
    own, theirs = random.normal(0, 0.01, (2, rows.size)).astype("f4")
    known = np.resize(np.float32([0.1, 1e-4, np.inf, 0.2]), rows.count)
    message, found = np.empty(width.nbytes(rows.size, rows), "u1"), np.empty_like(known)
    width.encode(theirs, message, Side(7, 0, theirs, known, rows=rows))
    side = Side(7, 0, own, found, rows=rows)
    width.measure(message, side)
    unread, distances = np.isinf(found), completed(found, theirs, own, rows)
    assert unread.tolist() == [i % 4 in (1, 2) for i in range(rows.count)]
    tensors, starts = [random.random(n, "f4") for n in sizes], (0, 16, 4640)
    change, expected = np.float32(0.3) * (theirs - own), np.zeros_like(own)
    for tensor, at in zip(tensors, starts, strict=True):
        expected[at:][: tensor.size] = tensor + change[at:][: tensor.size]
    places = np.array([sizes, (0, 0, 0), starts], "l").T.tobytes()
    again, before = theirs[rows.spread(unread)], own.copy()
    assert width.mix(message, side, again, 0.3, scattered(tensors, places), renews=renews)
    for tensor, at in zip(tensors, starts, strict=True):
        assert np.array_equal(tensor, expected[at:][: tensor.size])
    assert np.array_equal(own, expected if renews else before)
    assert np.array_equal(found, distances)


@pytest.mark.parametrize("dtype", half_precision.PRECISIONS)
def test_half_of_a_value_that_is_rounded_for_mixing_fits_16_bits(dtype):
    random, rows = np.random.default_rng(0), Rows(ROW + 32, ROW)
    x = (random.normal(size=rows.size) * 10 ** random.uniform(-9, 3, rows.size)).astype("f4")
    x[:4] = 0, np.inf, np.nan, 3e38
    given = x, np.float32([1e-3, 0, 1e-7]), rows, half_precision.PRECISIONS[dtype]
    rounded = half_precision.rounded_for_mixing(*given)
    assert rounded[:4].tobytes() == x[:4].tobytes()
    assert np.array_equal((rounded[4:] / 2).astype(dtype_of(dtype)).astype("f4"), rounded[4:] / 2)
    np.testing.assert_allclose(rounded, x, rtol=0.012, atol=1e-4)
    least, magic = np.float32(given[3])
    with np.errstate(over="ignore", invalid="ignore"):
        sizes = np.abs(x) + rows.spread(np.float32(half_precision.MARGIN) * given[1])
        once = np.maximum((sizes.view(np.int32) & 0x7F800000).view(np.float32), least) * magic
        expected = np.where(np.isfinite(2 * once), x + once - once + 2 * once - 2 * once, x)
    assert expected.tobytes() == rounded.tobytes()


@pytest.mark.parametrize(
    ("allowed", "ranks", "threads"), [(64, None, 4), (64, "32", 2), (1, "8", 1), (64, "128", 1)]
)
def test_threads_take_only_a_ranks_own_cores(allowed, ranks, threads, monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {*range(allowed)})
    monkeypatch.setattr(os, "environ", {"LOCAL_WORLD_SIZE": ranks} if ranks else {})
    monkeypatch.setattr(loop_threads, "own_cores", loop_threads.own_cores.__wrapped__)
    assert (loop_threads.threads_for(10**7), loop_threads.threads_for(10**5)) == (threads, 1)


GOLDEN = {
    "int8": "40c77c6309ac357d",
    "int6": "65f920c8a4499cce",
    "int4": "5676c0abbc7714e8",
}


@pytest.mark.parametrize("name", WIDTHS)
def test_all_machines_write_the_same_bits(name: str) -> None:
    x = (np.arange(2 * ROW + 8) * 0.37 % 1 - 0.5).astype(np.float32)
    message, sent = written(WIDTHS[name], x, np.array([1e-2, 1e-3, 1e-4]), 77 / 256)
    assert hashlib.sha256(message.tobytes() + sent.tobytes()).hexdigest()[:16] == GOLDEN[name]
