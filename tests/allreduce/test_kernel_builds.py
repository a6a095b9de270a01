"""The GPU's kernels compile for three generations of GPUs, which needs no driver."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from installed import has, needs

from gossip_hvd.compression.codec import CODECS

pytestmark = needs("triton", "3.6", "a kernel")

if has("triton", "3.6"):
    import torch
    import triton
    from triton.backends.compiler import GPUTarget

    from gossip_hvd.allreduce import kernels
    from gossip_hvd.allreduce.self_test import Sample, first_difference

QUANTIZED = [f"{kind}{bits}" for kind in ("scaled", "normalized") for bits in range(2, 9)]
NAMES = ["exact", "half", "wide_half", "five_levels", *QUANTIZED]
DTYPES = "float32", "bfloat16", "float16"
COVERING = [
    (75, "five_levels", "float16"),
    (75, "half", "float32"),
    (75, "wide_half", "float32"),
    (80, "five_levels", "bfloat16"),
    (80, "scaled7", "float16"),
    (90, "five_levels", "float32"),
    (90, "normalized4", "bfloat16"),
]
CASES = [
    pytest.param(*case, marks=() if case in COVERING else pytest.mark.release)
    for case in product((75, 80, 90), NAMES, DTYPES)
]


@pytest.fixture
def built(arch: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    """Let a launch only compile its kernel, and collect what it would have run."""
    driver = SimpleNamespace(
        get_current_device=lambda: "absent",
        get_current_stream=lambda device: 0,
        get_current_target=lambda: GPUTarget("cuda", arch, 32),
    )
    monkeypatch.setattr(triton.runtime.driver, "_active", driver)
    monkeypatch.setenv("TRITON_CACHE_DIR", f"{tmp_path}")
    found, three = list[Any](), (kernels.encode, kernels.average, kernels.decode)

    def build(run: Any, *arguments: Any, **options: Any) -> None:
        found.append(run(*arguments, **options | {"warmup": True}))

    for kernel in three:
        monkeypatch.setattr(kernel, "run", partial(build, kernel.run))
    yield found
    for kernel in three:
        kernel.device_caches.pop("absent", None)


def shifted(array: Any) -> Any:
    """Return a tensor that is aligned only to its elements."""
    return torch.from_numpy(np.append(array.flat[:1], array))[1:].view(array.shape)


@pytest.mark.parametrize(("arch", "codec", "dtype"), CASES)
def test_each_kernel_compiles_once_and_rounds_as_c_does(
    codec: str, dtype: str, built: list[Any]
) -> None:
    first_difference(CODECS.get(codec), dtype, torch.tensor, lambda work: work(), np.asarray)
    for kernel in built:
        assert kernel.asm["cubin"]
        inexact = r"\b(?:fma\.|div\.full|\w+\.approx|[\w.]+\.ftz)\S*"
        assert not re.findall(inexact, kernel.asm["ptx"])
    other = Sample.of(CODECS.get(codec), dtype, [(64, 64)] * 2, [], (1.0,) * 16, seed=1)
    for key, period in (1, 1), (2**31, 16), (2**64 - 1, 3):
        sample = dataclasses.replace(other, key=key, period=period)
        sample.first_difference(shifted, lambda work: work(), np.asarray)
    assert len(built) == 12
    assert len(set(map(id, built))) == 3
