"""Decides whether a GPU can run the library's Triton kernels, and compiles them if so.

Each kernel is launched here first, in the program's thread. A first launch waits for all running
kernels, NCCL's included, which the polling thread must not do.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import TYPE_CHECKING

from gossip_hvd import messages
from gossip_hvd.allreduce import host
from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.compression.codec import Codec

if TYPE_CHECKING:
    from gossip_hvd.allreduce.gpu import Gpu

_faults: dict[tuple[object, Codec | None, str], str] = {}
"""By device, codec and dtype, what the self-test has found; empty if it has passed."""

_faults_of_gossip: dict[tuple[object, ...], str] = {}
"""The same, by the keys that ``passes_for_gossip`` is given."""


def passes_for_gossip(key: tuple[object, ...], self_test: Callable[[], str], work: str) -> bool:
    """Return whether a GPU's kernels do a part of gossip as the C loops do; warn once if not.

    Args:
        key: the device, and all else that the result depends on.
        self_test: imports the kernels, and returns the first of their results that differs.
        work: a verb for what they do.
    """
    if not find_spec("triton"):
        fault = "Triton is not installed"
    elif key in _faults_of_gossip:
        fault = _faults_of_gossip[key]
    else:
        try:
            difference = self_test()
            fault = difference and f"their self-test differs from the CPU in {difference}"
        except Exception as error:  # Triton raises many kinds, as if it is old or has no compiler.
            fault = f"their self-test has failed ({error!r})"
        _faults_of_gossip[key] = fault
    if fault:
        messages.warn(
            f"gossip without kernels that {work}",
            f"this rank's GPU cannot run the kernels that {work} in gossip: {fault}. Values are "
            "copied to the host for that, which gives the same results and is slower.",
            once=True,
        )
    return not fault


def runs_kernels(buckets: Buckets, gpu: Gpu, device: object) -> bool:
    """Return whether the kernels serve these buckets; warn once if they should, and fail."""
    if buckets.terms is not buckets.means:  # The kernels have one codec for both directions.
        return False
    fault = "Triton is not installed"
    if find_spec("triton"):
        try:
            from gossip_hvd.allreduce.launches import supports

            if not all(supports([buckets.means[i] for i in one]) for one in buckets.in_buckets()):
                return False
            codec = buckets.codecs[0]
            kinds = {(None if host.is_exact(p) else codec, p.chunk.dtype) for p in buckets.means}
            fault = next(filter(None, (_fault(gpu, device, *kind) for kind in kinds)), "")
        except Exception as error:  # Triton raises many kinds, as if it is old or has no compiler.
            fault = f"their self-test has failed ({error!r})"
    if fault:
        messages.warn(
            "all-reduce without kernels",
            f"this rank's GPU cannot run the all-reduce's kernels: {fault}. Gradients are copied "
            "to the host and averaged there, which gives the same results and is slower.",
            once=True,
        )
    return not fault


def _fault(gpu: Gpu, device: object, codec: Codec | None, dtype: str) -> str:
    from gossip_hvd.allreduce.self_test import first_difference

    if (key := (device, codec, dtype)) not in _faults:
        difference = first_difference(
            codec,
            dtype,
            lambda array: gpu.aside(lambda: gpu.to_device(array)).wait(),
            lambda work: gpu.aside(work).wait(),
            lambda tensor: gpu.aside(tensor.cpu).wait().numpy(),
        )
        _faults[key] = difference and f"their self-test differs from the CPU in {difference}"
    return _faults[key]
