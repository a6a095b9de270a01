"""The GPU's kernels, in Triton's interpreter, give the bits of the C loops."""

from __future__ import annotations

import dataclasses
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
from gpu.interpreter import interpreted
from hypothesis import given, settings
from hypothesis import strategies as st
from installed import has, needs
from repeats import repeats

from gossip_hvd.allreduce import host
from gossip_hvd.allreduce.parts import Part
from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.compression.codec import CODECS

pytestmark = needs("triton", "3.6", "a kernel")

if has("triton", "3.6"):
    import torch

    from gossip_hvd.allreduce import launches
    from gossip_hvd.allreduce.self_test import Sample, first_difference

DTYPES = "float32", "bfloat16", "float16"
QUANTIZED = [f"{kind}{bits}" for kind in ("scaled", "normalized") for bits in range(2, 9)]

DEVICE = (lambda array: torch.from_numpy(array.copy()), lambda work: work(), np.asarray)

SHAPES = st.tuples(st.integers(1, 400)) | st.tuples(st.integers(2, 70), st.integers(2, 70))
MASSES = st.sampled_from([(1.0,) * 2, (1.0,) * 3, (1.0,) * 4, (0.3, 1.7), (0.0, 1.9, 1.1)])


def check(data: st.DataObject, codec: str, dtype: str) -> None:
    sample = Sample.of(
        CODECS.get(codec),
        dtype,
        shapes=data.draw(st.lists(SHAPES, min_size=2, max_size=6)),
        cuts=data.draw(st.lists(st.floats(0, 1), max_size=2)),
        masses=data.draw(MASSES),
        seed=data.draw(st.integers(0, 2**32)),
    )
    sample = dataclasses.replace(sample, period=data.draw(st.integers(1, 2)))
    with interpreted(rows=data.draw(st.sampled_from([32, 128]))):
        assert sample.first_difference(*DEVICE) == ""


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("codec", ["exact", "half", "wide_half", "normalized4", "five_levels"])
@settings(max_examples=repeats(20), derandomize=True)
@given(data=st.data())
def test_any_tensors_get_the_bits_of_the_c_loops(
    codec: str, dtype: str, data: st.DataObject
) -> None:
    check(data, codec, dtype)


@pytest.mark.parametrize("codec", QUANTIZED)
def test_every_number_of_bits_passes_the_self_test(codec: str) -> None:
    with interpreted():
        assert first_difference(CODECS[codec], DTYPES[QUANTIZED.index(codec) % 3], *DEVICE) == ""


def test_records_span_many_tiny_tensors() -> None:
    shapes = [(17, 16 + i % 5) if i % 4 == 1 else (1 + i % 37,) for i in range(100)]
    sample = Sample.of(CODECS["five_levels"], "float32", shapes, [0.3], (1.0, 1.0), seed=1)
    with interpreted(rows=32):
        assert sample.first_difference(*DEVICE) == ""


@pytest.mark.parametrize("key", [0, 1, 2**64 - 2])
def test_the_stripes_of_the_running_rms_take_turns(key: int) -> None:
    shapes = (200, 210), (3,)
    sample = Sample.of(CODECS["five_levels"], "bfloat16", shapes, [0.3], (1.0, 1.0), seed=2)
    with interpreted(rows=128):
        assert dataclasses.replace(sample, key=key, period=3).first_difference(*DEVICE) == ""


@pytest.mark.parametrize(
    ("stage", "result"),
    [
        ("encode", "messages"),
        ("average", "means"),
        ("decode", "gradients"),
        ("learn", "squares"),
        ("measure_term", "sums"),
        ("measure_mean", "sums"),
    ],
)
def test_the_self_test_names_what_differs(
    stage: str, result: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, stage, lambda *_: None)
    with interpreted():
        assert result in first_difference(CODECS["five_levels"], "float32", *DEVICE)


def test_two_threads_launch_and_leave_triton_as_it_was() -> None:
    import triton.language as tl

    before, launched = [dict(vars(one)) for one in (tl, tl.core, tl.tensor)], list[str]()
    with interpreted(on_launch=launched.append), ThreadPoolExecutor(2) as pool:
        found = pool.map(lambda dtype: first_difference(None, dtype, *DEVICE), DTYPES[:2])
        assert list(found) == ["", ""]
    assert sorted(launched) == sorted(["encode", "average", "decode"] * 2)
    for one, names in zip((tl, tl.core, tl.tensor), before, strict=True):
        assert all(vars(one)[name] is value for name, value in names.items())
    assert "TRITON_INTERPRET" not in os.environ


def part(codec: Any, dtype: str = "float32") -> Part:
    layout = Layout.blocks([Field("w", dtype, 1024, np.dtype(dtype).itemsize, shape=(32, 32))])
    return Part.of(layout, Chunk(0, 0, 0, layout.nbytes, dtype), CODECS.get(codec))


def test_a_batch_has_one_dtype_and_one_codec_beside_exact_parts() -> None:
    assert launches.supports([part("five_levels"), part(None), part("five_levels")])
    assert launches.supports([part(None), part("half")])
    assert not launches.supports([part("scaled4"), part("normalized4")])
    assert not launches.supports([part("scaled4"), part("scaled4", "float16")])
    assert not launches.supports([part(None, "float64")])
    assert not launches.supports([part("float16")])  # It raises if a value overflows.
