"""Makes models, optimizer states and other objects equal on all ranks, or gathers them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

import cloudpickle  # type: ignore[import-untyped]  # Horovod needs it too
import numpy as np
import torch

from gossip_hvd.adapter.registry import Adapter, broadcasting
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer, require_agreement
from gossip_hvd.torch.operations import dtensors
from gossip_hvd.torch.operations.handles import begin, synchronize
from gossip_hvd.torch.operations.optimizer_state import (
    broadcast_bytes,
    broadcast_state,
    broadcast_tensors,
)
from gossip_hvd.torch.operations.process_sets import ProcessSet, global_process_set
from gossip_hvd.torch.training.events import Training

T = TypeVar("T")
Tensors = Mapping[str, Any] | Iterable[Any]


def broadcast_object(
    obj: T,
    root_rank: int = 0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> T:
    """Return one rank's object on every rank.

    The object is pickled: use it only among ranks that you trust.

    Args:
        obj: anything that cloudpickle can pickle; only that of the root is used.
        root_rank: the rank that sends, counted in the world, also within a process set.
        name: matches the calls of the ranks.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        On the root ``obj`` itself, on other ranks a copy.

    Example:
        >>> settings = {"lr": 0.1} if hvd.rank() == 0 else None
        >>> hvd.broadcast_object(settings)
        {'lr': 0.1}
    """
    current = session.current()
    with current.steady():
        is_root = current.world.rank == root_rank
        data = cloudpickle.dumps(obj) if is_root else b""
        received = broadcast_bytes(data, root_rank, name or "broadcast_object", process_set)
    return obj if is_root else cloudpickle.loads(received)


def allgather_object(obj: T, name: str | None = None) -> list[T]:
    """Return the objects of all ranks on every rank.

    The objects are pickled: use it only among ranks that you trust.

    Args:
        obj: anything that cloudpickle can pickle.
        name: matches the calls of the ranks.

    Returns:
        A list with one object for each rank, in the order of ranks; all are copies.

    Example:
        >>> hvd.allgather_object({"rank": hvd.rank()})
        [{'rank': 0}]
    """
    gathered = _all_ranks().allgather(cloudpickle.dumps(obj), name or "allgather_object")
    return [cloudpickle.loads(data) for data in gathered]


def broadcast_parameters(params: Tensors, root_rank: int) -> None:
    """Overwrite a model's tensors with those of one rank, so that all ranks start equal.

    During training, what other nodes have learned since their last exchange is lost. The method's
    state goes on, unless the root's weights have been loaded or edited (see docs/methods.md).
    Of a sharded tensor (DTensor), every node gets the shards of the root's node.

    Args:
        params: a ``state_dict()``, or an iterable of tensors or of (name, tensor). Names, shapes
            and dtypes must be the same on all ranks.
        root_rank: the world rank whose values are sent.

    Raises:
        ConfigError: on every rank, if names, shapes or dtypes differ between ranks.
        ValueError: if ``params`` is no such collection.

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    """
    dtensors.reshard(dtensors.fsdp_modules())
    tensors = _named_tensors(params)
    dtensors.refuse_fsdp1(tensor for _, tensor in tensors)
    shards = {name: tensor for name, tensor in tensors if dtensors.is_dtensor(tensor)}
    facts = {
        f"tensor {n!r}": f"{tuple(t.shape)} {t.dtype}{' sharded (DTensor)' * (n in shards)}"
        for n, t in tensors
    }
    facts["the number of tensors"] = str(len(tensors))
    places = {dtensors.address(tensor) for _, tensor in tensors}

    def sent(adapter: Adapter) -> list[bool]:
        trained = adapter.parameters.exchanged if isinstance(adapter, Training) else ()
        return [dtensors.address(p) in places for p in trained if p.numel()]

    with broadcasting(_all_ranks(), "broadcast_parameters.models", root_rank, sent):
        require_agreement(_all_ranks(), "broadcast_parameters", facts)
        values = [tensor for _, tensor in tensors if not dtensors.is_dtensor(tensor)]
        broadcast_tensors(values, root_rank, "broadcast_parameters", global_process_set)
        if shards:
            dtensors.require_node_meshes("broadcast_parameters", tensors)
            dtensors.broadcast_shards(shards.values(), root_rank, "broadcast_parameters")
    session.current().notices.levels()


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer, root_rank: int, model: torch.nn.Module | None = None
) -> None:
    """Load the optimizer state of one rank on every rank.

    Nothing is pickled, and no step is taken to create missing state.

    Args:
        optimizer: any optimizer, wrapped or not, also L-BFGS.
        root_rank: the world rank whose state is sent.
        model: Horovod's argument; not needed.

    Raises:
        ConfigError: on every rank, for a value whose type could not be restored; the message names
            its place in the state. See docs/checkpoints.md, "Values".

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> optimizer = torch.optim.Adam(model.parameters())
        >>> hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    """
    broadcast_state(optimizer, root_rank, global_process_set, "broadcast_optimizer_state")


def _all_ranks() -> Gatherer:
    return session.current().gatherer(_NamedGatherer())


class _NamedGatherer:
    """Gathers bytes by operations matched by name; has what ``require_agreement`` needs."""

    def __init__(self) -> None:
        self.rank = session.current().world.rank

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """The data of all ranks, in the order of ranks."""
        content = torch.from_numpy(np.frombuffer(bytearray(data), np.uint8))
        length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
        lengths = begin("allgather", [length], f"{what}.sz", global_process_set)
        contents = begin("allgather", [content], f"{what}.t", global_process_set)
        stops = np.cumsum(synchronize(lengths).numpy()).tolist()
        joined = synchronize(contents).numpy()
        return [joined[a:b].tobytes() for a, b in zip([0, *stops], stops, strict=False)]


def _named_tensors(params: Tensors) -> list[tuple[str, torch.Tensor]]:
    """Names and tensors in an order that is the same on all ranks, without empty tensors."""
    if isinstance(params, Mapping):
        entries: list[Any] = sorted(params.items())
    elif isinstance(params, Iterable) and not isinstance(params, torch.Tensor):
        entries = [
            entry if isinstance(entry, tuple) else (str(i), entry) for i, entry in enumerate(params)
        ]
    else:
        raise ValueError(
            f"broadcast_parameters: invalid params of type: {type(params)}; expected a "
            "state_dict() or an iterable of tensors."
        )
    return [(str(name), t) for name, t in entries if isinstance(t, torch.Tensor) and t.numel()]
