"""Keeps what a model's all-reduces need from round to round, and chooses where they compute."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache

import ml_dtypes
import numpy as np

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.parts import travels_exactly
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.allreduce.stages import CopyingStages, CpuStages, Stages
from gossip_hvd.buffer.device import Device, Event
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Codec
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.topology.nodes import Cluster

Codecs = tuple[Codec | None, Codec | None]
"""Of the nodes' gradients and of their mean; None for exact values."""

GROWTH = 4
"""The most by which two roundings, of the terms and of their mean, enlarge a value."""


class AllReducer:
    """The buckets and stages of one model on one rank; see ``Buckets`` for the arguments.

    Attributes:
        measures: whether rounds fill all columns of ``Sum``. On a CPU that takes further passes.
        sums: yields this rank's table of ``Sum``, if the last round ``measures``; otherwise None.
        stages: of the last round.
    """

    def __init__(
        self, layout: Layout, cluster: Cluster, rank: int, ranges: Mapping[int, int]
    ) -> None:
        self._place = layout, cluster, rank, ranges
        self._buckets: dict[Codecs, Buckets] = {}
        self._key: object = None
        self.measures = False
        self.sums: Event | None = None
        self.stages: Stages | None = None

    def buckets(self, codecs: Codecs) -> Buckets:
        """Return the model's parts under these codecs."""
        if codecs not in self._buckets:
            self._buckets[codecs] = Buckets(*self._place, codecs)
        return self._buckets[codecs]

    def stages_for(
        self,
        buckets: Buckets,
        shares: tuple[float, ...],
        rms: RunningRms,
        device: Device | None,
        reserve: Callable[[int], bool],
    ) -> Stages:
        """Return the stages for the next round; nothing that they do can run out of GPU memory.

        Args:
            buckets: of the round.
            shares: how much each node counts, with a sum of 1; empty if all count equally.
            rms: the model's.
            device: the GPU that has the gradients; None if the host has.
            reserve: returns whether rounds may keep so many bytes on that GPU.
        """
        is_normalized = isinstance(buckets.codecs[1], Normalized)
        rms_bytes = 2 * rms.size if is_normalized or rms.on_device else 0
        has_room = device is not None and reserve(buckets.scratch_bytes + rms_bytes)
        key = buckets, shares, device, has_room, bool(rms.on_device) and is_normalized
        if self.stages is None or key != self._key:
            self.release()
            nodes = [buckets.node, *buckets.others] if shares else []
            given = buckets, [len(shares) * shares[node] for node in nodes], rms
            if device is None:
                self.stages = CpuStages(*given)
            else:
                on_gpu = device.all_reduce_stages(*given) if has_room else None
                self.stages = on_gpu or CopyingStages(*given, device)
            self._key = buckets, shares, device, has_room, bool(rms.on_device) and is_normalized
        return self.stages

    def release(self) -> None:
        """Free the memory of the messages; no round may be under way."""
        self.stages = None


def is_out_of_range(buckets: Buckets, peaks: Array) -> bool:
    """Return whether the codec would turn a finite gradient into NaN, or a whole tensor into zeros.

    Args:
        buckets: of a quantized round.
        peaks: the largest magnitude of each tensor on this node.
    """
    codec, fields = buckets.codecs[0], buckets.layout.fields
    assert codec is not None
    least, most = codec.peaks
    least *= GROWTH * len(buckets.cluster.nodes)  # Only one node may have a gradient.
    limits = np.array([min(most, _largest_finite(field.dtype)) for field in fields])
    is_large = (peaks >= limits / (GROWTH * codec.gain)) & (peaks < np.inf)
    (suspects,) = np.nonzero(is_large | ((peaks > 0) & (peaks < least)))
    return not all(travels_exactly(fields[i]) for i in suspects)


@cache
def _largest_finite(dtype: str) -> float:
    return float(ml_dtypes.finfo(dtype_of(dtype)).max)  # type: ignore[no-untyped-call]
