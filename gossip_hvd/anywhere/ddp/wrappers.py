"""Follows the forward passes of a ``DistributedDataParallel``, and replaces its reducer if need be.

A DDP whose process group is the node averages exactly what it should, so it is left alone unless
rounds are to start during backward. Any other must not reduce at all. A communication hook cannot
do that: DDP would still all-reduce its map of unused parameters over all ranks, and overwrite
gradients that a round has read.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Iterable
from functools import cache
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gossip_hvd import messages
from gossip_hvd.adapter.registry import running
from gossip_hvd.anywhere.ddp import torchrun
from gossip_hvd.anywhere.ddp.comm_hooks import require_no_own_hook
from gossip_hvd.anywhere.ddp.torchrun import dist
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job import session
from gossip_hvd.torch.core.groups.subgroups import group_is_node
from gossip_hvd.torch.core.hooks.wrapped import is_distributed
from gossip_hvd.torch.core.step.events import trainings

NO_JOIN = "attach cannot be used with DDP's join: give all ranks equal steps."

PRIVATE_NAMES = (
    *("reducer", "logger", "require_backward_grad_sync", "require_forward_param_sync"),
    *("_assign_modules_buffers", "broadcast_bucket_size", "parameters_to_ignore"),
)
"""Attributes of a DDP that are needed to replace its reducer."""


def follower_of(ddp: Any, *, overlaps: bool) -> Follower:
    """Return the follower of a DDP, which is made at its first optimizer; all ranks must call.

    Args:
        ddp: the wrapper.
        overlaps: whether this optimizer's rounds may start during backward.

    Raises:
        ConfigError: for options or a version of DDP that cannot be kept.
    """
    current = session.current()
    if known := _followers().get(ddp):
        return known
    group_size = len(current.node_ranks) if group_is_node() else current.world.size
    if ddp.process_group.size() != group_size:
        raise _refusal("a process group of some ranks")
    is_kept = group_is_node() and not overlaps
    return KeptReducer(ddp) if is_kept else ReplacedReducer(ddp)


class Follower:
    """Tells the reductions of attached optimizers about the forward passes of one DDP.

    Attributes:
        reductions: of the optimizers that are attached.
        finds_unused: whether the DDP allows parameters without a gradient.
        names: of the DDP's parameters.
        stray: the name of one that an optimizer has trained which is not attached.
    """

    def __init__(self, ddp: Any) -> None:
        ignored = getattr(ddp, "parameters_to_ignore", ())
        self.names = {p: name for name, p in ddp.module.named_parameters()}
        refused = {
            "delay_all_reduce_named_params": getattr(ddp, "_delay_all_reduce_params", None),
            "parameters to ignore": any(
                p.requires_grad and self.names[p] in ignored for p in self.names
            ),
            "mixed_precision": getattr(ddp, "mixed_precision", None),
            "the Python reducer": getattr(ddp, "_use_python_reducer", None),
        }
        for what in filter(refused.get, refused):
            raise _refusal(what)
        self.reductions: weakref.WeakSet[Any] = weakref.WeakSet()
        self.finds_unused = bool(ddp.find_unused_parameters or ddp.static_graph)
        self._ddp, self.stray, self._first = weakref.ref(ddp), "", True

    def add(self, reduction: Any) -> None:
        """Tell one more reduction, from now on."""
        self.reductions.add(reduction)
        self.stray = ""  # An optimizer may step to make its state, before it is attached.
        ddp: Any = self._ddp()
        _followers()[ddp] = self

    def _tell_forward(self, ddp: Any) -> None:
        self._require_attached()
        for reduction in self.reductions:
            reduction.forward(synchronized=ddp.require_backward_grad_sync)

    def _require_attached(self) -> None:
        """Name parameters whose gradients nobody averages; raise ConfigError if one is trained."""
        if self.stray:
            raise ConfigError(
                f"{self.stray!r} is trained by an optimizer that is not attached, so its gradient "
                "is not averaged: call attach(model, optimizer) for every optimizer of the model."
            )
        first, self._first = self._first, False
        if first and (name := self.unattached(p for p in self.names if p.requires_grad)):
            messages.warn(
                "unattached parameter",
                f"no attached optimizer has {name!r}, so unlike in DDP its gradient is not "
                "averaged. Attach its optimizer; if it is not trained, set requires_grad=False.",
                where="rank_0",
            )

    def unattached(self, parameters: Iterable[torch.Tensor]) -> str:
        """The name of one of these that the DDP has, and no attached optimizer; or empty."""
        trained = [one.parameters.names for one in trainings(running()) if one.optimizer.found()]
        own = (p for p in parameters if p in self.names)
        return next((self.names[p] for p in own if not any(p in one for one in trained)), "")


class KeptReducer(Follower):
    """Follows a DDP by a forward hook, and leaves its reducer, hooks and buffers to it."""

    def __init__(self, ddp: Any) -> None:
        super().__init__(ddp)
        self._averaged = frozenset(id(p) for p in self.names if p.requires_grad)
        ddp.register_forward_pre_hook(_before_forward)

    def add(self, reduction: Any) -> None:
        """See ``Follower.add``."""
        super().add(reduction)
        reduction.separate(self._averaged)

    def before_forward(self, ddp: Any) -> None:
        """A forward pass with gradients begins."""
        if getattr(getattr(ddp, "_join_config", None), "enable", False):
            raise ConfigError(NO_JOIN)
        self._tell_forward(ddp)
        for reduction in self.reductions if ddp.require_backward_grad_sync else ():
            reduction.leave_to_ddp(self._averaged)


def _before_forward(ddp: Any, _: object) -> None:
    """This hook is a function and no method, so that the DDP can still be copied and pickled."""
    if torch.is_grad_enabled() and isinstance(follower := _followers().get(ddp), KeptReducer):
        follower.before_forward(ddp)


class ReplacedReducer(Follower):
    """Takes the place of a DDP's reducer and logger."""

    def __init__(self, ddp: Any) -> None:
        _require_known_version(ddp)
        require_no_own_hook(ddp)
        super().__init__(ddp)
        current, data = session.current(), ddp.logger._get_ddp_logging_data()
        norms = (one for one in ddp.modules() if isinstance(one, torch.nn.SyncBatchNorm))
        if any(dist.get_world_size(one.process_group) > len(current.node_ranks) for one in norms):
            messages.warn(
                "SyncBatchNorm",
                "every SyncBatchNorm waits for other nodes, twice in a step. Give "
                "convert_sync_batchnorm a process_group of this node's ranks.",
                where="rank_0",
            )
        self._get_ddp_logging_data = lambda: data
        broadcasts = ddp.broadcast_buffers and any(True for _ in ddp.module.buffers())
        self._node = torchrun.own_set(current.cluster.nodes) if broadcasts else None

    def add(self, reduction: Any) -> None:
        """See ``Follower.add``; the DDP reduces nothing from now on."""
        super().add(reduction)
        ddp: Any = self._ddp()
        ddp.reducer = ddp.logger = self
        ddp.find_unused_parameters = ddp.static_graph = ddp.broadcast_buffers = False

    def _rebuild_buckets(self) -> bool:
        """DDP calls this before every forward pass that has gradients."""
        ddp: Any = self._ddp()
        self._tell_forward(ddp)
        if self._node and ddp.require_forward_param_sync:
            ddp._assign_modules_buffers()
            # With version counters of their own: an earlier forward pass may await its backward.
            buffers, current = [one.data for one in ddp.modules_buffers], session.current()
            with waiting(current.waits_for(current.node_ranks, "broadcast DDP's buffers")):
                dist._broadcast_coalesced(self._node.group, buffers, ddp.broadcast_bucket_size, 0)
        return False

    def prepare_for_forward(self, *_: object) -> None:
        """The reductions follow backward by their own hooks."""

    prepare_for_backward = set_runtime_stats_and_log = prepare_for_forward

    def _set_static_graph(self) -> None:
        raise ConfigError("call _set_static_graph before attach, or pass static_graph=True to DDP.")

    def _set_uneven_input_join(self) -> None:
        raise ConfigError(NO_JOIN)

    def _set_comm_hook_name(self, name: str) -> None:
        raise ConfigError(f"attach takes the place of a communication hook: remove {name}.")


