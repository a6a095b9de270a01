"""Finds the distributed optimizers that a script has not named in a save or a restore.

A checkpoint holds them too, each with the module that it trains. Their names there must find them
again in a later start, which need not make the optimizers of earlier phases. So a name says what an
optimizer trains, and tells equal ones apart by counting from the newest.
"""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

import torch

from gossip_hvd.adapter.registry import everywhere, running
from gossip_hvd.job import session
from gossip_hvd.job.agreement import digest, gather_values
from gossip_hvd.torch.core.hooks import modules
from gossip_hvd.torch.core.step.events import trainings

PREFIX = "other "
"""Their names begin so."""


class Other(NamedTuple):
    """An optimizer of the job that the script has not named.

    Attributes:
        optimizer: the distributed one.
        model: what it trains; None if the script's models hold all of that.
        trains_named: whether the script's models hold any of its parameters.
        is_fresh: whether ``Training.is_fresh`` holds on all ranks.
    """

    optimizer: torch.optim.Optimizer
    model: torch.nn.Module | None
    trains_named: bool
    is_fresh: bool


def other_optimizers(
    models: Iterable[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer], what: str
) -> dict[str, Other]:
    """Return them by their names in a checkpoint; all ranks must call.

    Args:
        models: those that the script has named.
        optimizers: those that the script has named.
        what: the script's call, for errors.
    """
    current, named = session.current(), {id(getattr(one, "gossip", None)) for one in optimizers}
    if len(running()) > len(named - {id(None)}):
        gc.collect()  # The program may have dropped the others.
    with current.patient():
        is_alone = current.roster.is_joining
        common = running() if is_alone else everywhere(current.world, what, but_broken=True)
    held = {parameter for model in models for parameter in model.parameters()}
    found: dict[str, Other] = {}
    counts: Counter[str] = Counter()
    for training in reversed(trainings(common)):
        if (optimizer := training.optimizer.found()) is None:
            continue
        trained = training.parameters.names
        shapes = repr([(name, [*parameter.shape]) for parameter, name in trained.items()])
        kind = f"{training.optimizer.kind.__name__} {digest([shapes.encode()])[:8]}"
        counts[kind] += 1
        if id(getattr(optimizer, "gossip", optimizer)) not in named:
            model = None if held.issuperset(trained) else _module_of(trained)
            name = f"{PREFIX}{kind} {counts[kind]}{'' if model is None else ' with its model'}"
            found[name] = Other(optimizer, model, not held.isdisjoint(trained), training.is_fresh)
    used = [name for name, one in found.items() if not one.is_fresh]
    if common and not is_alone:  # A rank in ``join`` may have made none of the steps.
        used = [name for its in gather_values(current.world, used, what) for name in its]
    return {name: one._replace(is_fresh=name not in used) for name, one in found.items()}


def _module_of(parameters: Collection[torch.Tensor]) -> torch.nn.Module:
    """Return the smallest module that has all of them, for its buffers; else a list of them."""
    wanted = set(parameters)
    holders = [one for one in modules.known() if wanted.issubset(one.parameters())]
    smallest = min(holders, key=lambda one: len([*one.modules()]), default=None)
    return torch.nn.ParameterList([*parameters]) if smallest is None else smallest
