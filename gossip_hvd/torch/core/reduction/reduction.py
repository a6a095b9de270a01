"""Average a node's gradients with Horovod while backward runs, and say when that is complete.

While ``method="auto"`` uses the host library's all-reduce, the same reduction spans all ranks.
"""

from __future__ import annotations

import functools
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import torch

from gossip_hvd.advice import name_of
from gossip_hvd.buffer.device import DeviceStep
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.hooks.outermost import at_end_of_backward
from gossip_hvd.torch.core.hooks.wrapped import weakly
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import horovod as hvd
from gossip_hvd.torch.core.operations.backend import watched
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.reduction import privacy
from gossip_hvd.torch.core.reduction.bundles import Bundles
from gossip_hvd.torch.core.reduction.final_gradients import FinalGradients
from gossip_hvd.torch.core.reduction.gradients import (
    AveragedGradients,
    Bundle,
    Launched,
    Named,
    Weighing,
)
from gossip_hvd.torch.core.reduction.host_library import HostWait, devices_of, has_nccl_for
from gossip_hvd.torch.core.reduction.host_operations import HostOperations
from gossip_hvd.torch.core.reduction.kinds import GradientKinds
from gossip_hvd.torch.core.reduction.other_groups import OtherGroups
from gossip_hvd.torch.core.reduction.reducers import Reducers, ReductionOptions

