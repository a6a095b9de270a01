"""``save_checkpoint`` and ``restore``: a job continues exactly where it was stopped.

    path = hvd.save_checkpoint("run1", model=model, optimizer=optimizer, extra={"epoch": 3})
    ...
    found = hvd.restore("run1", model=model, optimizer=optimizer)
    epoch = found.extra["epoch"] + 1 if found else 0

See docs/reference/checkpoints.md. Files are plain tensors and JSON; nothing is unpickled.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch

from gossip_hvd import messages
from gossip_hvd.adapter.buffers import is_statistic, warn_of_unlike
from gossip_hvd.adapter.local_parameters import warn_of_not_restored
from gossip_hvd.adapter.model import START_CHECK
from gossip_hvd.adapter.registry import collect_dropped_models, running
from gossip_hvd.checkpoint import job
from gossip_hvd.checkpoint.content import Content
from gossip_hvd.checkpoint.directories import located
from gossip_hvd.checkpoint.job import RESTORE, SAVE, Found, Party
from gossip_hvd.checkpoint.joining import CheckpointJoins, checkpoint_joins
from gossip_hvd.checkpoint.merge import Merge, common_masses
from gossip_hvd.checkpoint.together import load_newest, with_all_ranks
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.checks.local_parameters import local_among
from gossip_hvd.torch.core.model.buffers import saved_buffers
from gossip_hvd.torch.core.model.other_optimizers import PREFIX, Other, other_optimizers
from gossip_hvd.torch.core.model.resuming import TorchLoopState
from gossip_hvd.torch.core.model.saved import FORMAT, from_saved
from gossip_hvd.torch.core.operations.dtensors import SHARDING, as_shards, load_shards, state_of
from gossip_hvd.torch.core.operations.trusted import trust_options
from gossip_hvd.torch.core.operations.values import KINDS
from gossip_hvd.torch.core.step.events import trainings
from gossip_hvd.torch.core.step.torch_front import TorchGossip

PARTS = ("model", "optimizer", "gossip")
"""Parts of the state that are dictionaries by name."""

ASIDE = "after-loss"
"""The folder, inside the script's directory, of what is saved when a machine is lost."""


class _Use(IntEnum):
    """What the script has done with a directory; a higher one more surely is this training's."""

    LOADED = 1
    FOUND_EMPTY = 2
    SAVED = 3


@dataclass
class _SurestDirectory:
    """The highest use that the script has made of any directory; ``ASIDE`` is in that one."""

    use: _Use = _Use.LOADED


Model = torch.nn.Module
Optimizer = torch.optim.Optimizer
Targets = tuple[dict[str, Model], dict[str, Optimizer]]
"""Models and optimizers by their names in a checkpoint."""


@dataclass(frozen=True)
class Restored:
    """What ``restore`` has found.

    Attributes:
        path: the folder of the checkpoint.
        extra: the ``extra`` that this rank gave to ``save_checkpoint``; if ``merged``, that of
            rank 0.
        merged: whether all nodes start from their mean.
        rounds: how many rounds of gossip were complete, by the name of the optimizer; ``""`` if it
            has none.

    Example:
        >>> import tempfile
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     path = hvd.save_checkpoint(folder, extra={"epoch": 3})
        ...     found = hvd.restore(folder)
        >>> found.extra, found.merged
        ({'epoch': 3}, False)
    """

    path: Path
    extra: Any
    merged: bool
    rounds: Mapping[str, int]


def save_checkpoint(
    directory: str | Path,
    *,
    model: Model | Mapping[str, Model] | None = None,
    optimizer: Optimizer | Mapping[str, Optimizer] | None = None,
    extra: Any = None,
    keep: int = 3,
    drain: bool = False,
    whole: bool = True,
) -> Path:
    """Save the whole job, between two steps; all ranks must call this.

    The checkpoint also holds the distributed optimizers that you do not name, and what they train.

    Args:
        directory: the folder of all checkpoints of this job: one that all nodes share, or a local
            one on each node.
        model: a model, or a dictionary of models by name.
        optimizer: an optimizer, distributed or not, or a dictionary of optimizers by name.
        extra: further values of this rank: tensors, numbers, strings, containers, enums,
            dataclasses and others that keep their type.
            See docs/reference/checkpoints.md, "Values".
        keep: how many whole checkpoints of this training to keep. Another training begins with a
            new model that has not restored from the directory.
        drain: whether to complete an exchange that is in flight, instead of saving it too.
        whole: False to save only the ``model`` and ``optimizer`` that you name.

    Returns:
        The folder of this checkpoint.

    Raises:
        CheckpointError: on every rank, if one cannot write, names another directory, or has a value
            that could not be restored. Older checkpoints stay unchanged.
        ConfigError: for ``keep`` below 1.

    Example:
        >>> import tempfile
        >>> model = torch.nn.Linear(3, 2)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     path = hvd.save_checkpoint(folder, model=model, optimizer=optimizer)
    """
    if keep < 1:
        raise ConfigError(f"keep={keep}: expected 1 checkpoint or more.")
    named = by_name(model), by_name(optimizer)
    others = other_optimizers(named[0].values(), named[1].values(), SAVE) if whole else {}
    targets = _with_others(named, others)
    path = _save(located(directory), targets, _trained(*named), extra, keep, drain)
    _prepare_for_loss(located(directory), named, _Use.SAVED)
    if joins := _joins():
        parts = _parts(*targets)
        joins.admit(located(directory), lambda: [parts.collect(), extra, path.name])
    return path


