"""Makes models, optimizer states and other objects equal on all ranks, or gathers them."""

from __future__ import annotations

from functools import partial
from typing import Any, TypeVar

import cloudpickle  # type: ignore[import-untyped]  # Horovod needs it too
import numpy as np
import torch

from gossip_hvd.adapter.broadcasts import Broadcasts
from gossip_hvd.adapter.replaced_weights import ADVICE, note_replaced
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer
from gossip_hvd.torch.core.model.broadcasting import Tensors, broadcast_differing, named_tensors
from gossip_hvd.torch.core.model.loaded_weights import (
    find_loaded,
    refuse_to_discard_steps,
    writes_of,
)
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.digests import digest_of
from gossip_hvd.torch.core.operations.handles import begin, synchronize
from gossip_hvd.torch.core.operations.optimizer_state import (
    broadcast_bytes,
    broadcast_state,
    broadcast_tensors,
)
from gossip_hvd.torch.core.operations.process_sets import ProcessSet, global_process_set

T = TypeVar("T")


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
    is_root = False

    def broadcast() -> list[bytes]:
        nonlocal is_root
        with current.collectives.steady():
            is_root = current.world.rank == root_rank
            data = cloudpickle.dumps(obj) if is_root else b""
            return [broadcast_bytes(data, root_rank, name or "broadcast_object", process_set)]

    (received,) = current.collectives.exchange_objects("broadcast_object", broadcast)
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
    gathered = session.current().collectives.exchange_objects(
        "allgather_object",
        lambda: _all_ranks().allgather(cloudpickle.dumps(obj), name or "allgather_object"),
    )
    return [cloudpickle.loads(data) for data in gathered]


def broadcast_parameters(params: Tensors, root_rank: int) -> None:
    """Overwrite a model's tensors with those of one rank, so that all ranks start equal.

    Ranks compare hashes first, and a tensor that is equal on all of them is not sent.
    During training, what other nodes have learned since their last exchange is lost. The method's
    state goes on, unless the root's weights have been loaded or edited
    (see docs/reference/methods.md). Of a sharded tensor (DTensor), every node gets the shards of
    the root's node.

    Args:
        params: a ``state_dict()``, or an iterable of tensors or of (name, tensor). Names, shapes
            and dtypes must be the same on all ranks.
        root_rank: the world rank whose values are sent.

    Raises:
        ConfigError: on every rank, if names, shapes or dtypes differ between ranks; or if machines
            meet by address, and another one has loaded weights before training, but not the root.
        ValueError: if ``params`` is no such collection.

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    """
    dtensors.reshard(dtensors.fsdp_modules())  # An iterator would yield gathered weights.
    broadcasts, named = session.current().service(Broadcasts), named_tensors(params)
    # Later counts would include what the first broadcast has written.
    writes = [] if broadcasts.has_sent_weights else writes_of(tensor for _, tensor in named)
    loaded, broadcasts.has_sent_weights = find_loaded(_all_ranks(), writes, root_rank), True
    if differing := broadcast_weights(named, root_rank):
        if loaded:
            raise ConfigError(f"broadcast_parameters: {loaded} {ADVICE}")
        note_replaced(root_rank, partial(digest_of, differing[0]))


def broadcast_weights(params: Tensors, root_rank: int) -> list[torch.Tensor]:
    """Broadcast from a root that is known to be furthest; returns the tensors that differed."""

    def send(tensors: list[torch.Tensor], root: int) -> None:
        broadcast_tensors(tensors, root, "broadcast_parameters", global_process_set)

    return broadcast_differing(params, root_rank, _all_ranks(), send)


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
            its place in the state. See docs/reference/checkpoints.md, "Values". Also if machines
            meet by address, and another one has resumed its optimizer before training, but not
            the root.

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> optimizer = torch.optim.Adam(model.parameters())
        >>> hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    """
    refuse_to_discard_steps(_all_ranks(), optimizer, root_rank)
    broadcast_state(optimizer, root_rank, global_process_set, "broadcast_optimizer_state")


def _all_ranks() -> Gatherer:
    return session.current().collectives.gatherer(_NamedGatherer())


class _NamedGatherer:
    """Gathers bytes by operations matched by name; has what ``require_agreement`` needs."""

    def __init__(self) -> None:
        self.rank = session.current().world.rank

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """The data of all ranks, in the order of ranks."""
        content = torch.from_numpy(np.frombuffer(bytearray(data), np.uint8))
        length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
        how: dict[str, Any] = {"grouped": True, "prefer_own": True}
        both = synchronize(begin("allgather", [length, content], what, global_process_set, **how))
        stops, joined = np.cumsum(both[0].numpy()).tolist(), both[1].numpy()
        return [joined[a:b].tobytes() for a, b in zip([0, *stops], stops, strict=False)]
