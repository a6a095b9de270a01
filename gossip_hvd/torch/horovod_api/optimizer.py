"""``DistributedOptimizer``: lets an ordinary optimizer average gradients and gossip weights."""

from __future__ import annotations

import itertools
import warnings
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, cast

import horovod.torch as horovod
import torch

from gossip_hvd.adapter.options import (
    NanPolicy,
    RecipeName,
    Timing,
    WireDtype,
    require_reducible,
    specified,
    with_shared_options,
)
from gossip_hvd.adapter.subsets import (
    is_switched_off,
    may_hand_to_horovod,
    require_plain_horovod,
    tell_of_handing_over,
)
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job import session
from gossip_hvd.methods import Method
from gossip_hvd.torch.core.checks.unattached import stop_watching
from gossip_hvd.torch.core.hooks.compiler import keep_compiler_out
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.process_sets import is_world, known_to_horovod
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.reducers import ReductionOptions
from gossip_hvd.torch.core.step.distributing import (
    distribute,
    has_step_hooks,
    named_of,
    require_plain,
)
from gossip_hvd.torch.core.step.torch_front import TorchGossip


@with_shared_options
def DistributedOptimizer(  # noqa: N802, D417 - Horovod's name; see the decorator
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
    segments: Segments = BLOCKS,
    weight_copies: str | Iterable[str] | None = None,
    find_unused_parameters: bool = False,
    recipe: RecipeName | None = None,
    lr_correction: bool | None = None,
    timing: Timing | None = None,
    wire_dtype: WireDtype | None = None,
    bits: int | None = None,
    staleness: int | None = None,
    nan_policy: NanPolicy | None = None,
    seed: int | None = None,
    **options: Any,
) -> torch.optim.Optimizer:
    """Let an optimizer train together with those of all other ranks.

    By default ``backward`` averages the gradients over all ranks, in fewer bits where that pays.
    Under gossip it averages them inside the node, and ``step`` mixes the weights with other nodes.
    If another distributed optimizer trained the same parameters, this one replaces it there; one
    that has lost all its parameters must be wrapped again before it steps.

    Args:
        optimizer: an optimizer of PyTorch; it gets the attribute ``gossip``, a ``TorchGossip``.
        named_parameters: usually ``model.named_parameters()``. The names define the segments of the
            model, and are used in errors.
        compression: how gradients are sent inside the node. With ``method="allreduce"``,
            ``hvd.Compression.fp16`` also halves the bytes between nodes.
        backward_passes_per_step: how many backward passes accumulate before gradients are averaged.
        op: ``hvd.Average`` or ``hvd.Sum``, as over all ranks. With ``hvd.Adasum`` and none of this
            library's options, the result is Horovod's own optimizer.
        gradient_predivide_factor: f splits the division by n ranks: gradients are divided by f
            before they are summed, and by n / f afterwards.
        num_groups: Horovod's deprecated argument; use ``groups``.
        groups: which gradients are averaged in one operation: a number of groups, or lists of
            parameters.
        sparse_as_dense: whether to convert sparse gradients to dense ones.
        process_set: the ranks that train this model; by default all. With fewer, the result is
            Horovod's own optimizer, which takes none of the following arguments.
        segments: the parts of the model that each get a peer of their own: ``"blocks"`` (the
            model's own blocks), ``"one"``, a number of equal parts, a function that maps a
            parameter's name to that of its segment, or a dictionary of lists of names.
        weight_copies: the keys of ``optimizer.state[parameter]`` that hold copies of the weights,
            such as master weights; they are sent and mixed too. By default new optimizers of the
            same class take some steps on a small matrix to find them; ``()`` says there are none.
        find_unused_parameters: as in DDP, a gradient stays None if no rank of the node has computed
            it (under all-reduce, no rank at all). By default it becomes zero, as in Horovod.
        method and the other shared options: see ``SHARED_OPTIONS`` in ``adapter/options.py``.
        options: those of the method, such as ``peers``, ``topology`` and ``period``.

    Returns:
        The same optimizer. Where it is Horovod's own, it is a new one without state: for some of
        the ranks, for Adasum, and for a class whose steps this library cannot follow.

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
    session.current()
    keep_compiler_out()
    options |= specified(
        recipe=recipe,
        lr_correction=lr_correction,
        timing=timing,
        wire_dtype=wire_dtype,
        bits=bits,
        staleness=staleness,
        nan_policy=nan_policy,
        seed=seed,
    )
    unused = find_unused_parameters or None
    ours = specified(method=method, weight_copies=weight_copies, find_unused_parameters=unused)
    may_hand_over = may_hand_to_horovod(options | ours, segments)
    is_off = is_switched_off(options | ours, segments)
    given_names = None if named_parameters is None else list(named_parameters)
    how = compression, backward_passes_per_step, op, gradient_predivide_factor
    horovods = partial(
        _of_horovod, optimizer, given_names, *how, num_groups, groups, sparse_as_dense
    )
    if not is_world(process_set):
        require_plain(optimizer)
        require_plain_horovod(options | ours, segments)
        return horovods(process_set=process_set)
    if op == horovod.Adasum and may_hand_over:
        return horovods()
    try:
        require_plain(optimizer)
        require_reducible(horovod, op, gradient_predivide_factor, backward_passes_per_step)
        dtensors.reshard(dtensors.fsdp_modules())
        named = named_of(optimizer, given_names)
        reduction = ReductionOptions(
            *how,
            sparse_as_dense,
            _groups_of(named, num_groups, groups),
            find_unused_parameters=bool(find_unused_parameters),
            is_switched_off=is_off,
        )
        offered = given_names or []
        arguments = reduction, method, segments, weight_copies, options
        distribute(TorchGossip, optimizer, named, offered, *arguments)
    except ConfigError as refusal:  # All ranks raise it.
        if not (is_off or (may_hand_over and not has_step_hooks(optimizer))):
            raise
        tell_of_handing_over(refusal)
        return horovods()
    vars(optimizer).update(  # Horovod's attributes
        op=op,
        gradient_predivide_factor=gradient_predivide_factor,
        sparse_as_dense=sparse_as_dense,
        process_set=horovod.global_process_set if process_set is None else process_set,
    )
    return optimizer


def _of_horovod(
    optimizer: Any, *arguments: Any, process_set: Any = horovod.global_process_set
) -> torch.optim.Optimizer:
    """Return Horovod's optimizer for the ranks of a process set, with its waits watched."""
    stop_watching()
    *first, num_groups, groups, sparse_as_dense = arguments
    if 0 not in (process_set.ranks or ()):  # Horovod would broadcast the groups from rank 0.
        num_groups, groups = 0, None
    last = num_groups, groups, sparse_as_dense, known_to_horovod(process_set)
    wrapped = horovod.DistributedOptimizer(optimizer, *first, *last)
    facts = session.current().waits_for(process_set.ranks, "average gradients", travels=True)
    unwatched = wrapped.synchronize

    def synchronize() -> None:
        with waiting(facts):
            unwatched()

    wrapped.synchronize = synchronize
    return cast(torch.optim.Optimizer, wrapped)


