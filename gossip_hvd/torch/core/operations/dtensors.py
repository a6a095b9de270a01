"""Tensors that are sharded inside a node (DTensor): their local shards, and operations on them.

A rank's *counterparts* are the ranks with its position in the other nodes; they hold the same
shards. If nodes are sites, each machine takes the place of a node here. Nothing here computes with
a DTensor itself, which could start a collective of PyTorch.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any, TypeGuard

import torch

from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import digest, gather_values, require_agreement

MODULE = "torch.distributed.tensor"
PLAIN = (torch.Tensor, torch.nn.Parameter)

OPTIMIZER_LAST = (
    "Make the optimizer after the model has been sharded, and after model.reshard() if a forward "
    "has run."
)


def _how_to_shard() -> str:
    """The advice for a model that is sharded in a way that gossip cannot use."""
    return (
        f"Shard with fully_shard(model, mesh={name_of('hvd.node_mesh')}()), on nodes of equally "
        "many ranks."
    )


def _how_to_reshard() -> str:
    """The advice for a saved state whose model was sharded in another way."""
    return (
        f"Shard the model as before; to change that, call {name_of('hvd.average_parameters')} and "
        "save it with torch.distributed.checkpoint."
    )


SHARDING = "DTensor sharding"
"""The key by which a saved shard is recognised."""


def is_dtensor(value: object) -> TypeGuard[Any]:
    """Whether it is a DTensor; imports nothing, so it works with every PyTorch."""
    if type(value) in PLAIN:  # ``isinstance`` takes ten times as long for a class of tensors.
        return False
    kind = getattr(sys.modules.get(MODULE), "DTensor", None)
    return kind is not None and isinstance(value, kind)


def local(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's shard of a DTensor, in the same memory; any other tensor itself."""
    if not is_dtensor(tensor):
        return tensor
    shard = tensor._local_tensor  # It may be the result of a collective that is under way.
    found: torch.Tensor = (shard.wait() if hasattr(shard, "wait") else shard).detach()
    return found


def address(tensor: torch.Tensor) -> object:
    """Equal for tensors that begin in the same memory, also for a shard that is empty."""
    if not is_dtensor(tensor):
        return tensor.data_ptr()
    return local(tensor).untyped_storage()._cdata, local(tensor).storage_offset()


def shard_index(tensor: torch.Tensor) -> list[int]:
    """Which shard this rank holds; ranks of a node with the same index hold the same values."""
    if not is_dtensor(tensor):
        return []
    pairs = zip(tensor.device_mesh.get_coordinate(), tensor.placements, strict=True)
    return [index for index, placement in pairs if not placement.is_replicate()]


def reshard(modules: Iterable[torch.nn.Module | None]) -> None:
    """Free FSDP's gathered copies, which stand for the shards after a forward without backward."""
    for module in filter(is_fsdp, modules):
        module.reshard()


def is_fsdp(module: object) -> TypeGuard[Any]:
    """Whether ``fully_shard`` has been applied to it."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", None)
    return kind is not None and issubclass(type(module), kind)


def fsdp_modules() -> list[torch.nn.Module]:
    """All of this process, from PyTorch's own list; nothing leads from a parameter to them."""
    possible = "torch.distributed.fsdp" in sys.modules and torch.distributed.is_initialized()
    listed = sys.modules.get("torch.distributed._composable_state") if possible else None
    return [*filter(is_fsdp, [*listed._module_state_mapping])] if listed else []


def refuse_fsdp1(parameters: Iterable[torch.Tensor]) -> None:
    """Raise ConfigError for flat parameters, whose shards look like a whole model."""
    if any(hasattr(p, "_is_flat_param") or hasattr(p, "_fsdp_flattened") for p in parameters):
        raise ConfigError(
            "FullyShardedDataParallel (FSDP 1) is not supported: its flat parameters do not say "
            f"how they are sharded. Use FSDP2, of PyTorch 2.6 or newer. {_how_to_shard()}"
        )


def require_node_meshes(what: str, named: Iterable[tuple[str, torch.Tensor]]) -> None:
    """Check that every node shards these tensors among its own ranks, and alike; all must call.

    Raises:
        ConfigError: on every rank.
    """
    current = session.current()
    sharded: dict[str, Any] = {name: tensor for name, tensor in named if is_dtensor(tensor)}
    # The program's own torch.distributed may number the ranks in another way.
    mine = torch.distributed.get_rank() if sharded else None
    node = set(gather_values(current.machine, mine, what))
    kind, sizes = "machine" if current.cluster.machines else "node", current.cluster.flat.node_sizes
    meshes = {name: set(t.device_mesh.mesh.flatten().tolist()) for name, t in sharded.items()}
    spans = "spans machines" if current.cluster.machines else "spans nodes"
    wrong = [f"the device mesh of {n!r} {spans}" for n, m in meshes.items() if m - node]
    if meshes and node not in meshes.values():
        wrong.append(
            f"no device mesh has all ranks of the {kind}, so none averages their gradients"
        )
    if len(set(sizes)) > 1:
        wrong.append(f"{kind}s of {list(sizes)} ranks have different meshes")
    for rank, theirs in enumerate(gather_values(current.world, wrong[:1], what)):
        if theirs:
            raise ConfigError(f"{what}: DTensor on rank {rank}: {theirs[0]}. {_how_to_shard()}")
    indices = gather_values(current.machine, [*map(shard_index, sharded.values())], what)
    facts = {f"the device mesh of {name!r}": _sharding(t) for name, t in sharded.items()}
    facts["the order of ranks in the device meshes"] = digest([repr(indices).encode()])
    require_agreement(current.world, what, facts, _how_to_shard())


