"""Keeps what a model's all-reduces need from round to round, and chooses where they compute."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import TYPE_CHECKING

import ml_dtypes
import numpy as np

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.parts import travels_exactly
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.allreduce.slices import slice_bytes
from gossip_hvd.allreduce.stages import CopyingStages, CpuStages, Stages
from gossip_hvd.buffer.device import Device
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Codec
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.topology.nodes import Cluster

if TYPE_CHECKING:
    from gossip_hvd.allreduce.gpu_collectives import CollectiveStages

Codecs = tuple[Codec | None, Codec | None]
"""Of the nodes' gradients and of their mean; None for exact values."""

GROWTH = 4
"""The most by which two roundings, of the terms and of their mean, enlarge a value."""


class AllReducer:
    """The buckets and stages of one model on one rank; see ``Buckets`` for the arguments.

    Attributes:
        stages: of the last round.
        collectives: what lets NCCL carry the messages of ``stages``; None if this rank cannot.
        order: of the buckets, once all ranks have agreed to use ``collectives``; otherwise empty.
    """

    def __init__(
        self, layout: Layout, cluster: Cluster, rank: int, ranges: Mapping[int, int], sliced: bool
    ) -> None:
        self._place, self._sliced = (layout, cluster, rank, ranges), sliced
        ranks = len(cluster.nodes[cluster.node_of(rank)]) if sliced else 1
        # The results of the node's reduce-scatters may all wait until backward has ended.
        self._bytes_of_slices = sum(slice_bytes(field, ranks) for field in layout.fields)
        self._buckets: dict[Codecs, Buckets] = {}
        self._key: object = None
        self.stages: Stages | None = None
        self.collectives: CollectiveStages | None = None
        self.order: list[int] = []

    def buckets(self, codecs: Codecs, harmed: frozenset[int] = frozenset()) -> Buckets:
        """Return the model's parts under these codecs; the tensors ``harmed`` travel exactly."""
        if codecs not in self._buckets or self._buckets[codecs].harmed != harmed:
            self._buckets[codecs] = Buckets(*self._place, codecs, harmed, sliced=self._sliced)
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
        if self.order and self.collectives and self.collectives.stages.buckets is buckets:
            self.collectives.stages.keep_means(on_gpu=False)  # Collectives have their own memory.
            return self.collectives.stages  # The other ranks rely on it.
        self.order, least = [], _bytes_on_gpu(buckets, rms) + self._bytes_of_slices if device else 0
        keeps_means = device is not None and reserve(least + buckets.bytes_of_means)
        has_room = keeps_means or (device is not None and reserve(least))
        key = buckets, shares, device, has_room
        if self.stages is None or key != self._key:
            self.release()
            nodes = [buckets.node, *buckets.others] if shares else []
            given = buckets, [len(shares) * shares[node] for node in nodes], rms
            if device is None:
                self.stages = CpuStages(*given)
            else:
                on_gpu = device.all_reduce_stages(*given) if has_room else None
                self.stages = on_gpu or CopyingStages(*given, device)
            self._key = key
        self.stages.keep_means(on_gpu=keeps_means)
        return self.stages

    def prepare_collectives(
        self, buckets: Buckets, rms: RunningRms, device: Device, reserve: Callable[[int], bool]
    ) -> bool:
        """Return whether this rank can send the next round by collectives; see ``stages_for``."""
        without = _bytes_on_gpu(buckets, rms)
        means = sum(len(cycle.blocks) * cycle.block_bytes for cycle in buckets.cycles)
        if reserve(without + means + max(cycle.sent_bytes for cycle in buckets.cycles)):
            self.collectives = self.collectives or device.collective_stages(self.stages)
        else:
            self.collectives = None
            reserve(without)
        return self.collectives is not None

    def release(self) -> None:
        """Free the memory of the messages; no round may be under way."""
        self.stages, self.collectives, self.order = None, None, []


def _bytes_on_gpu(buckets: Buckets, rms: RunningRms) -> int:
    keeps_rms = isinstance(buckets.codecs[1], Normalized) or rms.on_device
    return buckets.scratch_bytes + (2 * rms.size if keeps_rms else 0)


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