def _prepare_for_loss(directory: Path, named: Targets, use: _Use) -> None:
    """Let the job save by itself if it must stop, in a folder that the script does not resume from.

    Only the script knows its ``extra``, so it would take such a checkpoint for another step's.
    """
    surest = session.current().service(_SurestDirectory)
    only_loads_models = use is not _Use.SAVED and named[0] and not named[1]  # as for a teacher
    if only_loads_models or use < surest.use:
        return
    surest.use = use
    aside, count = directory.absolute() / ASIDE, len(named[0]) + len(named[1])
    models, optimizers = WeakValueDictionary(named[0]), WeakValueDictionary(named[1])

    def save() -> Path:
        left = dict(models), dict(optimizers)
        if len(left[0]) + len(left[1]) < count:  # The script has passed a copy or a wrapper.
            left = {}, {}
        others = other_optimizers(left[0].values(), left[1].values(), SAVE)
        _save(aside, _with_others(left, others), _trained(*left), None, keep=1, drain=False)
        return aside

    session.current().save_aside = save


def _with_others(named: Targets, others: Mapping[str, Other]) -> Targets:
    return (
        named[0] | {name: one.model for name, one in others.items() if one.model is not None},
        named[1] | {name: one.optimizer for name, one in others.items()},
    )


def _save(
    directory: Path, targets: Targets, trained: list[object], extra: Any, keep: int, drain: bool
) -> Path:
    models, optimizers = targets
    trust_options(optimizers.values())
    gossip = {name: one.state_dict(drain=drain) for name, one in _gossips(optimizers).items()}

    def content() -> Content:
        state = {
            # Earlier versions can read plain dictionaries only.
            "model": {name: as_shards(dict(state_of(one))) for name, one in models.items()},
            "optimizer": {name: as_shards(state_of(one)) for name, one in optimizers.items()},
            "gossip": gossip,
            "random": _generators(),
            "extra": extra,
        }
        changes: list[str] = []
        found = FORMAT.content(state, changed=changes.append)
        if changes:
            text = changes[0] + " Other containers lose their types too." * (len(changes) > 1)
            messages.warn(f"changed containers: {text}", f"save_checkpoint: {text}", once=True)
        return found

    path = with_all_ranks(lambda party: job.save(party, directory, content, keep, trained))
    if session.current().world.rank == 0:
        messages.detail(f"saved {path}")
    return path


