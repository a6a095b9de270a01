"""Averages the gradients of Keras over a node, when PyTorch is its backend."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import horovod.torch as horovod
import torch

from gossip_hvd.adapter.variables.framework import NodeAverage
from gossip_hvd.adapter.variables.host_routes import routed
from gossip_hvd.profiling import REDUCE, in_range
from gossip_hvd.torch.core.operations.backend import countable, on_supported_device
from gossip_hvd.torch.core.reduction.reduction import NATIVE


def native(variable: Any) -> torch.Tensor:
    """The tensor of PyTorch in a Keras variable; a tensor itself stays as it is."""
    tensor = variable if isinstance(variable, torch.Tensor) else variable.value
    assert isinstance(tensor, torch.Tensor)
    return tensor


class PendingAverage:
    """Starts one all-reduce of these gradients, in dtypes that Horovod supports."""

    @in_range(REDUCE)
    def __init__(self, gradients: Sequence[Any], how: NodeAverage) -> None:
        how = routed(how)
        tensors = [g.to_dense() if g.is_sparse else g for g in gradients]
        if (weight := how.current_weight()) != 1.0:
            tensors = [g * weight for g in tensors]
        self._tensors, self._how, self._handle = tensors, how, None
        if how.process_set is None or not tensors:
            return
        real = [torch.view_as_real(g) if g.is_complex() else g for g in tensors]
        wide = [g if g.dtype in NATIVE else g.float() for g in real]
        packed, self._contexts = zip(*(how.compression.compress(g) for g in wide), strict=True)
        packed = tuple(map(on_supported_device, packed))
        self._handle = horovod.grouped_allreduce_async(
            [countable(g, "a gradient of shape", g.shape).detach().contiguous() for g in packed],
            op=how.op,
            prescale_factor=1.0 / how.predivide,
            postscale_factor=how.predivide,
            process_set=how.process_set,
            name=how.prefix,
        )

    def is_done(self) -> bool:
        """Return whether ``wait`` would return at once."""
        return self._handle is None or bool(horovod.poll(self._handle))

    @in_range(REDUCE)
    def wait(self) -> list[Any]:
        """Return the averaged gradients."""
        how = self._how
        if self._handle is not None:
            reduced = horovod.synchronize(self._handle)
            self._handle = None
            unpacked = map(how.compression.decompress, reduced, self._contexts)
            self._tensors = [
                (torch.view_as_complex(r) if g.is_complex() else r).to(g)
                for r, g in zip(unpacked, self._tensors, strict=True)
            ]
        return self._tensors if how.factor == 1.0 else [g * how.factor for g in self._tensors]