def _groups_of(named: Sequence[Named], num_groups: int, groups: Any) -> tuple[tuple[str, ...], ...]:
    """Horovod's groups as names; as there, without parameters that the optimizer does not have."""
    if num_groups != 0:
        replaced = "Parameter `num_groups` has been replaced by `groups`."
        warnings.warn(replaced, DeprecationWarning, stacklevel=3)
    if groups is None:
        groups = num_groups
    if isinstance(groups, int):
        if groups < 0:
            raise ValueError("groups should be a non-negative integer or a list of lists.")
        names = [name for name, p in named if p.requires_grad]
        cuts = [i * len(names) // groups for i in range(groups + 1)] if groups else []
        return tuple(tuple(names[a:b]) for a, b in itertools.pairwise(cuts) if b > a)
    groups = [list(group) for group in groups]  # ``parameters()`` can be read only once.
    if not all(isinstance(p, torch.Tensor) for group in groups for p in group):
        raise ValueError("groups must consist of torch.Tensor.")
    names_by_id = {id(p): name for name, p in named}
    own = (tuple(names_by_id[id(p)] for p in group if id(p) in names_by_id) for group in groups)
    named_groups = tuple(group for group in own if group)
    flat = [name for group in named_groups for name in group]
    if len(flat) != len(set(flat)):
        raise ValueError("A parameter can only appear once in groups.")
    return named_groups