PAUSED = sys.maxsize
"""As a number of backward passes to wait for: the reduction is paused."""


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
        self._kinds = GradientKinds(as_dense=options.sparse_as_dense)
        self._bundles, self._final = Bundles(named, options, reducers), FinalGradients()
        self._operations = HostOperations(
            options, reducers, self._bundles, self._kinds, self._final
        )
        self._host_wait, self._sums = HostWait(), options.op == hvd.Sum
        self.is_private = self._has_all_reduced = False
        self._reduced: dict[int, torch.Tensor | None] = {}
        self._averaged = AveragedGradients(reducers.scales)
        self._complete = False  # whether what is in ``grad`` has been reduced
        self.passes = options.backward_passes_per_step
        self._listener = weakref.ref(listener)  # it keeps this
        self._is_kept = weakly(listener.keeps_frozen)
        self._unhooked = [p for _, p in named]
        self.hooked: dict[int, Any] = {}
        self.weighing: dict[int, Any] = {}
        self._done_passes, self._in_hook = 0, threading.Lock()
        self._begun = False  # whether the listener knows of this reduction
        self._ending: Callable[[], object | None] = lambda: None
        self._ends_last = reducers.sharded  # whether PyTorch ends a reduction of its own before
        self.beside_collectives = reducers.sharded
        # ``torch.distributed`` launches our operations too, in one order with the program's.
        self._other_groups = OtherGroups(self._unhooked if reducers.by_horovod else ())
        self.hook_new()
        reducers.weight.hooked.add(self)

    def _choose_ranks(self) -> None:
        """Let the next operations span all ranks or the node, as the model's method says."""
        operations, listener = self._operations, self._listener()
        before = operations.host
        operations.choose_ranks(keeps_layout=listener is not None and listener.keeps_layout)
        if (operations.host is None) != (before is None):
            self._bundles.cut(for_all_ranks=before is None)
            self.forget_kinds()

    @property
    def sparse_bytes(self) -> int:
        """The bytes of the trained parameters whose gradients are reduced as rows."""
        return self._kinds.sparse_bytes(self._bundles.parameters)

    def forget_kinds(self) -> None:
        """Ask again which gradients are sparse: the ranks that reduce may know different ones."""
        if self._operations.process_set is None or self.options.sparse_as_dense:
            self._kinds.unknown = set()
        elif self._operations.host:
            self._kinds.unknown = {*self.hooked}

    def add(self, named: Sequence[Named]) -> None:
        """Reduce the gradients of these parameters too, from now on."""
        self._bundles.add(named)
        self._unhooked += [p for _, p in named]
        self._operations.may_scatter &= has_nccl_for(self._bundles.parameters)
        self.hook_new()

    def hook_new(self) -> None:
        """Hook parameters that want gradients and have no hook yet; cheap to call often."""
        for p in self._unhooked:
            if p.requires_grad and id(p) not in self.hooked:
                self.hooked[id(p)] = compat.after_accumulating(p, weakly(self._on_gradient))
                may_be_sparse = not (self.options.sparse_as_dense or is_dtensor(p))
                if may_be_sparse and self._operations.process_set is not None:
                    self._kinds.unknown.add(id(p))
        if self._reducers.scales() and len(self.weighing) < len(self.hooked):
            self._reducers.refuse_weights()
            for p in self._bundles.parameters:
                if p.requires_grad and id(p) not in self.weighing and not is_dtensor(p):
                    self.weighing[id(p)] = Weighing(p, self._reducers.scale, self._averaged.weighed)
        self._unhooked = [p for p in self._unhooked if id(p) not in self.hooked]

    def drop(self, ids: set[int]) -> None:
        """Leave these parameters alone from now on."""
        self._forget()
        self._averaged.drop(ids)
        self._final.drop(ids)
        self._bundles.drop(ids)
        self._unhooked = [p for p in self._unhooked if id(p) not in ids]
        self._kinds.unknown -= ids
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
        if self.is_private and not self._operations.following:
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
        if not self.is_private and privacy.are_private(self._bundles.parameters):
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
        for parameter in self._bundles.parameters:
            if parameter.requires_grad:
                parameter.grad = self._kinds.zeros(parameter)
        self._done_passes, self._operations.following = self.passes - 1, True
        try:
            self._at_end_of_backward()
        finally:
            self._operations.following = False

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        # A model on several devices, or partly on the CPU, has a backward thread for each.
        with self._in_hook:
            if parameter.is_cuda:
                cuda.order_gradient(parameter.device)
            if self._ending() is None and not self._begin_pass():
                return
            key = id(parameter)
            bundle = self._bundles.of[key]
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
            operations = self._operations
            if not self._begun or (operations.under_way and not operations.host):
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
        if bundle.launched or bundle.ready & self._kinds.unknown or self._operations.avoids_fusion:
            return False
        first = bundle.members[0][1]
        if self.beside_collectives and self._operations.set_of(first) and devices_of([first]).gpus:
            return False
        # A later hook of the program may read or change the gradient.
        return not compat.with_later_hooks(bundle.members, self.hooked)

    def _launch_early(self, bundle: Bundle) -> None:
        """These gradients are complete during backward."""
        self._launch(bundle)

    def _announce(self, *, wait: bool) -> None:
        """Tell the listener which gradients are averaged; the order depends on no timing."""
        listener, operations = self._listener(), self._operations
        if listener is None:
            return
        if not self._begun:
            self._begun = True
            listener.begins()
        under_way = operations.under_way
        while under_way and not operations.host:  # No round reads those, so backward need not wait.
            launched, newest = under_way[0], under_way[-1]
            # Hooks run ahead of a GPU, so they would hardly ever find an operation complete. The
            # host waits for the newest one only, which names a stalled peer.
            in_stream = launched is not newest and launched.orders_streams()
            in_stream = in_stream and newest.orders_streams()
            try:
                if wait or (launched.error is None and launched.has_ended(in_stream=in_stream)):
                    launched.streams = operations.streams_for(launched, listener.streams)
                    operations.collect(launched)
                elif not operations.is_in_place(launched):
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

    def _forget(self) -> None:
        """Drop what a backward that raised has left behind."""
        self._begun = False
        self._final.forget_pass()
        for launched in self._taken():
            if not launched.collected and launched.error is None:
                launched.drop_result()
                self._operations.wait(launched)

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
        operations = self._operations
        if operations.host and self._bundles.parameters:
            self._host_wait.start(self._bundles.parameters[0].device)
        self.hook_new()
        changed = self._final.learn(self._bundles.members)
        asked = self._ask_kinds()
        self._launch_rest(but=self._kinds.unknown)
        if (listener := self._listener()) is not None:
            listener.reducing()
        if asked is not None:
            members, kinds, handle = asked
            watched(handle, functools.partial(operations.facts, members))
            self._kinds.learn(members, kinds)
            self._launch_rest(but=set())
        self._announce(wait=True)
        if operations.host and operations.host.fp16:
            operations.repeat_outside_fp16()
        operations.collect_all()  # Only those over all ranks are left.
        self._begun, averaged = False, list[Named]()
        for launched in self._taken():
            self._finish(launched)
            averaged += launched.members
            if changed:  # perhaps after its result had been collected
                operations.require_unchanged(launched)
        self._final.forget_pass()
        self._complete = True
        try:
            self._report_end()
        finally:  # Only now: an all-reduce between nodes fills zeros, and replaces sparse ones.
            self._leave(averaged)

    def _report_end(self) -> None:
        seconds = self._host_wait.stop() if self._operations.host else None
        if (listener := self._listener()) is not None:
            if seconds is not None:
                listener.waited_for_host(seconds)
            listener.reduced()

    def _average_replaced(self, *, in_node: bool) -> None:
        """Average again, if averaged gradients have grown, or the program has replaced them.

        Those computed from averaged ones are equal in the node, and stay as they are. It is no
        further round: other nodes count what ``_reduce`` does.
        """
        members = self._bundles.parameters
        replaced = self._averaged.replaced(members)
        if replaced and self._has_all_reduced:
            self._reducers.average_replaced(members)
            self._leave(self._bundles.members)
            return
        is_due = (replaced and self.options.op == hvd.Average) or self._averaged.grown
        if not (in_node and is_due and self._averages_in_node):
            return
        dropped = [p for p in members if p.grad is None]
        with self._operations.in_node():  # Other nodes may have replaced none.
            self._launch_rest(but=set())
            for launched in self._taken():
                self._finish(launched)
                self._leave(launched.members)
        self._final.forget_pass()
        for parameter in dropped:
            parameter.grad = None

    def _launch_rest(self, but: set[int]) -> None:
        """Start what backward has not started, except where one of these parameters is."""
        for bundle in self._waiting(but):
            self._launch(bundle)

    def _waiting(self, but: set[int]) -> Iterator[Bundle]:
        for bundle in self._bundles.all:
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
        if not self._kinds.unknown or self._operations.is_joined_in_horovod:
            return None
        asked = [(n, p) for n, p in self._bundles.members if id(p) in self._kinds.unknown]
        asked = [(n, p) for n, p in asked if p.requires_grad or self._is_kept(p)]
        if not asked:
            return None
        kinds = self._kinds.known_here(asked)
        return asked, *self._operations.reduce_flags(kinds, "kinds", hvd.Max)

    def _taken(self) -> Iterator[Launched]:
        """What is under way, forgotten one by one: a wait that raises is not tried again."""
        self._operations.under_way.clear()
        for bundle in self._bundles.all:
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
        self._operations.launch(bundle, members, gradients)

    def _gradients(self, members: Sequence[Named]) -> list[torch.Tensor]:
        """Return the gradients, weighed, and sparse where those of the node are."""
        scales, found = self._reducers.scales(), []
        as_dense, dims = self.options.sparse_as_dense, self._kinds.sparse
        for name, parameter in members:
            key, gradient = id(parameter), parameter.grad
            if gradient is None:
                gradient = parameter.grad = self._kinds.zeros(parameter)
                self._averaged.absent.add(key)
            elif gradient.is_sparse:
                dims[key] = gradient.sparse_dim()
            elif not gradient.is_contiguous() and 0 in gradient.stride():
                # Such as ``autograd.grad`` of a sum: one number for many, which cannot be changed.
                gradient = parameter.grad = gradient.contiguous()
            if self._reduced.get(key) is gradient:
                raise _summed_twice(name)
            if scales and not self._averaged.is_weighed(key, gradient):
                with torch.no_grad():
                    gradient.mul_(self._reducers.scale())
                self._averaged.weighed.add(key)
            if key in dims and gradient.is_sparse and as_dense:
                gradient = parameter.grad = gradient.to_dense()
            elif key in dims and not (gradient.is_sparse or as_dense):
                gradient = parameter.grad = gradient.to_sparse(dims[key])
            found.append(gradient)
        return found

    def _finish(self, launched: Launched) -> None:
        self._operations.collect(launched)
        if self._sums:
            self._reduced |= {id(p): p.grad for _, p in launched.members}

    def _leave(self, members: Sequence[Named]) -> None:
        """Remember the averaged gradients, to tell them from those that the program sets."""
        if self._has_all_reduced or self._averages_in_node:
            self._averaged.leave(members)

    @property
    def _averages_in_node(self) -> bool:
        return self._reducers.process_set is not None or self._reducers.scales()


def _without_partial_sums(parameter: Any) -> Any:
    """Reduce a DTensor's gradient as the optimizer would, as under sequence parallelism."""
    if parameter.grad.placements != parameter.placements:
        with torch.no_grad():
            parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
    return parameter.grad


def _summed_twice(name: str) -> ConfigError:
    return ConfigError(
        f"the gradient of {name!r} was summed already and has grown since: a second sum "
        "would count its first part twice. Pass backward_passes_per_step to "
        f"{name_of('DistributedOptimizer')} to accumulate several passes, and clear "
        "gradients by optimizer.zero_grad()."
    )
