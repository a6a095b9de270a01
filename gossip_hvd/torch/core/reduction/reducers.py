"""Which ranks average their gradients and how, and the mean of the losses that they report."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.candidates import LOSSY
from gossip_hvd.buffer.layout import bucket_bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.flights.backward import is_worth_predicting
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import Calls, Facts
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.operations.backend import horovod, watched
from gossip_hvd.torch.core.operations.precision import host_float64
from gossip_hvd.torch.core.reduction.replaced_gradients import average_over_all_ranks
from gossip_hvd.torch.core.reduction.scatter import SlicedTensors


@dataclass(frozen=True)
class ReductionOptions:
    """Horovod's own arguments, with Horovod's meaning, inside the node; then two of DDP's.

    With ``is_switched_off``, parameters are averaged as they were when the optimizer was wrapped.
    """

    compression: Any
    backward_passes_per_step: int
    op: Any
    gradient_predivide_factor: float = 1.0
    sparse_as_dense: bool = False
    groups: tuple[tuple[str, ...], ...] = ()
    as_ddp: bool = False
    find_unused_parameters: bool = False
    is_switched_off: bool = False

    @property
    def arithmetic(self) -> dict[str, Any]:
        """What Horovod's ``allreduce`` is to compute, as its arguments."""
        factor = self.gradient_predivide_factor if self.op == horovod.Average else 1.0
        return {"op": self.op, "prescale_factor": 1.0 / factor, "postscale_factor": factor}


def _first_names_of_buckets(model: Model) -> set[str]:
    """Return the name of the first tensor in each bucket that gossip sends over a slow link.

    A round learns of gradients bundle by bundle. So a bundle that spans two buckets would keep the
    finished one from leaving until backward has finished the other too.
    """
    layout = model.engine.layout
    if model.factory.batch_bytes or not model.traits.may_gossip or not is_worth_predicting(layout):
        return set()
    has_one_peer = len(model.engine.cluster.nodes) == 2
    buckets = layout.buckets(bucket_bytes(layout.nbytes), joins_segments=has_one_peer)
    return {layout.fields[bucket.start].name for bucket in buckets}


class Reducers:
    """The ranks of this node, or all ranks where Horovod averages over the world.

    Attributes:
        process_set: Horovod's; None for a node of one rank, which has nothing to reduce.
        all_ranks: the host library's set of all ranks; None if ``method="auto"`` cannot use it.
        by_horovod: whether that is the host library, and not ``torch.distributed``.
        world_size: the number of all ranks at the start.
        weight: of this rank's samples.
        sharded: whether PyTorch reduces some of the gradients.
        sliced: whether nodes may reduce-scatter.
        slices: says which gradients they may, before each round.
        shard_set: Horovod's set of this site's ranks with the same shards; None if there is one.
        overlaps: whether rounds may start during backward, as soon as gradients are averaged.
        cuts: the names of parameters that must begin a bundle of gradients. Only
            ``recipe="auto"`` has any, since other bundles change which gradients of a spike are
            predicted; and only on a node of one rank, where a bundle costs no all-reduce.
        prefix: makes operation names unique among optimizers.
        calls: counts the reductions, for the watch.
    """

    def __init__(self, model: Model, op: Any) -> None:
        session = self._session = model.session
        self._ranks: Sequence[int] = session.node_ranks
        self.process_set = session.process_sets["torch"]
        self._model = model
        self.all_ranks = model.host.all_ranks
        self.world_size, self.by_horovod = session.world.size, session.has_horovod
        summed = op == horovod.Sum
        self._of_node = functools.partial(model.gradient_scale, summed=summed)
        self._fixed = None if model.scale_changes(summed=summed) else self._of_node()
        self.weight = sample_weight_of(session)
        self.sharded, self.shard_set = model.sharded, session.shard_set
        self.sliced, self.slices = model.factory.sliced, SlicedTensors(model)
        if model.delegated:
            self._ranks = range(session.world.size)
            self.process_set = horovod.global_process_set
        self.overlaps = (
            model.options.may_overlap(model.base_method) and not session.roster.stays_alone
        )
        may_cut = model.options.is_auto_recipe and self.overlaps and self.process_set is None
        self.cuts = _first_names_of_buckets(model) if may_cut else set()
        self.prefix, self.calls = model.key, Calls(f"{model.key} gradients")
        session.watch.activity.calls.add(self.calls)

    def begin(self) -> HostAllReduce | None:
        """Begin a reduction or one of its passes; return its method if it spans all ranks."""
        return self._model.host.begin(self._model.method)

    @property
    def all_reduces_between_nodes(self) -> bool:
        """Whether the next round gives all nodes one gradient, beyond ``process_set``."""
        model = self._model
        return model.method.needs.replicated and not (model.delegated or model.engine.alone)

    @property
    def needs_exact(self) -> bool:
        """Whether this rank objects to rounding the present gradients."""
        return self._model.unused.needs_exact

    def note_gradients(self, *, are_finite: bool) -> None:
        """See ``Model.note_gradients``."""
        self._model.note_gradients(are_finite=are_finite)

    def average_replaced(self, parameters: Sequence[torch.Tensor]) -> None:
        """Average over all ranks those gradients that differ between them; all must call."""
        average_over_all_ranks(self._session, self.prefix, parameters)

    def keep_exact(self, cause: str) -> None:
        """Keep ``method="auto"`` to exact all-reduces, for this cause."""
        self._model.factory.evidence.forbid_gossip(cause)
        self._model.factory.evidence.rule_out(LOSSY, cause)

    def may_meet_join(self, process_set: Any) -> bool:
        """Return whether Horovod's own ``join`` stands in for a rank of a set that has no data.

        It adds zeros to a sum, on the model's device, and refuses all other operations.
        """
        return self._session.scope == "world" and process_set is horovod.global_process_set

    def scale(self) -> float:
        """What this rank's gradients are multiplied by now; see ``Model.gradient_scale``."""
        return (self._fixed or self._of_node()) * (
            self.weight.value(self.prefix) if self._weighs else 1.0
        )

    def scales(self) -> bool:
        """Whether that may be other than 1."""
        return self._fixed != 1.0 or self._weighs

    @property
    def _weighs(self) -> bool:
        """A sharded model with equal batches counts the ranks of a short last step equally."""
        return self.weight.is_uneven if self.sharded else bool(self.weight.user)

    def refuse_weights(self) -> None:
        """Raise ConfigError if ranks have weights of their own, which FSDP would not respect."""
        if self.sharded and self._weighs:
            raise ConfigError(
                f"{self.weight.user} does not work with a sharded model, whose gradients PyTorch "
                "averages before they can be weighted. Give all ranks batches of one size."
            )

    def backward_ended(self) -> None:
        """This rank has computed its gradients."""
        self.weight.backward_ended(self.prefix)
        is_measured = self.weight.follows_speeds or self.weight.timers
        if is_measured and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.current_stream().synchronize()

    def awaited(self, what: str) -> Facts:
        """Describe a wait of this rank for the others."""
        ranks = range(self._session.world.size) if self._model.host.current else self._ranks
        return self._session.waits_for(ranks, what, calls=self.calls)


