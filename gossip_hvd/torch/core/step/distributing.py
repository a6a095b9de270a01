"""Checks an optimizer and gives it its gossip, for ``DistributedOptimizer`` and for ``attach``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

import torch

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.options import choose
from gossip_hvd.advice import advise_for_attach, either
from gossip_hvd.buffer.blocks import Segments
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.collector import collector_paused
from gossip_hvd.job import session
from gossip_hvd.job.context import Session
from gossip_hvd.methods import Method
from gossip_hvd.torch.core.checks.unattached import stop_watching
from gossip_hvd.torch.core.hooks.wrapped import is_distributed
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.reducers import ReductionOptions
from gossip_hvd.torch.core.step.predicted_tensors import why_no_stand_in
from gossip_hvd.torch.core.step.prediction import why_unpredicted
from gossip_hvd.torch.core.step.torch_front import TorchGossip

Front = TypeVar("Front", bound=TorchGossip)


def distribute(
    front: type[Front],
    optimizer: torch.optim.Optimizer,
    named: Sequence[Named],
    offered: Sequence[Named],
    reduction: ReductionOptions,
    method: str | Method | None,
    segments: Segments,
    weight_copies: str | Iterable[str] | None,
    options: dict[str, Any],
) -> Front:
    """Make ``optimizer.gossip``; see ``TorchGossip`` for the arguments."""
    current = session.current()
    advise_for_attach(reduction.as_ddp)
    stop_watching()
    blocks = partial(_why_no_overlap, type(optimizer), [p for _, p in named])
    chosen, common, start = choose(
        method, options, partial(blocks, options.get("timing")), segments
    )
    if not common.limit:
        _refuse_searches(optimizer, chosen, common.typed_name(chosen), current)
    _refuse_ascent(optimizer, chosen)
    with collector_paused():
        gossip = front(
            current, optimizer, named, reduction, common, chosen, segments, offered, weight_copies
        )
    if not gossip._model.factory.facts.is_linear:
        _warn_of_uneven_nodes(gossip._model)
    start.announce(len(current.cluster.nodes))
    chooses_timing = start.timing == "auto" and not common.is_auto_method
    if chooses_timing and not why_it_blocks(chosen) and (why := blocks("auto", chosen)):
        tell_why_no_overlap(why, len(current.cluster.nodes))
    return gossip


def tell_why_no_overlap(reason: str, nodes: int) -> None:
    """Tell why ``"auto"`` cannot choose backward timing; once for each reason."""
    if nodes > 1:
        text = f"exchanges do not overlap with backward, since {reason}."
        messages.inform(f"no overlap: {reason}", text, where="rank_0", once=True)


def _warn_of_uneven_nodes(model: Model) -> None:
    """Warn that nodes of different sizes count the same with an optimizer such as Adam.

    Their gradients are scaled by their sizes, which has no effect on optimizers that divide by the
    size of the gradient. With sites, and with all-reduce, every rank counts the same.
    """
    cluster, method = model.session.cluster, model.base_method
    if len(set(cluster.node_sizes)) > 1 and not cluster.shares and not method.needs.replicated:
        ranks = [len(node) for node in cluster.nodes]
        model.object_to_gossip(
            "uneven nodes",
            "its nodes have different numbers of ranks, and would all count the same",
            f"the nodes have between {min(ranks)} and {max(ranks)} ranks. With this optimizer each "
            "node counts the same in the result, whatever its number of ranks; with SGD each rank "
            "does.",
            once=True,
        )


def _why_no_overlap(
    kind: type[torch.optim.Optimizer],
    parameters: Sequence[torch.Tensor],
    timing: str | None,
    method: Method,
) -> str:
    """Why the optimizer's steps cannot overlap with backward; empty if they can."""
    if method.needs.replicated:
        return ""
    return why_no_stand_in(kind, parameters) or why_unpredicted(kind, timing, method)


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether its steps can be followed."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def require_plain(optimizer: torch.optim.Optimizer) -> None:
    """Raise ConfigError for an optimizer whose steps cannot be followed, or are already."""
    if not has_step_hooks(optimizer):
        order = either(
            horovod="DistributedOptimizer, and what it returns to", attach="attach, and then to"
        )
        raise ConfigError(
            f"{type(optimizer).__name__} never calls torch.optim.Optimizer.__init__, so its steps "
            "cannot be followed: it wraps another optimizer. Give that one to "
            f"{order} "
            f"{type(optimizer).__name__}."
        )
    if is_distributed(optimizer):
        raise ConfigError("this optimizer is distributed already: wrap it once.")


def named_of(
    optimizer: torch.optim.Optimizer, named_parameters: Sequence[Named] | None
) -> list[Named]:
    """A unique name for every parameter of the optimizer, in the model's order."""
    own = [p for group in optimizer.param_groups for p in group["params"]]
    if named_parameters is None:
        return _once(
            (f"allreduce.noname.{i}.{j}", p)
            for i, group in enumerate(optimizer.param_groups)
            for j, p in enumerate(group["params"])
        )
    named = list(named_parameters)
    if any(not isinstance(entry, tuple) for entry in named):
        raise ValueError(
            "named_parameters should be a sequence of tuples (name, parameter), usually produced "
            "by model.named_parameters()."
        )
    counts = Counter(name for name, _ in named)
    duplicates = sorted(name for name, count in counts.items() if count > 1)
    if duplicates:
        raise ValueError(
            "Parameter names in named_parameters must be unique. Found duplicates: "
            f"{', '.join(duplicates)}"
        )
    ids = {id(p) for _, p in named}
    if any(id(p) not in ids for p in own):
        raise ValueError(
            "named_parameters was specified, but one or more model parameters were not named."
            + f" {dtensors.OPTIMIZER_LAST}" * any(dtensors.is_dtensor(p) for _, p in named)
        )
    mine = {id(p) for p in own}
    return _once((name, p) for name, p in named if id(p) in mine)


def _once(named: Iterable[Named]) -> list[Named]:
    """Every parameter under its first name: tied ones may have several."""
    first: dict[int, Named] = {}
    for name, p in named:
        first.setdefault(id(p), (name, p))
    return list(first.values())


def _refuse_searches(
    optimizer: torch.optim.Optimizer, method: Method, name: str, current: Session
) -> None:
    """Raise for an optimizer that evaluates its closure as often as it likes in one step.

    Each evaluation is a backward, so each owes a round, and nodes would not make equally many.
    """
    if isinstance(optimizer, torch.optim.LBFGS) and len(current.cluster.nodes) > 1:
        if current.delegates(method) or not method.needs.exchanges:
            return
        raise ConfigError(
            f"method {name!r} with LBFGS, which evaluates its closure several times in one "
            "step: nodes would not make equally many evaluations, and their rounds would not "
            "meet. Name no method."
        )


def _refuse_ascent(optimizer: torch.optim.Optimizer, method: Method) -> None:
    """Raise ConfigError if the optimizer maximizes and the method expects that it minimizes."""
    if method.early_rate and any(group.get("maximize") for group in optimizer.param_groups):
        raise ConfigError(
            f"method {method.name!r} computes with the step x − γ g, and an optimizer with "
            "maximize=True takes x + γ g: minimize the negative loss, or use another method."
        )