def restore(
    directory: str | Path,
    *,
    model: Model | Mapping[str, Model] | None = None,
    optimizer: Optimizer | Mapping[str, Optimizer] | None = None,
    merge: bool = False,
    whole: bool | None = None,
) -> Restored | None:
    """Load the newest checkpoint that is complete on every node; all ranks must call this.

    Create model and optimizer as before, including ``DistributedOptimizer``. If the nodes are the
    same, the job continues exactly where it was. Otherwise every node starts from the mean of the
    old nodes' weights and of their optimizers' states, and the method starts again. Buffers
    are those of rank 0, except that running statistics are averaged. Parameters that a plain
    optimizer trains on each rank, beside a distributed one, are not averaged: each rank gets its
    own, or keeps its present values if the number of ranks has changed.

    Distributed optimizers that neither this call nor ``save_checkpoint`` has named are restored
    too, with what they train, if they have made no step yet. So create all of them first. A call
    that names only models loads only those, as for fine-tuning or for a teacher.

    On a machine that returns to a running job, this call waits for the next ``save_checkpoint`` of
    the others, loads what they save there, and joins them. If their loop uses ``gossip.steps`` or
    an elastic state, it returns None instead, and the machine joins in that loop.

    Args:
        directory: the folder that was given to ``save_checkpoint``.
        model: a model, or a dictionary of models by name, as for ``save_checkpoint``.
        optimizer: an optimizer, or a dictionary of optimizers by name, as for ``save_checkpoint``.
        merge: whether to start from the mean even if the nodes are the same, to continue with
            another method or other options.
        whole: False to load only the ``model`` and ``optimizer`` that you name; True to load the
            other optimizers even if you name only models.

    Returns:
        What was found, or None if no save into the directory has ever ended.

    Raises:
        CheckpointError: on every rank, if there are checkpoints but none is complete, or if the
            newest complete one does not fit.

    Example:
        >>> import tempfile
        >>> model = torch.nn.Linear(3, 2)
        >>> with tempfile.TemporaryDirectory() as folder:  # it is empty
        ...     found = hvd.restore(folder, model=model)
        >>> found.extra["epoch"] + 1 if found else 0
        0
    """
    named = by_name(model), by_name(optimizer)
    if whole is None:  # A machine that returns gets all that the others save.
        whole = bool(named[1]) or not named[0] or session.current().roster.is_joining
    return restore_into(directory, lambda _: named, merge, whole)


def restore_into(
    directory: str | Path,
    named: Callable[[Collection[str] | None], Targets],
    merge: bool,
    whole: bool,
) -> Restored | None:
    """Do what ``restore`` does, for a caller that fits its names to the checkpoint.

    Args:
        directory: as for ``restore``.
        named: returns what is to be loaded, given the names of the checkpoint's distributed
            optimizers; given None, all that may be loaded.
        merge: as for ``restore``.
        whole: whether to load optimizers that are not named.
    """
    given = named(None)
    _prepare_for_loss(located(directory), given, _Use.LOADED)
    every = other_optimizers(given[0].values(), given[1].values(), RESTORE) if whole else {}
    # One that has stepped may be another training, which must not go back with this one.
    others = {n: one for n, one in every.items() if one.is_fresh or (given[1] and one.trains_named)}

    def targets(saved: Collection[str]) -> Targets:
        return _with_others(named(saved), {n: one for n, one in others.items() if n in saved})

    models, optimizers = _with_others(given, others)
    trust_options(optimizers.values())
    gossips = _gossips(optimizers)
    if joins := _joins():
        joins.directory = located(directory)
        if session.current().roster.is_joining:
            return _from_running_job(joins, joins.directory, _parts(models, optimizers), gossips)
    for gossip in gossips.values():
        gossip.drain()
    loaded = load_newest(
        located(directory),
        [*_trained(*given), *given[1].values()],
        own=None if merge else _own,
        mean=lambda found: _mean(found, targets),
        load=lambda state, _: _load(state, targets),
    )
    if loaded is None:
        _prepare_for_loss(located(directory), given, _Use.FOUND_EMPTY)
        return None
    party, found, state, merged = loaded
    rounds = {}
    for name, gossip in _gossips(targets(state["gossip"])[1]).items():
        gossip._model.at_next_reduction.pop(START_CHECK, None)
        if merged:
            gossip.begin_at(state["gossip"].get(name, 0))
        else:
            gossip.load_state_dict(state["gossip"].get(name, {}))
        rounds[name] = gossip.round
        gossip._training.is_fresh &= name in others
    if not merged:
        party.together(RESTORE, lambda: _set_generators(state["random"]))
    _log_restored(party, found, merged)
    if whole and given[1]:
        _warn_of_absent({name for name in state["gossip"] if name.startswith(PREFIX)} - {*every})
    return Restored(found.path, state["extra"], merged, rounds)


def _warn_of_absent(names: Collection[str]) -> None:
    if names:
        messages.warn(
            "other optimizers",
            f"the checkpoint also holds {len(names)} distributed optimizers that are not restored, "
            "since this job has no such ones beside those that restore names. Create all "
            "optimizers before you restore, or pass whole=False.",
            where="rank_0",
        )


def _trained(models: Mapping[str, Model], optimizers: Mapping[str, Optimizer]) -> list[object]:
    """What tells this training from others: its layers, which stay when a model is wrapped.

    If the models are only copies of what the optimizers train, the optimizers tell it.
    """
    layers = [one for model in models.values() for one in model.modules() if one._parameters]
    held = {p for layer in layers for p in layer._parameters.values()}
    groups = (group for one in optimizers.values() for group in getattr(one, "param_groups", ()))
    if optimizers and not any(p in held for group in groups for p in group["params"]):
        return [*optimizers.values()]
    return [*(layers or models.values())] or [session.current().world]


