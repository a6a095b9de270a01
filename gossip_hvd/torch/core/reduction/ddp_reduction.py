"""A node's reduction with the habits of ``DistributedDataParallel``.

Operations start in the same order on all ranks. ``anywhere/ddp/wrappers.py`` says when DDP's own
reducer is replaced by this.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import ExitStack, contextmanager

import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.torch.core.operations.backend import horovod, watched
from gossip_hvd.torch.core.operations.dtensors import local
from gossip_hvd.torch.core.reduction import sparse
from gossip_hvd.torch.core.reduction.edited_gradients import EditedGradients
from gossip_hvd.torch.core.reduction.gradients import Bundle, Named
from gossip_hvd.torch.core.reduction.reducers import Reducers, ReductionOptions
from gossip_hvd.torch.core.reduction.reduction import PAUSED, Listener, NodeReduction


class DdpReduction(NodeReduction):
    """Reduces in one order on all ranks, since gloo and NCCL match operations by their order.

    A forward pass decides whether its backward pass reduces, and with ``find_unused_parameters``
    a gradient that nobody has computed stays None. ``any_joined`` tells whether a rank of the job
    has followed the last reduction in ``join``.
    """

    def __init__(
        self,
        named: Sequence[Named],
        options: ReductionOptions,
        reducers: Reducers,
        listener: Listener,
        model: Model,
        any_joined: Callable[[], bool | None],
    ) -> None:
        super().__init__(named, options, reducers, listener)
        self._model, self._pause, self._expected = model, ExitStack(), False
        self._any_joined = any_joined
        self._complete_bundles: set[int] = set()
        self._queue: list[Bundle] | None = None
        self._beside_ddp = False
        self._edits = EditedGradients(model)

    def forward(self, *, synchronized: bool) -> None:
        """A forward pass begins, outside of ``no_sync`` or inside."""
        self._pause.close()
        self._expected |= synchronized
        if not self._expected:
            self._pause.enter_context(super().paused())

    def separate(self, ids: Set[int]) -> None:
        """Prepare for a DDP that averages the gradients of these parameters by itself."""
        self._ends_last = self._beside_ddp = True
        self._bundles.separate(ids)

    def leave_to_ddp(self, ids: Set[int]) -> None:
        """DDP itself averages the gradients of these parameters in the next backward pass."""
        self._operations.left_to_ddp |= ids

    @contextmanager
    def paused(self) -> Iterator[None]:
        """A pause of ``forward`` must not cross its ends, or one of the two would last for ever."""
        self._pause.close()
        with super().paused(), self._pause:
            yield

    def _complete_gradients(self, *, again: bool) -> None:
        """See ``NodeReduction``; a script that edits its gradients may have every pass reduced."""
        if self._defers_passes:
            is_short = self._done_passes > 0
            if self._edits.must_reduce_every_pass(self._bundles.parameters, is_short=is_short):
                self.await_passes(1)
        super()._complete_gradients(again=again)

    @property
    def _defers_passes(self) -> bool:
        """Whether it leaves out averages that DDP would make."""
        return self.options.as_ddp and self.passes not in (1, PAUSED)

    def _forget(self) -> None:
        super()._forget()
        self._complete_bundles, self._queue = set(), None

    def _launch_early(self, bundle: Bundle) -> None:
        if self._beside_ddp:  # Its results are in place only when backward ends.
            return
        if self._operations.set_of(bundle.members[0][1]) is None:  # No other rank takes part.
            self._launch(bundle)
            return
        if self._queue is None:
            self._queue = [
                b
                for b in self._waiting(self._kinds.unknown)
                if self._operations.set_of(b.members[0][1])
            ]
        self._complete_bundles.add(id(bundle))
        while self._queue and id(self._queue[-1]) in self._complete_bundles:
            self._launch(self._queue.pop())

    def _launch_rest(self, but: set[int]) -> None:
        for bundle in reversed([*self._waiting(but)]):
            self._launch(bundle)

    def _ask_kinds(self) -> tuple[list[Named], torch.Tensor, object] | None:
        self._launch_rest(
            but=self._kinds.unknown
        )  # Then all ranks have started the same operations.
        return super()._ask_kinds()

    def _at_end_of_backward(self) -> None:
        self._expected = False  # With ``backward_passes_per_step`` not every pass reduces.
        # Every rank's part of DDP's mean has been weighed, also where this rank had none.
        self._averaged.weighed |= self._operations.left_to_ddp & self._bundles.of.keys()
        try:
            super()._at_end_of_backward()
        finally:
            self._operations.left_to_ddp.clear()
        if self._defers_passes:
            self._edits.backward_ended(self._bundles.parameters)

    def _reduce(self) -> None:
        self._expected = False
        if not self.options.find_unused_parameters:
            super()._reduce()
            return
        members = self._bundles.parameters
        mine = [
            p.grad is not None and not self._operations.following for p in members
        ]  # Zeros are unused.
        used = torch.tensor(mine, dtype=torch.int32, device="cpu")
        model, name = self._model, f"{self._reducers.prefix}.used"
        everywhere = model.method.needs.replicated and not model.session.roster.stays_alone
        everywhere &= not model.delegated  # Then the process set has all ranks.
        handle = None
        if everywhere and not self._operations.following:  # It travels beside the last gradients.
            flags, submit = [used.numpy()], model.session.operations.submit
            handle = submit("allreduce", name, flags, [used.shape], flags, op="max")
        super()._reduce()
        if handle is not None:
            handle.wait()
        if everywhere and (self._operations.following or self._any_joined()):
            # A rank in ``join`` gets no result, so all ranks go by the averaged gradients.
            used, everywhere = torch.zeros_like(used), False
        elif not everywhere and self._operations.process_set is not None:
            awaited = self._reducers.awaited("find unused parameters")
            used, handle = self._operations.reduce_flags(used, "used", horovod.Max)
            watched(handle, lambda: awaited)
        for p, is_used in zip(members, used.tolist(), strict=True):
            if not is_used and p.grad is not None and (everywhere or sparse.is_zero(local(p.grad))):
                p.grad = None
