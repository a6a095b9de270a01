"""``DistributedOptimizer``: lets an ordinary optimizer average gradients and gossip weights."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import horovod.torch as horovod
import torch

from gossip_hvd.adapter.options import choose, require_reducible
from gossip_hvd.buffer.blocks import Segments
from gossip_hvd.job import session
from gossip_hvd.methods import Method
from gossip_hvd.torch.compiler import keep_compiler_out
from gossip_hvd.torch.operations.process_sets import is_world
from gossip_hvd.torch.training.arguments import (
    ReductionOptions,
    groups_of,
    named_of,
    refuse_ascent,
    refuse_searches,
    require_plain,
)
from gossip_hvd.torch.training.gossip import TorchGossip
from gossip_hvd.torch.training.gradients import Named


def DistributedOptimizer(  # noqa: N802 - Horovod's name
    optimizer: torch.optim.Optimizer,
    named_parameters: Iterable[Named] | None = None,
    compression: Any = horovod.Compression.none,
    backward_passes_per_step: int = 1,
    op: Any = horovod.Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: Any = None,
    *,
    method: str | Method | None = None,
    segments: Segments = "blocks",
    weight_copies: str | Iterable[str] | None = None,
    **options: Any,
) -> torch.optim.Optimizer:
    """Let an optimizer train together with those of all other ranks.

    From now on ``backward`` averages gradients over the ranks of a node, and ``step`` mixes the
    weights with other nodes. If another distributed optimizer trained the same parameters, this one
    replaces it there; one that has lost all its parameters must be wrapped again before it steps.

    Args:
        optimizer: an optimizer of PyTorch; it gets the attribute ``gossip``, a ``TorchGossip``.
        named_parameters: usually ``model.named_parameters()``. The names define the segments of the
            model, and are used in errors.
        compression: how gradients are sent inside the node, such as ``hvd.Compression.fp16``.
        backward_passes_per_step: how many backward passes accumulate before gradients are averaged.
        op: ``hvd.Average`` or ``hvd.Sum``, for gradients inside the node.
        gradient_predivide_factor: f splits the division by n ranks: gradients are divided by f
            before they are summed, and by n / f afterwards.
        num_groups: Horovod's deprecated argument; use ``groups``.
        groups: which gradients are averaged in one operation: a number of groups, or lists of
            parameters.
        sparse_as_dense: whether to convert sparse gradients to dense ones.
        process_set: Horovod's argument; only all ranks are accepted. ``init(node_size=…)`` says
            which ranks form a node.
        method: ``"crossover"``, ``"gossip"``, ``"allreduce"``, the name of another method, or a
            ``Method``. By default ``GOSSIP_HVD_METHOD``, else ``"crossover"``.
        segments: the parts of the model that each get a peer of their own: ``"blocks"`` (the
            model's own blocks), ``"one"``, a number of equal parts, a function that maps a
            parameter's name to that of its segment, or a dictionary of lists of names.
        weight_copies: the keys of ``optimizer.state[parameter]`` that hold copies of the weights,
            such as master weights; they are sent and mixed too. By default new optimizers of the
            same class take some steps on a small matrix to find them; ``()`` says there are none.
        options: those of the method, such as ``peers`` and ``topology`` (see docs/methods.md), and
            those of ``gossip_hvd.adapter.options.EngineOptions``: ``timing`` is ``"atc"`` to
            exchange weights after the step, or ``"awc"`` to do it during the next forward and
            backward pass; ``wire_dtype="bfloat16"`` halves what is sent; ``seed`` decides all
            random choices. ``recipe="accurate"`` chooses method and wire.

    Returns:
        The same optimizer.

    Raises:
        ConfigError: for unknown names and options, and on every rank for settings that differ
            between ranks.
        ValueError: for arguments that Horovod refuses too.

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method="crossover")
        >>> model(torch.ones(8, 3)).sum().backward()
        >>> optimizer.step()
    """
    current = session.current()
    keep_compiler_out()
    require_plain(optimizer)
    # Horovod's arguments concern the node.
    world = is_world(process_set)
    require_reducible(horovod, op, gradient_predivide_factor, backward_passes_per_step, world=world)
    given_names = None if named_parameters is None else list(named_parameters)
    named = named_of(optimizer, given_names)
    reduction = ReductionOptions(
        compression,
        backward_passes_per_step,
        op,
        gradient_predivide_factor,
        sparse_as_dense,
        groups_of(named, num_groups, groups),
    )
    # Ours concern what happens between nodes; the method must suit the optimizer.
    chosen, engine, by_user = choose(method, options)
    refuse_searches(optimizer, chosen, current.scope, len(current.cluster.nodes))
    refuse_ascent(optimizer, chosen)
    if type(optimizer).__name__ != "SGD":
        current.notices.uneven(current.cluster, chosen.name)
    # The gossip attaches itself to the optimizer.
    offered = given_names or []
    with _collector_paused():
        TorchGossip(
            current, optimizer, named, reduction, engine, chosen, segments, offered, weight_copies
        )
    current.notices.begins(chosen.name, engine.timing, by_user)
    return optimizer


@contextmanager
def _collector_paused() -> Iterator[None]:
    """Let Python's collector wait: for 40,000 parameters it took half of the time.

    Everything that is made here lives as long as the optimizer.
    """
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
