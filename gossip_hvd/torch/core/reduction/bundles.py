"""Cuts a model's parameters into bundles, each of whose gradients are reduced together."""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import pairwise

from gossip_hvd.buffer.layout import MAX_BUCKET, bucket_bytes, bucket_starts
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.reduction.gradients import Bundle, Named
from gossip_hvd.torch.core.reduction.reducers import Reducers, ReductionOptions

BUCKET = 25 << 20
"""The bytes that one operation reduces under ``attach``. It is DDP's bucket size, since gloo
and NCCL fuse no operations."""

SMALLEST_BUCKET = 4 << 20
"""Bytes of an all-reduce of ``torch.distributed`` between nodes, where each costs round trips."""


class Bundles:
    """The bundles of these parameters; they are first cut for a reduction inside the node.

    Attributes:
        all: the bundles.
        of: the bundle of each parameter, by its id.
        members, parameters: of all bundles, with their names and without.
    """

    def __init__(
        self, named: Sequence[Named], options: ReductionOptions, reducers: Reducers
    ) -> None:
        self._options, self._reducers, self.members = options, reducers, [*named]
        self.cut(for_all_ranks=False)

    def cut(self, *, for_all_ranks: bool) -> None:
        """Cut them for a reduction over all ranks or the node; nodes of other sizes differ."""
        options, reducers = self._options, self._reducers
        by_torch = options.as_ddp and (for_all_ranks or reducers.process_set is not None)
        operations = 2 if reducers.sliced else 1  # for its large tensors, and for the rest
        nbytes = operations * BUCKET if by_torch else MAX_BUCKET
        total = sum(p.numel() * p.element_size() for _, p in self.members)
        if for_all_ranks and by_torch:
            nbytes = max(bucket_bytes(total, BUCKET), SMALLEST_BUCKET)
        elif for_all_ranks or reducers.overlaps:
            nbytes = bucket_bytes(total, nbytes)
        cuts = () if for_all_ranks else reducers.cuts
        self._use(bundles_of(self.members, options.groups, nbytes, cuts))

    def add(self, named: Sequence[Named]) -> None:
        """Give each of these new parameters a bundle of its own."""
        self._use(self.all + [Bundle([one], sharded=is_dtensor(one[1])) for one in named])

    def drop(self, ids: Container[int]) -> None:
        """Leave out the parameters with these ids."""
        for bundle in self.all:
            bundle.members = [(n, p) for n, p in bundle.members if id(p) not in ids]
        self._use(self.all)

    def separate(self, ids: Container[int]) -> None:
        """Let the parameters with these ids share no bundle with others."""
        self._use(
            [
                Bundle([m for m in b.members if (id(m[1]) in ids) == inside], b.asked, b.sharded)
                for b in self.all
                for inside in (False, True)
            ]
        )

    def _use(self, bundles: list[Bundle]) -> None:
        self.all = [bundle for bundle in bundles if bundle.members]
        self.of = {id(p): bundle for bundle in bundles for _, p in bundle.members}
        self.members = [member for bundle in bundles for member in bundle.members]
        self.parameters = [p for _, p in self.members]


def bundles_of(
    named: Sequence[Named], groups: Sequence[Sequence[str]], nbytes: int, cuts: Container[str]
) -> list[Bundle]:
    """The user's groups, and all other parameters by neighbours of one dtype and device.

    Neighbours share a bundle of about ``nbytes``, which is also cut before each parameter that
    ``cuts`` names. Frozen ones are by themselves: they would hold the others back. So is each
    DTensor, whose gradient PyTorch reduces.
    """
    sharded = [Bundle([one], sharded=True) for one in named if is_dtensor(one[1])]
    named = [one for one in named if not is_dtensor(one[1])]
    by_name = dict(named)
    groups = [rest for group in groups if (rest := [name for name in group if name in by_name])]
    bundles = [Bundle([(name, by_name[name]) for name in group], True) for group in groups]
    grouped = {name for group in groups for name in group}
    others = [one for one in named if one[0] not in grouped]
    others.sort(key=lambda one: not one[1].requires_grad)
    tensors = [
        (p.numel() * p.element_size(), (p.dtype, p.device, p.requires_grad)) for _, p in others
    ]
    starts = bucket_starts(tensors, nbytes)
    starts += [i for i, (name, _) in enumerate(others) if name in cuts]
    bundles += [Bundle(others[a:b]) for a, b in pairwise(sorted({*starts, len(others)}))]
    return bundles + sharded
