"""Sends an optimizer's state from one rank to others: values as JSON, tensors as bytes."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from gossip_hvd.checkpoint.state_tree import flatten, unflatten
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.pipelining import Finish
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.handles import begin, synchronize
from gossip_hvd.torch.core.operations.pieces import pieces, transfer_pieces
from gossip_hvd.torch.core.operations.process_sets import has_own_operations
from gossip_hvd.torch.core.operations.shards import broadcast_shards
from gossip_hvd.torch.core.operations.tensors import SUPPORTED
from gossip_hvd.torch.core.operations.trusted import trust_options
from gossip_hvd.torch.core.operations.values import KINDS, TENSORS, on_the_host


def broadcast_state(
    optimizer: torch.optim.Optimizer, root_rank: int, process_set: Any, name: str
) -> None:
    """Load the optimizer state of one rank on all ranks of a process set, which must all call this.

    Args:
        optimizer: any optimizer, wrapped or not.
        root_rank: the world rank whose state is sent.
        process_set: the ranks that take part.
        name: matches the calls of the ranks.

    Raises:
        ConfigError: on every rank, for state that cannot be sent without pickle.
    """
    # The caller may be in inference mode; the optimizer will use this state outside of it.
    with torch.inference_mode(False), session.current().collectives.steady():
        _broadcast(optimizer, root_rank, process_set, name)


def _broadcast(
    optimizer: torch.optim.Optimizer, root_rank: int, process_set: Any, name: str
) -> None:
    current = session.current()
    is_root = current.world.rank == root_rank
    trust_options([optimizer])
    named = [*enumerate(p for group in optimizer.param_groups for p in group["params"])]
    if sharded := any(dtensors.is_dtensor(p) for _, p in named):  # Each rank of its node sends.
        dtensors.require_node_meshes(name, ((f"parameter {i}", p) for i, p in named))
        node = dtensors.root_node(root_rank, name)
        is_root = current.world.rank in current.cluster.flat.nodes[node]
    state = dtensors.as_shards(dtensors.state_of(optimizer)) if is_root else None
    text, tensors = _encoded(state) if is_root else (b"", [])
    if sharded:
        with session.current().collectives.counterparts() as ranks:
            header = json.loads(ranks.allgather(text, name)[node])
    else:
        header = json.loads(broadcast_bytes(text, root_rank, name, process_set))
    if "refused" in header:
        raise ConfigError(f"broadcast_optimizer_state: {header['refused']}")
    if not is_root:
        tensors = [
            torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            for shape, dtype in header["tensors"]
        ]
    # As bytes, so that every dtype can be sent.
    views = [tensor.reshape(-1).view(torch.uint8) for tensor in tensors if tensor.numel()]
    if sharded:
        broadcast_shards(views, root_rank, name)
    else:
        broadcast_tensors(views, root_rank, f"{name}.tensors", process_set)
    if not is_root:
        state = unflatten(header["tree"], len(tensors), lambda i: tensors[i], KINDS)
        dtensors.load_shards(optimizer, state)


def _encoded(state: Any) -> tuple[bytes, list[torch.Tensor]]:
    """The header that the root sends first, and the tensors that follow."""
    try:
        tree, named = flatten(state, TENSORS, "state", KINDS)
        tensors = [on_the_host(one.tensor, one.name) for one in named]
    except CheckpointError as error:
        return json.dumps({"refused": str(error)}).encode(), []
    kinds = [[list(t.shape), str(t.dtype).removeprefix("torch.")] for t in tensors]
    return json.dumps({"tree": tree, "tensors": kinds}).encode(), tensors


def broadcast_bytes(data: bytes, root_rank: int, name: str, process_set: Any) -> bytes:
    """Return the root's bytes on every rank; only the root needs to know their length."""
    how: dict[str, Any] = {"inplace": True, "root": root_rank, "awaited": True, "prefer_own": True}
    length = torch.tensor([len(data)], dtype=torch.int64, device="cpu")
    synchronize(begin("broadcast", [length], f"{name}.sz", process_set, **how))
    content = torch.zeros(int(length), dtype=torch.uint8, device="cpu")
    content[: len(data)] = torch.from_numpy(np.frombuffer(bytearray(data), np.uint8))
    for piece in pieces(content):
        synchronize(begin("broadcast", [piece], f"{name}.t", process_set, **how))
    return content.numpy().tobytes()


def broadcast_tensors(
    tensors: list[torch.Tensor], root_rank: int, name: str, process_set: Any
) -> None:
    """Overwrite many dense tensors with those of the root, in batches of pieces."""
    how: dict[str, Any] = {"inplace": True, "root": root_rank, "prefer_own": True}

    def send(batch: Sequence[torch.Tensor], number: int) -> Finish:
        # Horovod knows no FP8.
        batch = [one if one.dtype in SUPPORTED else one.view(torch.uint8) for one in batch]
        label = f"{name}.{number}"
        if has_own_operations(process_set):
            return begin("broadcast", batch, label, process_set, grouped=True, **how).synchronize
        handles = [  # Horovod has no grouped broadcast.
            begin("broadcast", [piece], f"{label}.{i}", process_set, **how)
            for i, piece in enumerate(batch)
        ]
        return lambda: [*map(synchronize, handles)]

    transfer_pieces(tensors, send, f"copying the tensors of rank {root_rank}")
