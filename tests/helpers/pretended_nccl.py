"""Lets the ranks of a test take the decisions of a job with NCCL, while they use the CPU."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from gossip_hvd.job import session
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.operations import compat


@contextmanager
def pretended_nccl() -> Iterator[None]:
    """Within it, PyTorch's host library has NCCL, and each process has a GPU of its own."""
    scatter = compat.reduce_scatter_flat

    def ending_by_itself(*arguments):
        """Unlike NCCL's, gloo's reduce-scatter ends only in ``wait``."""
        future = waiter.submit(scatter(*arguments).wait)
        return SimpleNamespace(is_completed=future.done, wait=future.result)

    with (
        ThreadPoolExecutor(1) as waiter,
        mock.patch.object(compat, "reduce_scatter_flat", ending_by_itself),
        mock.patch.object(session.started("torch"), "nccl_built", return_value=True),
        mock.patch.object(cuda, "name_of", return_value=f"the GPU of process {os.getpid()}"),
    ):
        yield
