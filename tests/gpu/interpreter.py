"""Runs the library's kernels on tensors of the CPU, in Triton's interpreter.

``TRITON_INTERPRET`` would have to be set before Triton is imported, and would then hold for all
tests of the process. Here Triton is changed only during a launch. A launch asks nothing of a tensor
but its dtype and its address, so it makes no operation of PyTorch.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any
from unittest import mock

import numpy as np

UNMAPPED = 1 << 62
"""This bit is set in the addresses of ``strict_device``, which only kernels can follow."""

_one_launch = threading.Lock()


@contextmanager
def interpreted(
    rows: int = 128, on_launch: Callable[[str], object] = lambda name: None
) -> Iterator[None]:
    """Interpret what ``gossip_hvd.allreduce.launches`` launches, in any thread.

    Args:
        rows: of a tile, for launchers that are made meanwhile; a program costs milliseconds.
        on_launch: is told the kernel's name before each launch.
    """
    from gossip_hvd.allreduce import kernels, launches

    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(launches, "ROWS", rows))
        for kernel in (kernels.encode, kernels.average, kernels.decode):
            stack.enter_context(mock.patch.object(kernel, "run", partial(_run, kernel, on_launch)))
        yield


@cache
def interpret_gossip() -> None:
    """Interpret gossip's kernels from now on, in large programs; rounds outlast contexts."""
    from gossip_hvd.torch.core.device import kernels

    kernels.VALUES = 1 << 15
    for kernel in gossip_kernels():
        kernel.run = partial(_run_rows, kernel)


def _run_rows(kernel: Any, rows: int, *given: Any, **how: Any) -> None:
    """The interpreter also computes rows that are masked, so a program gets few of them."""
    *others, each = given
    _run(kernel, lambda name: None, rows, *others, min(each, 1 << (rows - 1).bit_length()), **how)


def gossip_kernels() -> list[Any]:
    from gossip_hvd.torch.core.device import kernels

    names = "mix", "mean", "encode", "decode", "subtracted", "difference", "gather"
    return [getattr(kernels, name) for name in names]


def _run(
    kernel: Any, on_launch: Callable[[str], object], *given: Any, grid: tuple[int], **_: Any
) -> None:
    from triton.runtime.interpreter import _implicit_cvt, interpreter_builder

    on_launch(kernel.fn.__name__)
    with _one_launch, _interpreting_language(kernel), np.errstate(all="ignore"):
        pairs = zip(kernel.params, given, strict=True)
        arguments = [one if param.is_constexpr else _implicit_cvt(one) for param, one in pairs]
        interpreter_builder.set_grid_dim(*grid, 1, 1)
        for program in reversed(range(*grid)):  # Nothing may rely on their order.
            interpreter_builder.set_grid_idx(program, 0, 0)
            kernel(*arguments)


@contextmanager
def _interpreting_language(kernel: Any) -> Iterator[None]:
    import triton
    import triton.language as tl
    from triton.runtime.interpreter import _patch_lang, interpreter_builder

    with ExitStack() as stack:
        stack.callback(_patch_lang(kernel.fn).restore)
        stack.callback((scope := _patch_lang(tl.sum.fn)).restore)  # It uses `tl.core`.
        scope.set_attr(triton.JITFunction, "__call__", lambda f, *a, **k: _python(f.fn)(*a, **k))
        # That of Triton 3.6 fails with NumPy 2.4.
        scope.set_attr(tl.tensor, "__index__", lambda scalar: int(scalar.handle.data.item()))
        unchecked = dataclasses.replace(interpreter_builder.options, sanitize_overflow=False)
        scope.set_attr(interpreter_builder, "options", unchecked)
        for name in ("create_masked_load", "create_masked_store"):
            access = partial(_mapped, getattr(interpreter_builder, name))
            scope.set_attr(interpreter_builder, name, access)
        atomic = interpreter_builder.create_atomic_rmw

        def mapped_atomic(kind: Any, *given: Any) -> Any:
            return _mapped(partial(atomic, kind), *given)

        scope.set_attr(interpreter_builder, "create_atomic_rmw", mapped_atomic)
        yield


def _mapped(access: Callable[..., Any], pointers: Any, *others: Any, **more: Any) -> Any:
    addresses = pointers.data & np.uint64(UNMAPPED - 1)
    return access(dataclasses.replace(pointers, data=addresses), *others, **more)


@cache
def _python(function: Callable[..., Any]) -> Callable[..., Any]:
    from triton.runtime.interpreter import InterpretedFunction

    return InterpretedFunction(function).rewrite()
