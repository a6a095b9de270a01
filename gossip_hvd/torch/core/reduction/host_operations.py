"""Hands bundles of gradients to the host library, and puts its results into ``grad``."""

from __future__ import annotations

import functools
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager
from itertools import compress
from typing import Any, cast

import torch

from gossip_hvd.adapter.effects import is_own_compressor
from gossip_hvd.adapter.host_reduction import avoids_fusion
from gossip_hvd.advice import name_of
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.profiling import REDUCE, in_range
from gossip_hvd.torch.core.device.cuda import Streams
from gossip_hvd.torch.core.operations.backend import (
    completes_on_device,
    on_supported_device,
    watched,
)
from gossip_hvd.torch.core.operations.backend import horovod as hvd
from gossip_hvd.torch.core.operations.dtensors import is_dtensor, local
from gossip_hvd.torch.core.reduction import fp16, sparse
from gossip_hvd.torch.core.reduction.bundles import Bundles
from gossip_hvd.torch.core.reduction.final_gradients import FinalGradients, changed_while_reduced
from gossip_hvd.torch.core.reduction.flat import FlatGradients
from gossip_hvd.torch.core.reduction.gradients import Bundle, Launched, Named, gradients_of
from gossip_hvd.torch.core.reduction.kinds import GradientKinds
from gossip_hvd.torch.core.reduction.packing import Packing, as_real, flat_dtype
from gossip_hvd.torch.core.reduction.reducers import Reducers, ReductionOptions
from gossip_hvd.torch.core.reduction.scatter import begin_scatter, put_slices


