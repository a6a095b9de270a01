"""Average a node's gradients with Horovod while backward runs, and say when that is complete.

While ``method="auto"`` uses the host library's all-reduce, the same reduction spans all ranks.
"""

from __future__ import annotations

import functools
import sys
import threading
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import Any, Protocol, cast

import torch

from gossip_hvd.adapter.effects import is_own_compressor
from gossip_hvd.adapter.host_reduction import avoids_fusion
from gossip_hvd.advice import name_of
from gossip_hvd.buffer.device import DeviceStep
from gossip_hvd.buffer.layout import MAX_BUCKET, bucket_bytes
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.profiling import REDUCE, in_range
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.hooks.outermost import at_end_of_backward
from gossip_hvd.torch.core.hooks.wrapped import weakly
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import (
    completes_on_device,
    on_supported_device,
    watched,
)
from gossip_hvd.torch.core.operations.backend import horovod as hvd
from gossip_hvd.torch.core.operations.dtensors import is_dtensor, local
from gossip_hvd.torch.core.operations.pieces import size_of
from gossip_hvd.torch.core.reduction import fp16, privacy, sparse
from gossip_hvd.torch.core.reduction.final_gradients import FinalGradients, changed_while_reduced
from gossip_hvd.torch.core.reduction.flat import FlatGradients
from gossip_hvd.torch.core.reduction.gradients import (
    BUCKET,
    AveragedGradients,
    Bundle,
    Launched,
    Named,
    Weighing,
    bundles_of,
    gradients_of,
)
from gossip_hvd.torch.core.reduction.host_library import HostWait, devices_of, has_nccl_for
from gossip_hvd.torch.core.reduction.other_groups import OtherGroups
from gossip_hvd.torch.core.reduction.packing import Packing, as_real, flat_dtype
from gossip_hvd.torch.core.reduction.reducers import Reducers, ReductionOptions
from gossip_hvd.torch.core.reduction.scatter import begin_scatter, put_slices

PAUSED = sys.maxsize
"""As a number of backward passes to wait for: the reduction is paused."""

SMALLEST_BUCKET = 4 << 20
"""Bytes of an all-reduce of ``torch.distributed`` between nodes, where each costs round trips."""


class Listener(Protocol):
    """Is told when a reduction begins and ends."""

    def keeps_frozen(self, parameter: torch.Tensor) -> bool:
        """Return whether a frozen parameter still gets the mean gradient, as under Horovod."""

    def begins(self) -> None:
        """A backward pass begins that ends with a reduction."""

    @property
    def keeps_layout(self) -> bool:
        """Whether the next round has the parameters of the last one."""

    @property
    def streams(self) -> cuda.Streams | None:
        """Of the GPU on which it reads gradients during this backward pass; None if it does not."""

    def ready(
        self, parameters: Sequence[torch.Tensor], averaged: Callable[[], bool], *, aside: bool
    ) -> None:
        """These gradients are the node's once ``averaged()``; in the order in which they began.

        If ``aside``, the side stream of ``streams`` has them, and need not wait for the program's.
        """

    def reducing(self) -> None:
        """This rank's part of a reduction is under way; before any wait."""

    def waited_for_host(self, seconds: float | DeviceStep) -> None:
        """A reduction over all ranks has ended so long after backward."""

    def reduced(self) -> None:
        """All gradients have been averaged over the node."""


