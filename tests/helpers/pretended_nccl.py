"""Lets the ranks of a test take the decisions of a job with NCCL, while they use the CPU."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from gossip_hvd.job import session
from gossip_hvd.torch.core.device import cuda


@contextmanager
def pretended_nccl() -> Iterator[None]:
    """Within it, PyTorch's host library has NCCL, and each process has a GPU of its own."""
    with (
        mock.patch.object(session.started("torch"), "nccl_built", return_value=True),
        mock.patch.object(cuda, "name_of", return_value=f"the GPU of process {os.getpid()}"),
    ):
        yield
