"""Averages the gradients of Keras over a node, when PyTorch is its backend."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import Any

import horovod.torch as horovod
import torch

from gossip_hvd.adapter.effects import is_own_compressor
from gossip_hvd.adapter.fp16_range import leaves_fp16
from gossip_hvd.adapter.variables.framework import NodeAverage
from gossip_hvd.adapter.variables.host_routes import routed
from gossip_hvd.job import session
from gossip_hvd.profiling import REDUCE, in_range
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import countable, on_supported_device
from gossip_hvd.torch.core.reduction.packing import NATIVE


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
        self._flags: int | None = None
        if how.process_set is None or not tensors:
            if tensors and is_own_compressor(how.compression) and session.current().world.size > 1:
                self._tensors = self._decompressed(self._compressed())  # the mean of one rank
            return
        if how.exact is not None:
            self._flags = self._begin_range_check()
        packed = map(on_supported_device, self._compressed())
        self._handle = horovod.grouped_allreduce_async(
            [countable(g, "a gradient of shape", g.shape).detach().contiguous() for g in packed],
            op=how.op,
            prescale_factor=1.0 / how.predivide,
            postscale_factor=how.predivide,
            process_set=how.process_set,
            name=how.prefix,
        )

    def _compressed(self) -> Sequence[Any]:
        real = [torch.view_as_real(g) if g.is_complex() else g for g in self._tensors]
        wide = [g if g.dtype in NATIVE else g.float() for g in real]
        packed, self._contexts = zip(*map(self._how.compression.compress, wide), strict=True)
        return packed

    def _decompressed(self, reduced: Sequence[Any]) -> list[Any]:
        unpacked = map(self._how.compression.decompress, reduced, self._contexts)
        return [
            (torch.view_as_complex(r) if g.is_complex() else r).to(g)
            for r, g in zip(unpacked, self._tensors, strict=True)
        ]

    def _begin_range_check(self) -> int:
        """Begin to count for each gradient the ranks on which it leaves the range of fp16.

        One more number counts those with a gradient that is not finite.
        """
        how = self._how
        peaks = compat.peaks([g.detach() if g.numel() else g.new_zeros(1) for g in self._tensors])
        leaves = leaves_fp16(peaks.float(), how.process_set.size(), how.predivide)
        flags = torch.cat([leaves, ~peaks.isfinite().all()[None]]).float()
        name, ranks = f"{how.prefix}_range", how.process_set
        return int(
            horovod.allreduce_async(
                on_supported_device(flags), name=name, op=horovod.Sum, process_set=ranks
            )
        )

    def is_done(self) -> bool:
        """Return whether ``wait`` would return at once; in fp16 it may need other ranks again."""
        return self._handle is None or (self._flags is None and bool(horovod.poll(self._handle)))

    @in_range(REDUCE)
    def wait(self) -> list[Any]:
        """Return the averaged gradients."""
        how, own = self._how, self._tensors
        if self._handle is not None:
            reduced, self._handle = horovod.synchronize(self._handle), None
            self._tensors = self._decompressed(reduced)
        if self._flags is not None and how.exact is not None and how.note_gradients:
            (*flags, not_finite), self._flags = horovod.synchronize(self._flags).tolist(), None
            how.note_gradients(are_finite=not not_finite)
            misfits = [*compress(range(len(own)), flags)]
            exact = replace(how.exact, weight=1.0, factor=1.0, prefix=f"{how.prefix}_exact")
            means = PendingAverage([own[i] for i in misfits], exact).wait()
            for i, mean in zip(misfits, means, strict=True):
                self._tensors[i] = mean
        return self._tensors if how.factor == 1.0 else [g * how.factor for g in self._tensors]