class NodeReduction:
    """Hooks on parameters that reduce gradients as they appear.

    Args:
        named: every parameter with a name unique in the model, equal on all ranks.
        options: Horovod's.
        reducers: the ranks that take part.
        listener: is told of every reduction, as long as somebody else keeps it.

    Gradients are weighed as backward computes them, so that what was reduced before and is still
    in ``grad`` is not weighed again; those that no hook has seen are weighed when they are reduced.

    Attributes:
        passes: backward passes that a reduction waits for.
        hooked: by parameter, the handle of the hook that reduces its gradient.
        weighing: by parameter, the handle of the hook that scales its gradient.
        is_private: whether Opacus trains the parameters, so that only a step reduces gradients.
        beside_collectives: whether backward runs collectives of its own, which ranks may not
            order alike with ours. NCCL can deadlock on that, so it then reduces after backward.
    """

    def __init__(
        self,
        named: Sequence[Named],
        options: ReductionOptions,
        reducers: Reducers,
        listener: Listener,
    ) -> None:
        self.options, self._reducers = options, reducers
        self._process_set = reducers.process_set  # of the present reduction
        self._host: HostAllReduce | None = None  # by which that spans all ranks
        self._scattered: set[str] = set()  # the gradients that it reduce-scatters
        self._host_wait, self._following = HostWait(), False
        self._arguments, self._sums = options.arithmetic, options.op == hvd.Sum
        self._has_own_compressor = (
            is_own_compressor(options.compression) and reducers.world_size > 1
        )
        self._packing = Packing(options.compression, sharded=reducers.sharded)
        self.is_private = self._has_all_reduced = self._avoids_fusion = False
        self._not_in_fp16: set[int] = set()  # in the present reduction
        self._reduced: dict[int, torch.Tensor | None] = {}
        self._averaged = AveragedGradients(reducers.scales)
        self._final = FinalGradients()
        self._complete = False  # whether what is in ``grad`` has been reduced
        self.passes = options.backward_passes_per_step
        self._listener = weakref.ref(listener)  # it keeps this
        self._is_kept = weakly(listener.keeps_frozen)
        self._use(bundles_of(named, options.groups, self._bundle_bytes(named), reducers.cuts))
        self._unhooked = [p for _, p in named]
        is_plain = options.op in (hvd.Average, hvd.Sum) and options.gradient_predivide_factor == 1
        self._may_scatter = is_plain and not self._has_own_compressor
        self.hooked: dict[int, Any] = {}
        self.weighing: dict[int, Any] = {}
        self._done_passes, self._in_hook = 0, threading.Lock()
        self._sparse: dict[int, int] = {}  # by parameter, the sparse dimensions of its gradient
        self._row_gathers = defaultdict[str, sparse.RowGather](sparse.RowGather)
        # Whose gradient may yet turn out to be sparse: no rank of the node has had one.
        self._unknown: set[int] = set()
        self._under_way: deque[Launched] = deque()
        self._begun = False  # whether the listener knows of this reduction
        self._ending: Callable[[], object | None] = lambda: None
        self._ends_last = reducers.sharded  # whether PyTorch ends a reduction of its own before
        self.beside_collectives = reducers.sharded
        # ``torch.distributed`` launches our operations too, in one order with the program's.
        self._other_groups = OtherGroups(self._unhooked if reducers.by_horovod else ())
        self.hook_new()
        reducers.weight.hooked.add(self)

    def _use(self, bundles: list[Bundle]) -> None:
        """Reduce these bundles from now on."""
        self._bundles = bundles
        self._bundle_of = {id(p): bundle for bundle in bundles for _, p in bundle.members}
        self._members = [member for bundle in bundles for member in bundle.members]
        self._parameters = [p for _, p in self._members]

    def _bundle_bytes(self, named: Sequence[Named]) -> int:
        """Return about how many bytes of gradients a bundle has."""
        by_torch = self._process_set is not None and self.options.as_ddp
        operations = 2 if self._reducers.sliced else 1  # for its large tensors, and for the rest
        largest = operations * BUCKET if by_torch else MAX_BUCKET
        total = sum(p.numel() * p.element_size() for _, p in named)
        if self._host and by_torch:
            return max(bucket_bytes(total, BUCKET), SMALLEST_BUCKET)
        return bucket_bytes(total, largest) if self._host or self._reducers.overlaps else largest

    def _choose_ranks(self) -> None:
        """Let the next operations span all ranks or the node, as the model's method says."""
        host, before = self._reducers.begin(), self._host
        self._host = host
        self._process_set = self._reducers.all_ranks if host else self._reducers.process_set
        is_asked_for = torch.are_deterministic_algorithms_enabled() and not self.options.as_ddp
        self._avoids_fusion = is_asked_for and avoids_fusion(self._process_set)
        if (host is None) != (before is None):
            self._bundle_again()
            self.forget_kinds()
        listener, self._scattered = self._listener(), set()
        if not host and self._may_scatter and listener is not None and listener.keeps_layout:
            self._scattered = self._reducers.scattered()

    def _bundle_again(self) -> None:
        """Cut bundles for the present ranks; nodes of other sizes have had other ones."""
        named, cuts = self._members, () if self._host else self._reducers.cuts
        self._use(bundles_of(named, self.options.groups, self._bundle_bytes(named), cuts))

    @property
    def sparse_bytes(self) -> int:
        """The bytes of the trained parameters whose gradients are reduced as rows."""
        if not self._sparse or self.options.sparse_as_dense:
            return 0
        return sum(
            size_of(p) for p in self._parameters if id(p) in self._sparse and p.requires_grad
        )

    def forget_kinds(self) -> None:
        """Ask again which gradients are sparse: the ranks that reduce may know different ones."""
        if self._process_set is None or self.options.sparse_as_dense:
            self._unknown = set()
        elif self._host:
            self._unknown = {*self.hooked}

    def add(self, named: Sequence[Named]) -> None:
        """Reduce the gradients of these parameters too, from now on."""
        self._use(self._bundles + [Bundle([one], sharded=is_dtensor(one[1])) for one in named])
        self._unhooked += [p for _, p in named]
        self._may_scatter &= has_nccl_for(self._parameters)
        self.hook_new()

    def hook_new(self) -> None:
        """Hook parameters that want gradients and have no hook yet; cheap to call often."""
        for p in self._unhooked:
            if p.requires_grad and id(p) not in self.hooked:
                self.hooked[id(p)] = compat.after_accumulating(p, weakly(self._on_gradient))
                may_be_sparse = not (self.options.sparse_as_dense or is_dtensor(p))
                if may_be_sparse and self._process_set is not None:
                    self._unknown.add(id(p))
        if self._reducers.scales() and len(self.weighing) < len(self.hooked):
            self._reducers.refuse_weights()
            for p in self._parameters:
                if p.requires_grad and id(p) not in self.weighing and not is_dtensor(p):
                    self.weighing[id(p)] = Weighing(p, self._reducers.scale, self._averaged.weighed)
        self._unhooked = [p for p in self._unhooked if id(p) not in self.hooked]

    def drop(self, ids: set[int]) -> None:
        """Leave these parameters alone from now on."""
        self._forget()
        self._averaged.drop(ids)
        self._final.drop(ids)
        for bundle in self._bundles:
            bundle.members = [(n, p) for n, p in bundle.members if id(p) not in ids]
        self._use([bundle for bundle in self._bundles if bundle.members])
        self._unhooked = [p for p in self._unhooked if id(p) not in ids]
        self._unknown -= ids
        for hooks in (self.hooked, self.weighing):
            for key in ids & hooks.keys():
                hooks.pop(key).remove()

    def await_passes(self, passes: int | None = None) -> None:
        """Count backward passes from 0 again; up to another number, where one is given."""
        self.passes, self._done_passes = passes or self.passes, 0

    def synchronize(self) -> None:
        """Reduce the gradients that no backward has reduced, as Horovod's ``synchronize`` does.

        There are some after fewer backward passes than a reduction waits for, as at the end of an
        epoch (they are not rescaled), and where the program has computed gradients by itself.
        While the reduction is paused, nothing happens.
        """
        if not self._notice_privacy():
            self._complete_gradients(again=True)

    def before_step(self, *, again: bool) -> None:
        """Do what ``synchronize`` does, also under Opacus, which has added its noise by now.

        Args:
            again: whether to average once more the gradients that the program has replaced since;
                False if a rank of the node has joined.
        """
        if self.is_private and not self._following:
            self._averaged.weighed.clear()  # Hooks have weighed gradients that are gone now.
        self._complete_gradients(again=again)

    def _complete_gradients(self, *, again: bool) -> None:
        if self.passes == PAUSED:
            return
        if 0 < self._done_passes < self.passes or not self._complete:
            self._reduce()
        elif self._averaged.any:
            self._average_replaced(in_node=again)

    def _notice_privacy(self) -> bool:
        """Return ``is_private``; a script may call Opacus after it has wrapped its optimizer."""
        if not self.is_private and privacy.are_private(self._parameters):
            self.is_private = True
            self._reducers.keep_exact(privacy.CAUSE)
        return self.is_private

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Backward passes inside accumulate gradients and count for nothing else."""
        passes, done = self.passes, self._done_passes
        self.passes = PAUSED
        try:
            yield
        finally:
            self.passes, self._done_passes = passes, done

    def used(self, *, cleared: bool = False) -> None:
        """The optimizer has stepped or cleared its gradients: the next ones are new."""
        self._reduced.clear()
        self._averaged.clear() if cleared else self._averaged.stepped()
        self._complete = False

    def follow(self) -> None:
        """Take part in one reduction without data: with gradients of zero."""
        for parameter in self._parameters:
            if parameter.requires_grad:
                parameter.grad = self._zeros(parameter)
        self._done_passes, self._following = self.passes - 1, True
        try:
            self._at_end_of_backward()
        finally:
            self._following = False

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        # A model on several devices, or partly on the CPU, has a backward thread for each.
        with self._in_hook:
            if parameter.is_cuda:
                cuda.order_gradient(parameter.device)
            if self._ending() is None and not self._begin_pass():
                return
            key = id(parameter)
            bundle = self._bundle_of[key]
            if bundle.sharded:  # It is weighed as a whole: the factor's mean over nodes is 1.
                self._averaged.weighed.discard(key)
            if self._done_passes + 1 < self.passes:
                return
            if self._final.arrived(parameter):
                bundle.ready.add(key)
            elif not bundle.launched:
                bundle.ready.discard(key)
            elif is_dtensor(parameter.grad):  # FSDP has added to it; a round may have read it.
                compat.increment_versions([parameter.grad])
            if len(bundle.ready) == len(bundle.members) and self._may_launch(bundle):
                self._launch_early(bundle)
            if not self._begun or (self._under_way and not self._host):
                self._announce(wait=False)

    def _begin_pass(self) -> bool:
        """Queue a call for the time when all gradients of this backward exist, as DDP does.

        The call belongs to the backward: if that raises, it is gone, and the next pass forgets
        what had begun. Returns False under Opacus, whose backward passes reduce nothing.
        """
        if self._notice_privacy():
            return False
        self._forget()
        self._choose_ranks()
        self._other_groups.begin_pass()
        ending = functools.partial(self._at_end_of_backward)
        self._ending = weakref.ref(ending)
        # FSDP and DDP end their reductions in such a function, which may be queued later.
        last = functools.partial(at_end_of_backward, ending)
        at_end_of_backward(last if self._ends_last else ending)
        return True

    def _may_launch(self, bundle: Bundle) -> bool:
        """Return whether a bundle whose gradients are all final can be reduced during backward."""
        if bundle.sharded and (self._reducers.shard_set or self._reducers.scales()):
            return False  # FSDP may add to it again after it has been weighed or sent.
        if bundle.launched or bundle.ready & self._unknown or self._avoids_fusion:
            return False
        first = bundle.members[0][1]
        if self.beside_collectives and self._set_of(first) and devices_of([first]).gpus:
            return False
        # A later hook of the program may read or change the gradient.
        return not compat.with_later_hooks(bundle.members, self.hooked)

    def _launch_early(self, bundle: Bundle) -> None:
        """These gradients are complete during backward."""
        self._launch(bundle)

    def _announce(self, *, wait: bool) -> None:
        """Tell the listener which gradients are averaged; the order depends on no timing."""
        listener, under_way = self._listener(), self._under_way
        if listener is None:
            return
        if not self._begun:
            self._begun = True
            listener.begins()
        while under_way and not self._host:  # No round reads those, so backward need not wait.
            launched, newest = under_way[0], under_way[-1]
            # Hooks run ahead of a GPU, so they would hardly ever find an operation complete. The
            # host waits for the newest one only, which names a stalled peer.
            in_stream = launched is not newest and launched.orders_streams()
            in_stream = in_stream and newest.orders_streams()
            try:
                if wait or (launched.error is None and launched.has_ended(in_stream=in_stream)):
                    launched.streams = self._streams_for(launched, listener)
                    self._collect(launched)
                elif not self._is_in_place(launched):
                    return
            except Exception as error:
                if wait:
                    raise
                # Every rank must start all operations, whenever it learns that one has failed.
                launched.error = error
                return
            under_way.popleft()
            late = self._final.late
            if wait:  # During backward, ``_may_launch`` has looked at the hooks.
                late = late | compat.with_later_hooks(launched.members, self.hooked)
            final = [p for _, p in launched.members if id(p) not in late]
            listener.ready(final, launched.has_ended, aside=launched.streams is not None)

    def _streams_for(self, launched: Launched, listener: Listener) -> cuda.Streams | None:
        """Return the streams of an operation's GPU, if their side stream can take its results.

        When Horovod's handle is done, the host may have queued all of backward. Work on the
        program's stream would then wait for all of it, and nothing would be sent meanwhile.
        """
        streams = listener.streams
        if streams is None or launched.handle is None or not completes_on_device():
            return None
        are_dense = all(id(parameter) not in self._sparse for _, parameter in launched.members)
        are_there = all(tensor.device == streams.device for tensor, _ in launched.prepared)
        return streams if are_dense and are_there else None

    def _is_in_place(self, launched: Launched) -> bool:
        """Whether its result can be sent when it arrives, without waiting for the next hook.

        On a GPU the hooks run ahead of the device, and the result belongs to the program's stream.
        """
        return not (launched.error or launched.scatters or self._has_own_compressor) and all(
            tensor is parameter.grad and tensor.is_cpu and id(parameter) not in self._sparse
            for (_, parameter), (tensor, _) in zip(
                launched.members, launched.prepared, strict=False
            )
        )

    def _forget(self) -> None:
        """Drop what a backward that raised has left behind."""
        self._begun = False
        self._final.forget_pass()
        for launched in self._taken():
            if not launched.collected and launched.error is None:
                launched.drop_result()
                self._wait(launched)

    def _at_end_of_backward(self) -> None:
        self._ending = lambda: None
        self.beside_collectives |= self._other_groups.have_run()
        self._done_passes += 1
        self._reducers.backward_ended()
        if self._done_passes >= self.passes:
            self._reduce()
        else:
            self._averaged.grown = self._complete and self._reducers.process_set is not None

    def _reduce(self) -> None:
        """Reduce every gradient, those under way included, and wait."""
        self._done_passes, self._has_all_reduced = 0, self._reducers.all_reduces_between_nodes
        if not self._begun:
            self._choose_ranks()
        if self._host and self._bundles:
            self._host_wait.start(self._bundles[0].members[0][1].device)
        self.hook_new()
        changed = self._final.learn(self._members)
        asked = self._ask_kinds()
        self._launch_rest(but=self._unknown)
        if (listener := self._listener()) is not None:
            listener.reducing()
        if asked is not None:
            self._learn_kinds(*asked)
            self._launch_rest(but=set())
        self._announce(wait=True)
        if self._host and self._host.fp16:
            self._repeat_outside_fp16()
        while self._under_way:  # Only those over all ranks are left.
            self._collect(self._under_way.popleft())
        self._begun, averaged = False, list[Named]()
        for launched in self._taken():
            self._finish(launched)
            averaged += launched.members
            if changed:  # perhaps after its result had been collected
                self._require_unchanged(launched)
        self._final.forget_pass()
        self._complete = True
        try:
            self._report_end()
        finally:  # Only now: an all-reduce between nodes fills zeros, and replaces sparse ones.
            self._leave(averaged)

    def _repeat_outside_fp16(self) -> None:
        """Begin again in their own dtype the gradients that leave the range of fp16 on any rank."""
        sent, ranks = fp16.halved(self._members, self._sparse), self._process_set
        if not sent or self._is_joined_in_horovod:
            return
        exact = self._reducers.needs_exact
        leaves = fp16.range_flags(sent, ranks.size(), is_mean=not self._sums, needs_exact=exact)
        flags, name = self._for_reduction(leaves.float()), f"{self._reducers.prefix}.outside_fp16"
        handle = hvd.allreduce_async_(flags, name=name, op=hvd.Sum, process_set=ranks)
        watched(handle, functools.partial(self._facts, sent))
        *counts, not_finite = flags.tolist()
        self._reducers.note_gradients(are_finite=not not_finite)
        misfits = [*compress(sent, counts)]
        self._not_in_fp16 = {id(p) for _, p in misfits}
        while self._under_way:  # Their results are not used.
            self._collect(self._under_way.popleft())
        self._not_in_fp16 = set()
        for member in misfits:
            prepared = [self._packing.pack(member, cast(Any, member[1].grad), halves=False)]
            handle = self._begin([(f"{member[0]}.exact", member[1])], prepared, ranks)
            self._under_way.append(launched := Launched(handle, [member], prepared))
            if self._avoids_fusion:
                self._wait(launched)

    def _report_end(self) -> None:
        seconds = self._host_wait.stop() if self._host else None
        if (listener := self._listener()) is not None:
            if seconds is not None:
                listener.waited_for_host(seconds)
            listener.reduced()

    def _average_replaced(self, *, in_node: bool) -> None:
        """Average again, if averaged gradients have grown, or the program has replaced them.

        Those computed from averaged ones are equal in the node, and stay as they are. It is no
        further round: other nodes count what ``_reduce`` does.
        """
        members = self._parameters
        replaced = self._averaged.replaced(members)
        if replaced and self._has_all_reduced:
            self._reducers.average_replaced(members)
            self._leave(self._members)
            return
        is_due = (replaced and self.options.op == hvd.Average) or self._averaged.grown
        if not (in_node and is_due and self._averages_in_node):
            return
        dropped = [p for p in members if p.grad is None]
        # Other nodes may have replaced none.
        before = self._host, self._process_set
        self._host, self._process_set, self._scattered = None, self._reducers.process_set, set()
        try:
            self._launch_rest(but=set())
            for launched in self._taken():
                self._finish(launched)
                self._leave(launched.members)
        finally:
            self._host, self._process_set = before
        self._final.forget_pass()
        for parameter in dropped:
            parameter.grad = None

    def _launch_rest(self, but: set[int]) -> None:
        """Start what backward has not started, except where one of these parameters is."""
        for bundle in self._waiting(but):
            self._launch(bundle)

    def _waiting(self, but: set[int]) -> Iterator[Bundle]:
        for bundle in self._bundles:
            if bundle.launched:
                continue
            wanted = {id(p) for _, p in bundle.members if p.requires_grad or self._is_kept(p)}
            if wanted and not wanted & but:
                yield bundle

    def _ask_kinds(self) -> tuple[list[Named], torch.Tensor, Any] | None:
        """Begin to learn which gradients are sparse, together with the node's other ranks.

        A rank whose batch has not touched an embedding cannot know it, and must reduce rows too.

        Returns:
            The parameters, the greatest kind of each over the node, and Horovod's handle; None
            where all kinds are known.
        """
        if not self._unknown or self._is_joined_in_horovod:
            return None
        asked = [(n, p) for n, p in self._members if id(p) in self._unknown]
        asked = [(n, p) for n, p in asked if p.requires_grad or self._is_kept(p)]
        if not asked:
            return None
        known = {key: sparse.DENSE + dims for key, dims in self._sparse.items()}
        mine = [known.get(id(p)) or sparse.kind_of(p.grad) for _, p in asked]
        kinds = self._for_reduction(torch.tensor(mine, dtype=torch.int32, device="cpu"))
        how = {"op": hvd.Max, "process_set": self._process_set}
        return (
            asked,
            kinds,
            hvd.allreduce_async_(kinds, name=f"{self._reducers.prefix}.kinds", **how),
        )

    def _for_reduction(self, flags: torch.Tensor) -> torch.Tensor:
        """Return a few numbers on a device on which the present ranks can reduce them."""
        # NCCL alone may connect all ranks of ``torch.distributed``.
        if self._host or self._reducers.may_meet_join(self._process_set):
            return on_supported_device(flags.to(self._bundles[0].members[0][1].device))
        return flags

    def _learn_kinds(self, asked: list[Named], kinds: torch.Tensor, handle: Any) -> None:
        watched(handle, functools.partial(self._facts, asked))
        for (_, parameter), kind in zip(asked, kinds.tolist(), strict=True):
            key = id(parameter)
            if kind > sparse.DENSE:
                self._sparse[key] = kind - sparse.DENSE
            if kind:
                self._unknown.discard(key)

    def _taken(self) -> Iterator[Launched]:
        """What is under way, forgotten one by one: a wait that raises is not tried again."""
        self._under_way.clear()
        for bundle in self._bundles:
            bundle.ready.clear()
            while bundle.launched:
                launched = bundle.launched.pop(0)
                if launched.streams is not None:  # The program's stream needs the results too.
                    launched.streams.join()
                yield launched

    def _launch(self, bundle: Bundle) -> None:
        """Start to reduce; a gradient that this rank did not compute counts as zero."""
        members = [(n, p) for n, p in bundle.members if p.requires_grad or self._is_kept(p)]
        gradients = self._gradients(members)
        if bundle.sharded and members:
            gradients = [_without_partial_sums(members[0][1])]
        self._final.accept(members)
        for some, tensors in self._operations(bundle, members, gradients):
            launched = Launched(None, some, [])
            if (ranks := self._set_of(some[0][1])) is not None:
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
            elif self._has_own_compressor and not (tensors[0].is_sparse or self._following):
                launched.prepared = [*map(self._prepare, some, tensors)]  # the mean of one rank
            bundle.launched.append(launched)
            self._under_way.append(launched)
            if self._avoids_fusion:
                self._wait(launched)

    def _operations(
        self, bundle: Bundle, members: list[Named], gradients: list[torch.Tensor]
    ) -> list[tuple[list[Named], list[torch.Tensor]]]:
        """Divide a bundle's gradients into those that one operation can reduce together."""
        if self._sparse and (rows := [n for n, p in members if cast(Any, p.grad).is_sparse]):
            if bundle.asked and len(bundle.members) > 1:
                raise _sparse_in_a_group(rows[0])
            return [([member], [one]) for member, one in zip(members, gradients, strict=True)]
        if self._scattered and not all(large := [name in self._scattered for name, _ in members]):
            kinds = filter(any, (large, [not one for one in large]))
            return [([*compress(members, kind)], [*compress(gradients, kind)]) for kind in kinds]
        return [(members, gradients)] if members else []

    def _flat_dtype(self, bundle: Bundle, gradients: Sequence[torch.Tensor]) -> torch.dtype | None:
        """Return the dtype in which these gradients travel as one tensor; None if they do not."""
        if self._host is None or bundle.asked or self._has_own_compressor:
            return None
        return flat_dtype(gradients, halves=self._host.fp16)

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
            return begin_scatter(tensors, name, self.options.op, ranks)
        how = {**self._arguments, "process_set": ranks}
        if self._host and self._host.fp16 and not self._sums and self._reducers.by_horovod:
            how |= fp16.dividing_first(ranks.size())
        if len(tensors) == 1:
            return hvd.allreduce_async_(tensors[0], name=name, **how)
        return hvd.grouped_allreduce_async_(tensors, name=name, **how)

    def _set_of(self, parameter: torch.Tensor) -> Any:
        """Horovod's set of the ranks that average this gradient; None if nobody else has it."""
        if not is_dtensor(parameter):
            return None if self._is_joined_in_horovod else self._process_set
        return self._reducers.shard_set if local(parameter).numel() else None

    @property
    def _is_joined_in_horovod(self) -> bool:
        """Whether this rank must start no operation over all ranks; it steps with its zeros."""
        return self._following and self._reducers.may_meet_join(self._process_set)

    def _prepare(self, member: Named, gradient: torch.Tensor) -> tuple[torch.Tensor, Any]:
        return self._packing.pack(member, gradient, halves=bool(self._host and self._host.fp16))

    def _gradients(self, members: Sequence[Named]) -> list[torch.Tensor]:
        """Return the gradients, weighed, and sparse where those of the node are."""
        scales, found = self._reducers.scales(), []
        as_dense = self.options.sparse_as_dense
        for name, parameter in members:
            key, gradient = id(parameter), parameter.grad
            if gradient is None:
                gradient = parameter.grad = self._zeros(parameter)
                self._averaged.absent.add(key)
            elif gradient.is_sparse:
                self._sparse[key] = gradient.sparse_dim()
            elif not gradient.is_contiguous() and 0 in gradient.stride():
                # Such as ``autograd.grad`` of a sum: one number for many, which cannot be changed.
                gradient = parameter.grad = gradient.contiguous()
            if self._reduced.get(key) is gradient:
                raise _summed_twice(name)
            if scales and not self._averaged.is_weighed(key, gradient):
                with torch.no_grad():
                    gradient.mul_(self._reducers.scale())
                self._averaged.weighed.add(key)
            if key in self._sparse and gradient.is_sparse and as_dense:
                gradient = parameter.grad = gradient.to_dense()
            elif key in self._sparse and not (gradient.is_sparse or as_dense):
                gradient = parameter.grad = gradient.to_sparse(self._sparse[key])
            found.append(gradient)
        return found

    def _collect(self, launched: Launched) -> None:
        """Wait for an operation, and put its results into ``grad``."""
        if launched.error is not None:
            raise launched.error
        if launched.collected:
            return
        launched.collected = True
        result = self._wait(launched)
        self._require_unchanged(launched)
        if launched.scatters:
            tensors = [tensor for tensor, _ in launched.prepared]
            put_slices(tensors, launched.take_result(), self._process_set, launched.streams)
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
                divisor = self._process_set.size() if self.options.op == hvd.Average else 1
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
        rows = [m for m in launched.members if id(m[1]) in self._sparse] if self._sparse else []
        for _, parameter in rows:  # The optimizer may know no other kind.
            if parameter.grad is not None and not parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_sparse(self._sparse[id(parameter)])
        self._final.accept(launched.members if launched.prepared else rows)

    def _require_unchanged(self, launched: Launched) -> None:
        """Raise ConfigError if the program has written to a gradient that Horovod was given."""
        if launched.handle is not None and (changed := self._final.changed(launched.members)):
            raise changed_while_reduced(changed[0][0])

    def _finish(self, launched: Launched) -> None:
        self._collect(launched)
        if self._sums:
            self._reduced |= {id(p): p.grad for _, p in launched.members}

    def _leave(self, members: Sequence[Named]) -> None:
        """Remember the averaged gradients, to tell them from those that the program sets."""
        if self._has_all_reduced or self._averages_in_node:
            self._averaged.leave(members)

    @property
    def _averages_in_node(self) -> bool:
        return self._reducers.process_set is not None or self._reducers.scales()

    def _zeros(self, parameter: torch.Tensor) -> torch.Tensor:
        """A gradient of zero, of the kind that the others have."""
        dims = self._sparse.get(id(parameter))
        if dims is None or self.options.sparse_as_dense:
            return torch.zeros_like(parameter)
        return sparse.nothing(parameter, dims)

    @in_range(REDUCE)
    def _wait(self, launched: Launched) -> Any:
        """Return what its handle gives."""
        if self._host and launched.orders_streams():  # As under DDP, only the GPU waits.
            launched.has_ended(in_stream=True)
        return launched.wait(functools.partial(self._facts, launched.members))

    def _facts(self, members: Sequence[Named]) -> Facts:
        """Who waits for whom; asked for only where there is something to wait for."""
        return self._reducers.awaited(f"average the {gradients_of(members)}")


def _without_partial_sums(parameter: Any) -> Any:
    """Reduce a DTensor's gradient as the optimizer would, as under sequence parallelism."""
    if parameter.grad.placements != parameter.placements:
        with torch.no_grad():
            parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
    return parameter.grad


def _sparse_in_a_group(name: str) -> ValueError:
    return ValueError(
        f"the gradient of {name!r} is sparse, which a group cannot hold: leave it out "
        f"of groups, or pass sparse_as_dense=True to {name_of('DistributedOptimizer')}."
    )


def _summed_twice(name: str) -> ConfigError:
    return ConfigError(
        f"the gradient of {name!r} was summed already and has grown since: a second sum "
        "would count its first part twice. Pass backward_passes_per_step to "
        f"{name_of('DistributedOptimizer')} to accumulate several passes, and clear "
        "gradients by optimizer.zero_grad()."
    )