def _require_known_version(ddp: Any) -> None:
    """Raise ConfigError unless this DDP has the private names that are used, and calls ours."""
    missing = [name for name in PRIVATE_NAMES if not hasattr(ddp, name)]
    forward = (getattr(DistributedDataParallel, name, None) for name in ("forward", "_pre_forward"))
    used = {name for one in filter(None, forward) for name in inspect.unwrap(one).__code__.co_names}
    missing += [name for name in ("reducer", "_rebuild_buckets") if name not in used]
    if missing:
        raise ConfigError(
            f"attach cannot replace the reducer of DistributedDataParallel in PyTorch "
            f"{torch.__version__}, which lacks the private name {missing[0]!r}. Use a supported "
            "version, or GOSSIP_HVD_MEET with recipe='sparse', which leaves DDP alone."
        )


def _refusal(what: str) -> ConfigError:
    return ConfigError(f"attach cannot be used with a DistributedDataParallel with {what}.")


@cache
def _followers() -> weakref.WeakKeyDictionary[Any, Follower]:
    """Return them by their DDPs; from the first call on they hear of unattached optimizers."""

    def stepping(optimizer: torch.optim.Optimizer, *_: object) -> None:
        for follower in () if is_distributed(optimizer) else _followers().values():
            own = (p for group in optimizer.param_groups for p in group["params"])
            if name := follower.unattached(p for p in own if p.grad is not None):
                follower.stray = name

    register_optimizer_step_pre_hook(stepping)
    return weakref.WeakKeyDictionary()