def _joins() -> CheckpointJoins | None:
    joins = checkpoint_joins(session.current(), FORMAT, lambda: [one.model for one in running()])
    if joins is not None:
        collect_dropped_models()
    return joins


def _parts(models: Mapping[str, Model], optimizers: Mapping[str, Optimizer]) -> TorchLoopState:
    named = {f"model {name}": model for name, model in models.items()}
    return TorchLoopState(named | {f"optimizer {name}": one for name, one in optimizers.items()})


def _from_running_job(
    joins: CheckpointJoins,
    directory: Path,
    parts: TorchLoopState,
    gossips: Mapping[str, TorchGossip],
) -> Restored:
    """On a machine that returns: join the others at their next checkpoint, with its state."""
    rest: list[Any] = []

    def load(values: list[Any]) -> None:
        parts.load(values[0])
        rest[:] = values[1:]

    joins.join(lambda: [parts.collect()], load)
    for gossip in gossips.values():
        gossip._model.at_next_reduction.pop(START_CHECK, None)
    extra, name = rest
    return Restored(directory / name, extra, True, {n: one.round for n, one in gossips.items()})


def _log_restored(party: Party, found: Found, merged: bool) -> None:
    if party.world.rank:
        return
    if not merged:
        messages.detail(f"restored {found.path}")
        return
    messages.warn(
        "restored the mean",
        f"{found.path} {found.whole.why_merged(party.cluster)}: every node starts from the mean "
        "of the saved weights and optimizer states, each method starts again at the saved round, "
        "random generators are not restored, and `extra` is that of rank 0.",
    )


def _own(party: Party, found: Found) -> Any:
    return job.state_of(found, party.node, party.place, from_saved, KINDS)


def _mean(found: Found, targets: Callable[[Collection[str]], Targets]) -> dict[str, Any]:
    """One state for all nodes: the mean of weights and optimizers, and otherwise rank 0's."""
    files = Merge(found, KINDS)
    try:
        gossip = files.plain(["gossip"])
        masses = common_masses(rank.values() for rank in gossip)
        models, optimizers = targets(gossip[0])
        models = {n: _as_saved(m, partial(files.has_key, ["model", n])) for n, m in models.items()}
        local = {name: _local(files, name, model) for name, model in models.items()}
        tensors = {p for its in local.values() for p in its.values()}
        state = {
            "model": {n: _merged_model(files, n, m, masses, local[n]) for n, m in models.items()},
            "optimizer": {
                n: _merged_optimizer(files, n, o, tensors) for n, o in optimizers.items()
            },
            "gossip": {n: s.get("round") for n, s in gossip[0].items() if isinstance(s, dict)},
            "extra": files.first(["extra"], from_saved),
        }
    finally:
        files.close()
    if session.current().world.rank == 0:
        files.warn(gossip[0].values())
        keys = [key for its in local.values() for key in its]
        warn_of_not_restored(keys, files.ranks, session.current().world.size)
    return state


def _local(files: Merge, name: str, model: Model) -> dict[str, torch.Tensor]:
    """By their keys, the rank-local parameters of a model whose saved values differ."""
    replicas = (p for one in trainings(running()) for p in one.parameters.names)
    state = state_of(model, keep_vars=True)
    named = {key: p for key, p in state.items() if isinstance(p, torch.nn.Parameter)}
    local = local_among(named, replicas)
    return {key: p for key, p in local.items() if files.differs(["model", name, key])}


def _own_part(files: Merge, where: list[str], present: Callable[[], Any]) -> Any:
    """What this rank has saved; what it has now, if another number of ranks has saved."""
    world = session.current().world
    return files.of_rank(world.rank, where, from_saved) if files.ranks == world.size else present()


def _merged_model(
    files: Merge, name: str, model: Model, masses: list[float], local: Mapping[str, torch.Tensor]
) -> Any:
    shard, ranks = _of_shard(files, ["model", name])
    buffers = saved_buffers(model)
    odd = shard.unlike(["model", name])
    layers = {key.rpartition(".")[0] for key in odd & buffers.keys()}
    unlike = {key: t for key, t in buffers.items() if key.rpartition(".")[0] in layers}
    copied = {key for key in buffers if not is_statistic(key)}
    but = {*local, *unlike}
    state = shard.model(["model", name], masses[ranks], from_saved, _layer_of, but, copied)
    state.update(as_shards(unlike))
    warn_of_unlike("restore", unlike)
    for key, parameter in local.items():
        state[key] = _own_part(files, ["model", name, key], parameter.detach)
    return state