class HostOperations:
    """The operations of one model's reductions; ``NodeReduction`` says when each begins.

    Attributes:
        host: the method by which the present reduction spans all ranks; None if it does not.
        process_set: the ranks of the present reduction; None if this one is alone.
        avoids_fusion: whether each operation must end before the next one begins.
        may_scatter: whether the options and the parameters allow a reduce-scatter.
        following: whether this rank is out of data, and takes part with gradients of zero.
        left_to_ddp: the ids of parameters whose gradients DDP itself averages in this pass.
        under_way: the operations that have begun, and that nobody has been told of; oldest first.
    """

    host: HostAllReduce | None = None
    avoids_fusion = following = False

    def __init__(
        self,
        options: ReductionOptions,
        reducers: Reducers,
        bundles: Bundles,
        kinds: GradientKinds,
        final: FinalGradients,
    ) -> None:
        self._options, self._reducers, self._kinds, self._final = options, reducers, kinds, final
        self._bundles, self.process_set = bundles, reducers.process_set
        self.left_to_ddp: set[int] = set()
        self.under_way: deque[Launched] = deque()
        self._arguments, self._sums = options.arithmetic, options.op == hvd.Sum
        self._has_own_compressor = (
            is_own_compressor(options.compression) and reducers.world_size > 1
        )
        is_plain = options.op in (hvd.Average, hvd.Sum) and options.gradient_predivide_factor == 1
        self.may_scatter = is_plain and not self._has_own_compressor
        self._scattered: Set[str] = set()  # the gradients that the present reduction scatters
        self._not_in_fp16: set[int] = set()  # in the present reduction
        self._packing = Packing(options.compression, sharded=reducers.sharded)
        self._row_gathers = defaultdict[str, sparse.RowGather](sparse.RowGather)

    def choose_ranks(self, *, keeps_layout: bool) -> None:
        """Span all ranks or the node, as the model's method says; see ``Listener.keeps_layout``."""
        reducers = self._reducers
        self.host = host = reducers.begin()
        self.process_set = reducers.all_ranks if host else reducers.process_set
        is_asked_for = torch.are_deterministic_algorithms_enabled() and not self._options.as_ddp
        self.avoids_fusion = is_asked_for and avoids_fusion(self.process_set)
        scatters = reducers.sliced and self.may_scatter and keeps_layout and not host
        self._scattered = reducers.slices.names() if scatters else set()

    @contextmanager
    def in_node(self) -> Iterator[None]:
        """Within it, operations are all-reduces inside the node."""
        before = self.host, self.process_set
        self.host, self.process_set, self._scattered = None, self._reducers.process_set, set()
        try:
            yield
        finally:
            self.host, self.process_set = before

    def reduce_flags(self, flags: torch.Tensor, name: str, op: Any) -> tuple[torch.Tensor, Any]:
        """Begin to reduce a few numbers; return the tensor that gets the result, and the handle."""
        # NCCL alone may connect all ranks of ``torch.distributed``.
        if self.host or self._reducers.may_meet_join(self.process_set):
            flags = on_supported_device(flags.to(self._bundles.parameters[0].device))
        name = f"{self._reducers.prefix}.{name}"
        return flags, hvd.allreduce_async_(flags, name=name, op=op, process_set=self.process_set)

    def launch(self, bundle: Bundle, members: list[Named], gradients: list[torch.Tensor]) -> None:
        """Begin to reduce the gradients of these members of a bundle."""
        for some, tensors in self._divide(bundle, members, gradients):
            launched = Launched(None, some, [])
            if (ranks := self.set_of(some[0][1])) is not None:
                if (dtype := self._flat_dtype(bundle, tensors)) is None:
                    bundle.flat = None
                else:
                    if bundle.flat is None or not bundle.flat.fits(tensors, dtype):
                        bundle.flat = FlatGradients(tensors, dtype)
                    bundle.flat.copy_from(tensors)
                    launched.flat, tensors = bundle.flat, [bundle.flat.values]
                launched.prepared = [*map(self._prepare, some, tensors)]
                launched.scatters = some[0][0] in self._scattered and not tensors[0].is_sparse
                launched.handle = self._begin(some, launched.prepared, ranks)
            elif self._has_own_compressor and not (tensors[0].is_sparse or self.following):
                launched.prepared = [*map(self._prepare, some, tensors)]  # the mean of one rank
            bundle.launched.append(launched)
            self.under_way.append(launched)
            if self.avoids_fusion:
                self.wait(launched)

    def _divide(
        self, bundle: Bundle, members: list[Named], gradients: list[torch.Tensor]
    ) -> list[tuple[list[Named], list[torch.Tensor]]]:
        """Divide a bundle's gradients into those that one operation can reduce together."""
        if self._kinds.sparse and (rows := [n for n, p in members if cast(Any, p.grad).is_sparse]):
            if bundle.asked and len(bundle.members) > 1:
                raise _sparse_in_a_group(rows[0])
            return [([member], [one]) for member, one in zip(members, gradients, strict=True)]
        if self._scattered and not all(large := [name in self._scattered for name, _ in members]):
            kinds = filter(any, (large, [not one for one in large]))
            return [([*compress(members, kind)], [*compress(gradients, kind)]) for kind in kinds]
        return [(members, gradients)] if members else []

    def _flat_dtype(self, bundle: Bundle, gradients: Sequence[torch.Tensor]) -> torch.dtype | None:
        """Return the dtype in which these gradients travel as one tensor; None if they do not."""
        if self.host is None or bundle.asked or self._has_own_compressor:
            return None
        return flat_dtype(gradients, halves=self.host.fp16)

    @in_range(REDUCE)
    def _begin(
        self, members: list[Named], prepared: list[tuple[torch.Tensor, Any]], ranks: Any
    ) -> Any:
        """Hand gradients to Horovod, for this process set; returns its handle."""
        name, tensor = f"{self._reducers.prefix}.{members[0][0]}", prepared[0][0]
        if tensor.is_sparse:
            may_meet_join = self._reducers.may_meet_join(ranks)
            return self._row_gathers[name].begin(tensor, name, ranks, may_meet_join=may_meet_join)
        # With version counters of their own, so that only the program's writes count as changes.
        tensors = [tensor.data for tensor, _ in prepared]
        if members[0][0] in self._scattered:
            return begin_scatter(tensors, name, self._options.op, ranks)
        how = {**self._arguments, "process_set": ranks}
        if self.host and self.host.fp16 and not self._sums and self._reducers.by_horovod:
            how |= fp16.dividing_first(ranks.size())
        if len(tensors) == 1:
            return hvd.allreduce_async_(tensors[0], name=name, **how)
        return hvd.grouped_allreduce_async_(tensors, name=name, **how)

    def set_of(self, parameter: torch.Tensor) -> Any:
        """Horovod's set of the ranks that average this gradient; None if nobody else has it."""
        if id(parameter) in self.left_to_ddp:
            return None
        if not is_dtensor(parameter):
            return None if self.is_joined_in_horovod else self.process_set
        return self._reducers.shard_set if local(parameter).numel() else None

    @property
    def is_joined_in_horovod(self) -> bool:
        """Whether this rank must start no operation over all ranks; it steps with its zeros."""
        return self.following and self._reducers.may_meet_join(self.process_set)

    def _prepare(self, member: Named, gradient: torch.Tensor) -> tuple[torch.Tensor, Any]:
        return self._packing.pack(member, gradient, halves=bool(self.host and self.host.fp16))

    def streams_for(self, launched: Launched, streams: Streams | None) -> Streams | None:
        """Return a round's streams, if their side stream can take the results of an operation.

        When Horovod's handle is done, the host may have queued all of backward. Work on the
        program's stream would then wait for all of it, and nothing would be sent meanwhile.
        """
        if streams is None or launched.handle is None or not completes_on_device():
            return None
        are_dense = all(
            id(parameter) not in self._kinds.sparse for _, parameter in launched.members
        )
        are_there = all(tensor.device == streams.device for tensor, _ in launched.prepared)
        return streams if are_dense and are_there else None

    def is_in_place(self, launched: Launched) -> bool:
        """Whether its result can be sent when it arrives, without waiting for the next hook.

        On a GPU the hooks run ahead of the device, and the result belongs to the program's stream.
        """
        return not (launched.error or launched.scatters or self._has_own_compressor) and all(
            tensor is parameter.grad and tensor.is_cpu and id(parameter) not in self._kinds.sparse
            for (_, parameter), (tensor, _) in zip(
                launched.members, launched.prepared, strict=False
            )
        )

    def repeat_outside_fp16(self) -> None:
        """Begin again in their own dtype the gradients that leave the range of fp16 on any rank."""
        sent, ranks = fp16.halved(self._bundles.members, self._kinds.sparse), self.process_set
        if not sent or self.is_joined_in_horovod:
            return
        exact = self._reducers.needs_exact
        leaves = fp16.range_flags(sent, ranks.size(), is_mean=not self._sums, needs_exact=exact)
        flags, handle = self.reduce_flags(leaves.float(), "outside_fp16", hvd.Sum)
        watched(handle, functools.partial(self.facts, sent))
        *counts, not_finite = flags.tolist()
        self._reducers.note_gradients(are_finite=not not_finite)
        misfits = [*compress(sent, counts)]
        self._not_in_fp16 = {id(p) for _, p in misfits}
        self.collect_all()  # The results of those are not used.
        self._not_in_fp16 = set()
        for member in misfits:
            prepared = [self._packing.pack(member, cast(Any, member[1].grad), halves=False)]
            handle = self._begin([(f"{member[0]}.exact", member[1])], prepared, ranks)
            self.under_way.append(launched := Launched(handle, [member], prepared))
            if self.avoids_fusion:
                self.wait(launched)

    def collect_all(self) -> None:
        """Collect all that is ``under_way``."""
        while self.under_way:
            self.collect(self.under_way.popleft())

    def collect(self, launched: Launched) -> None:
        """Wait for an operation, and put its results into ``grad``."""
        if launched.error is not None:
            raise launched.error
        if launched.collected:
            return
        launched.collected = True
        result = self.wait(launched)
        self.require_unchanged(launched)
        if launched.scatters:
            tensors = [tensor for tensor, _ in launched.prepared]
            put_slices(tensors, launched.take_result(), self.process_set, launched.streams)
        if launched.flat is None:
            self._take_results(launched, result)
        else:
            self._packing.unflatten(launched, launched.flat, self._not_in_fp16)
            self._final.accept(launched.members)

    def _take_results(self, launched: Launched, result: Any) -> None:
        copies = []
        for (_, parameter), (tensor, context) in zip(
            launched.members, launched.prepared, strict=False
        ):
            gradient: Any = parameter.grad
            if tensor.is_sparse:
                divisor = self.process_set.size() if self._options.op == hvd.Average else 1
                parameter.grad = sparse.added(result, divisor, tensor)
            elif id(parameter) in self._not_in_fp16:
                continue
            elif tensor is not gradient or self._has_own_compressor:
                copies.append((tensor, context, as_real(local(gradient))))
        if copies and (streams := launched.streams) is not None:
            # With version counters of their own, since only the program's writes count as changes.
            shared = [(streams.share(a), how, streams.share(b.data)) for a, how, b in copies]
            streams.aside(lambda: self._packing.unpack(shared))
        else:
            self._packing.unpack(copies)
        rows = (
            [m for m in launched.members if id(m[1]) in self._kinds.sparse]
            if self._kinds.sparse
            else []
        )
        for _, parameter in rows:  # The optimizer may know no other kind.
            if parameter.grad is not None and not parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_sparse(self._kinds.sparse[id(parameter)])
        self._final.accept(launched.members if launched.prepared else rows)

    def require_unchanged(self, launched: Launched) -> None:
        """Raise ConfigError if the program has written to a gradient that Horovod was given."""
        if launched.handle is not None and (changed := self._final.changed(launched.members)):
            raise changed_while_reduced(changed[0][0])

    @in_range(REDUCE)
    def wait(self, launched: Launched) -> Any:
        """Return what its handle gives."""
        if self.host and launched.orders_streams():  # As under DDP, only the GPU waits.
            launched.has_ended(in_stream=True)
        return launched.wait(functools.partial(self.facts, launched.members))

    def facts(self, members: Sequence[Named]) -> Facts:
        """Who waits for whom; asked for only where there is something to wait for."""
        return self._reducers.awaited(f"average the {gradients_of(members)}")


def _sparse_in_a_group(name: str) -> ValueError:
    return ValueError(
        f"the gradient of {name!r} is sparse, which a group cannot hold: leave it out "
        f"of groups, or pass sparse_as_dense=True to {name_of('DistributedOptimizer')}."
    )