class NodeLoss:
    """One model's loss on the way from its ranks to their node.

    It is reduced beside the gradients, so that a rank which is out of data, and takes part in every
    reduction, takes part in this one too; it counts for nothing, as one that reported nothing.
    A loss on the model's GPU is read only then, since a wait before backward would idle the GPU.
    """

    def __init__(self, reducers: Reducers, model: Model) -> None:
        self._reducers, self._model, self._name = reducers, model, f"{reducers.prefix}.loss"
        self._unread: tuple[DeviceMemory, torch.Tensor] | None = None
        self._total: Array = np.zeros(2)  # the sum of the losses, and their number
        self._handle: int | None = None

    def report(self, loss: float | torch.Tensor) -> None:
        """Keep this rank's for the next reduction; a later one takes its place."""
        self._unread, gpu = None, self._model.engine.device
        if not isinstance(loss, torch.Tensor):
            self._keep(loss)
        elif isinstance(gpu, DeviceMemory) and loss.device == gpu.streams.device:
            wide = torch.promote_types(loss.dtype, torch.float32)
            self._unread = gpu, loss.detach().reshape(()).to(wide, copy=True)
        else:
            self._keep(float(host_float64(loss)))

    def _keep(self, loss: float) -> None:
        self._total = np.array([loss, 1], np.float64)

    def _read(self) -> None:
        if self._unread:
            (gpu, loss), self._unread = self._unread, None
            copied = gpu.start_copy(loss)
            self._keep(float(copied()))

    def begin(self) -> None:
        """Start to reduce what has been reported."""
        if self._reducers.process_set is not None:
            how = {"op": horovod.Sum, "process_set": self._reducers.process_set}
            self._read()
            total = torch.from_numpy(self._total)
            self._handle = horovod.allreduce_async_(total, name=self._name, **how)

    def mean(self) -> float | None:
        """Wait; None where no rank of the node has reported a loss since the last time."""
        if self._handle is not None:
            watched(self._handle, lambda: self._reducers.awaited("reduce the loss"))
            self._handle = None
        self._read()
        (total, ranks), self._total = self._total.tolist(), np.zeros(2)
        return total / ranks if ranks else None