def _sharding(tensor: Any) -> Any:
    return {"mesh": [*tensor.device_mesh.shape], "placements": [*map(repr, tensor.placements)]}


def root_node(root_rank: int, what: str) -> int:
    """The node of a broadcast's root; raises ConfigError unless all ranks name the same rank."""
    current = session.current()
    require_agreement(current.world, what, {"root_rank": root_rank})
    if root_rank not in range(current.world.size):
        raise ConfigError(f"{what}: root_rank={root_rank}: expected 0 to {current.world.size - 1}.")
    return current.cluster.flat.node_of(root_rank)


# Saved state -------------------------------------------------------------------------------------


own_state: ContextVar[bool] = ContextVar("own_state", default=False)
"""Whether this library has called the ``state_dict`` that runs."""


def state_of(owner: torch.nn.Module | torch.optim.Optimizer, **options: Any) -> dict[str, Any]:
    """Its ``state_dict``, for a use in which the shards of nodes are kept apart."""
    token = own_state.set(True)
    try:
        return owner.state_dict(**options)
    finally:
        own_state.reset(token)


def as_shards(state: Any) -> Any:
    """A ``state_dict`` with each DTensor replaced by its local shard and a description."""
    if is_dtensor(state):
        about = {**_sharding(state), "shape": state.shape, "stride": state.stride()}
        return {"shard": local(state), SHARDING: json.dumps(about)}
    if type(state) in (dict, list):
        found = {key: as_shards(state[key]) for key in _keys(state)}
        return found if isinstance(state, dict) else list(found.values())
    return state


def as_dtensors(saved: Any, like: object) -> Any:
    """The reverse of ``as_shards``, for one tensor of a model or the state of one parameter.

    Raises:
        ValueError: if ``like`` is sharded in another way.
    """
    if type(saved) not in (dict, list):
        return saved
    if isinstance(saved, list) or SHARDING not in saved:
        found = {key: as_dtensors(saved[key], like) for key in _keys(saved)}
        return found if isinstance(saved, dict) else list(found.values())
    about, api = json.loads(saved[SHARDING]), sys.modules.get(MODULE)
    if not (api and is_dtensor(like)) or about["mesh"] != [*like.device_mesh.shape]:
        raise ValueError(f"it was sharded on a mesh of {about['mesh']} ranks. {_how_to_reshard()}")
    known = [*like.placements, api.Replicate(), *map(api.Shard, range(like.dim()))]
    by_name = {repr(one): one for one in (*known, api.Partial(), api.Partial("avg"))}
    how = {"shape": torch.Size(about["shape"]), "stride": tuple(about["stride"])}
    placements = [by_name[name] for name in about["placements"]]
    return api.DTensor.from_local(saved["shard"], like.device_mesh, placements, **how)


def load_shards(target: torch.nn.Module | torch.optim.Optimizer, saved: Any) -> None:
    """``target.load_state_dict`` for a state that ``as_shards`` may have converted."""
    if isinstance(target, torch.optim.Optimizer):
        own = [p for group in target.param_groups for p in group["params"]]
        if has_shards(saved):
            numbers = [i for group in saved["param_groups"] for i in group["params"]]
            like: Mapping[Any, Any] = dict(zip(numbers, own, strict=True))
            saved = {
                **saved,
                "state": {i: as_dtensors(s, like[i]) for i, s in saved["state"].items()},
            }
    elif has_shards(saved):
        like = state_of(target)
        saved = {key: as_dtensors(value, like.get(key)) for key, value in saved.items()}
    elif isinstance(target, torch.nn.Module) and any(map(is_dtensor, target.parameters())):
        raise ValueError("it was not sharded. Restore it before the model is sharded.")
    target.load_state_dict(saved)


def has_shards(state: Any) -> bool:
    """Whether ``as_shards`` has found a DTensor in it."""
    if isinstance(state, dict) and SHARDING in state:
        return True
    return type(state) in (dict, list) and any(has_shards(state[key]) for key in _keys(state))


def _keys(state: Any) -> Iterable[Any]:
    return state if isinstance(state, dict) else range(len(state))
