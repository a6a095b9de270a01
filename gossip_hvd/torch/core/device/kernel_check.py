"""Decides whether a GPU can run the library's Triton kernels, and compiles them if so.

Each kernel is launched here first, in the program's thread. A first launch waits for all running
kernels, NCCL's included, which the polling thread must not do.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from gossip_hvd import messages
from gossip_hvd.allreduce import host
from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.compression.codec import Codec

if TYPE_CHECKING:
    from gossip_hvd.allreduce.gpu import Gpu

_faults: dict[Hashable, str] = {}
"""What each self-test has found; empty if it has passed."""


def passes_self_test(work: str, key: Hashable, self_test: Callable[[], str]) -> bool:
    """Return whether a GPU's kernels do some work as the C loops do; warn once if not.

    Args:
        work: what they do, as in "the kernels that average gradients".
        key: the device, and all else that the result depends on.
        self_test: imports the kernels, and returns the first of their results that differs.
    """
    fault = _fault((work, key), self_test) if find_spec("triton") else "Triton is not installed"
    if fault:
        messages.warn(
            f"no kernels that {work}",
            f"this rank's GPU cannot run the kernels that {work}: {fault}. Values are copied to "
            "the host for that, which gives the same results and is slower.",
            once=True,
        )
    return not fault


def _fault(key: Hashable, self_test: Callable[[], str]) -> str:
    if key not in _faults:
        try:
            difference = self_test()
            _faults[key] = difference and f"their self-test differs from the CPU in {difference}"
        except Exception as error:  # Triton raises many kinds, as if it is old or has no compiler.
            _faults[key] = f"their self-test has failed ({error!r})"
    return _faults[key]


def runs_all_reduce(buckets: Buckets, gpu: Gpu, device: Hashable) -> bool:
    """Return whether the all-reduce's kernels serve these buckets, and pass their self-tests."""
    passes = partial(passes_self_test, "average gradients")
    # The kernels have one codec for both directions.
    if buckets.terms is not buckets.means or not passes("import", _import_all_reduce):
        return False
    from gossip_hvd.allreduce.launches import supports

    if not all(supports([buckets.means[i] for i in one]) for one in buckets.in_buckets()):
        return False
    kinds = {
        (None if host.is_exact(p) else buckets.codecs[0], p.chunk.dtype) for p in buckets.means
    }
    return all(passes((device, *kind), partial(_test_all_reduce, gpu, *kind)) for kind in kinds)


def _import_all_reduce() -> str:
    import_module("gossip_hvd.allreduce.launches")
    return ""


def _test_all_reduce(gpu: Gpu, codec: Codec | None, dtype: str) -> str:
    from gossip_hvd.allreduce.self_test import first_difference

    return first_difference(
        codec,
        dtype,
        lambda array: gpu.aside(lambda: gpu.to_device(array)).wait(),
        lambda work: gpu.aside(work).wait(),
        lambda tensor: gpu.aside(tensor.cpu).wait().numpy(),
    )