def _merged_optimizer(
    files: Merge, name: str, optimizer: Optimizer, local: set[torch.Tensor]
) -> Any:
    if local and any(p in local for group in optimizer.param_groups for p in group["params"]):
        return _own_part(files, ["optimizer", name], optimizer.state_dict)
    return _of_shard(files, ["optimizer", name])[0].optimizer(["optimizer", name], from_saved)


def _of_shard(files: Merge, where: list[str]) -> tuple[Merge, slice]:
    """The ranks whose state is averaged: all, or those that have saved this rank's shards."""
    if not files.has_key(where, SHARDING):
        return files, slice(None)
    current = session.current()
    machine = current.cluster.machine_of(current.world.rank)
    index, size = machine.index(current.world.rank), len(machine)
    return files.of_shard(index, size), slice(index, None, size)


def _layer_of(key: str) -> str:
    """The module to which an entry of a ``state_dict`` belongs, with its parametrizations."""
    return key.rpartition(".")[0].partition("parametrizations.")[0].removesuffix(".")


def _load(state: Any, targets_of: Callable[[Collection[str]], Targets]) -> None:
    """Load the saved state into models and optimizers."""
    has_extra = isinstance(state, dict) and "extra" in state
    if not has_extra or not all(isinstance(state.get(part), dict) for part in PARTS):
        raise CheckpointError("save_checkpoint has not written this file.")
    models, optimizers = targets_of(state["gossip"])
    for what, targets in (("model", models), ("optimizer", optimizers)):
        if not set(targets) <= set(state[what]):
            raise CheckpointError(
                f"it contains {what}s {sorted(state[what])}, but {sorted(targets)} were asked for."
            )
        for name, target in targets.items():
            # The caller may be in inference mode; the optimizer will use its state outside of it.
            mode = torch.inference_mode(torch.is_inference_mode_enabled() and what == "model")
            try:
                saved = state[what][name]
                if what == "model":
                    target = _as_saved(target, saved.__contains__)
                with mode:
                    load_shards(target, saved)
            except (RuntimeError, ValueError, KeyError, TypeError, AttributeError) as error:
                raise CheckpointError(f"the saved {what} does not fit: {error}") from None


def _as_saved(model: Any, is_saved: Callable[[str], bool]) -> Any:
    """The model with the names of a checkpoint, which may have those of ``DataParallel``."""
    plain = model.module if isinstance(model, torch.nn.DataParallel) else model
    first = next(iter(state_of(plain)), "")
    if is_saved(first):
        return plain
    return torch.nn.ModuleDict({"module": plain}) if is_saved(f"module.{first}") else model


def by_name(given: Any) -> dict[str, Any]:
    """Models or optimizers by name; a single one has the name ``""``."""
    if given is None:
        return {}
    return dict(given) if isinstance(given, Mapping) else {"": given}


def _gossips(optimizers: Mapping[str, Any]) -> dict[str, TorchGossip]:
    return {n: o.gossip for n, o in optimizers.items() if hasattr(o, "gossip")}


# Random generators -------------------------------------------------------------------------------


def _generators() -> dict[str, Any]:
    """The states of this process's global generators."""
    state: dict[str, Any] = {"torch": torch.get_rng_state(), "python": random.getstate()}
    numpy = np.random.get_state(legacy=True)
    if isinstance(numpy, tuple):
        state["numpy"] = [part.tolist() if isinstance(part, np.ndarray) else part for part in numpy]
    if torch.cuda.is_available():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def _set_generators(state: Any) -> None:
    setters: dict[str, Callable[[Any], Any]] = {
        "torch": torch.set_rng_state,
        "python": random.setstate,
        "numpy": lambda kept: np.random.set_state(
            (kept[0], np.array(kept[1], np.uint32), *kept[2:])
        ),
    }
    if torch.cuda.is_available():
        setters["cuda"] = torch.cuda.set_rng_state
    for name in state if isinstance(state, dict) else ():
        try:
            if name in setters:
                setters[name](state[name])
        except (RuntimeError, ValueError, TypeError, IndexError, KeyError) as error:
            raise CheckpointError(
                f"the saved state of the random generator of {name!r} does not fit: {error}"
            ) from None
