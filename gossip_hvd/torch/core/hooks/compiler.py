"""Keeps ``torch.compile`` from tracing this library, which waits for other ranks."""

from __future__ import annotations

import functools

from gossip_hvd.torch.core.operations import compat


@functools.cache
def keep_compiler_out() -> None:
    """Let a compiled step call this library and Horovod as they are.

    Otherwise PyTorch follows hooks of the optimizer and of parameters into the exchange with other
    nodes: the first steps then take a minute. This call takes seconds, to load the compiler.
    """
    for package in ("gossip_hvd", "horovod"):
        compat.never_trace(package)
