"""What averages inside a node: Horovod, or ``torch.distributed`` under Horovod's names."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

import torch

from gossip_hvd import messages
from gossip_hvd.collectives import counting
from gossip_hvd.failures.waits import Facts, LazyFacts, waiting
from gossip_hvd.job import session

SPIN = 1e-2
"""Seconds for which a wait for Horovod only yields its core; then it sleeps between two tests.

Sleeping earlier delays short steps. Horovod's own wait never sleeps, which is slow if other
processes need the core.
"""

SPIN_IF_CROWDED = 1e-3
"""The same on a host that has more ranks than cores."""

PAUSE_PART, LONGEST_PAUSE = 1 / 200, 1e-3
"""The sleep between two tests, as a part of the wait so far, and its limit in seconds."""

PAUSE_PART_IF_CROWDED = 1 / 4
"""There each test takes a core from a rank that the others are waiting for."""


class _Backend:
    """Has the names of the running job's backend; Horovod is imported only if it is needed."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(session.started("torch") or import_module("horovod.torch"), name)


horovod: Any = _Backend()


class Pending:
    """The handle of an operation that has started; for ``poll`` and ``synchronize``.

    It is no ``ABC``, whose ``isinstance`` would cost every call a further half microsecond.
    """

    def poll(self) -> bool:
        """Return whether ``synchronize`` returns without waiting."""
        raise NotImplementedError

    def synchronize(self) -> Any:
        """Wait and return the result; a second call returns None, as with Horovod."""
        raise NotImplementedError


@cache
def has_gpu_operations() -> bool:
    """Return whether Horovod was built with NCCL, and this machine has a GPU."""
    return bool(import_module("horovod.torch").nccl_built()) and torch.cuda.is_available()


def supports_device(device: torch.device) -> bool:
    """Whether the backend takes tensors of this device.

    A Horovod that was built without CUDA accepts a CUDA tensor, and then aborts the process from
    its background thread. It knows no other accelerators. ``torch.distributed`` decides for itself.
    """
    if device.type == "cpu" or not hasattr(horovod, "cuda_built"):
        return True
    return device.type == "cuda" and bool(horovod.cuda_built() or horovod.rocm_built())


def completes_on_device() -> bool:
    """Return whether a handle is done only once the GPU has written its result.

    Then any stream may read the result. Otherwise only the program's stream is known to wait for
    it: under ``torch.distributed``, with Horovod's asynchronous completion, which XLA's operations
    turn on too, and under ROCm, where Horovod divides on that stream.
    """
    switches = ("HOROVOD_ENABLE_ASYNC_COMPLETION", "HOROVOD_ENABLE_XLA_OPS")
    is_asynchronous = any(os.environ.get(name, "") not in ("", "0") for name in switches)
    return hasattr(horovod, "rocm_built") and not (is_asynchronous or horovod.rocm_built())


def on_supported_device(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor itself if the backend takes its device, else a copy in host memory."""
    if tensor.is_cpu or supports_device(tensor.device):
        return tensor
    if tensor.is_cuda and not session.current().world.rank:
        _warn_of_copies()
    return tensor.cpu()


@cache
def _warn_of_copies() -> None:
    messages.warn(
        "Horovod without CUDA",
        "Horovod was built without CUDA, so it averages GPU tensors in host memory, and waits for "
        "each copy. For speed, build it with NCCL: make setup DEVICE=cuda.",
    )


def is_done(handle: Any) -> bool:
    """Return whether an operation is complete, given its ``Pending`` or the backend's handle."""
    return handle.poll() if isinstance(handle, Pending) else bool(horovod.poll(handle))


def result_of(handle: Any) -> Any:
    """Return the result of such an operation; the backend's own wait has no time limit."""
    return handle.synchronize() if isinstance(handle, Pending) else horovod.synchronize(handle)


def without_result(handle: Any) -> Any:
    """Return a handle whose wait copies nothing to the operation's tensors.

    Only the wait of ``torch.distributed`` would; Horovod writes to them while it works.
    """
    if isinstance(handle, Pending) or not hasattr(horovod, "without_result"):
        return handle
    return horovod.without_result(handle)


def watched(handle: Any, facts: Callable[[], Facts]) -> Any:
    """Return ``result_of`` an operation, and wait for it under the watchdog.

    Args:
        handle: a ``Pending``, or the backend's.
        facts: says who waits for whom; the watchdog's thread calls it if the wait gets long.
    """
    if not isinstance(handle, Pending):
        wait_until_done(handle, facts)
    return result_of(handle)


def wait_until_done(handle: Any, facts: Callable[[], Facts], spin: float = SPIN) -> None:
    """Wait under the watchdog until the operation with this handle of the backend is complete."""
    began, poll = time.monotonic(), horovod.poll
    if poll(handle):
        return
    spin, pause_part = _polling(session.current().world.local_size, spin)
    with waiting(LazyFacts(facts)) as wait:
        while not poll(handle):
            wait.check()
            waited = time.monotonic() - began
            if waited < spin:
                os.sched_yield()
            else:
                time.sleep(min(pause_part * waited, LONGEST_PAUSE))


@lru_cache
def _polling(ranks: int, spin: float) -> tuple[float, float]:
    """Return the seconds without sleep and the part for a pause, for so many ranks on this host."""
    is_crowded = ranks > (os.cpu_count() or 1)
    return (SPIN_IF_CROWDED, PAUSE_PART_IF_CROWDED) if is_crowded else (spin, PAUSE_PART)


def countable(tensor: torch.Tensor, kind: str, name: object, *, rows: bool = False) -> torch.Tensor:
    """The tensor, if Horovod can count its elements; otherwise an error with its kind and name.

    With NCCL it can, unless it has to place the ``rows`` of several ranks.
    """
    if tensor.numel() > counting.MOST and (rows or tensor.is_cpu or not horovod.nccl_built()):
        from gossip_hvd.torch.core.operations.refused import RefusedError

        raise RefusedError(counting.too_many(f"{kind} {name!r}", tensor.numel()))
    return tensor
