"""``node_mesh``: the device mesh of this rank's node, on which PyTorch shards a model."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch

from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.environment import variables
from gossip_hvd.torch.core.groups import subgroups
from gossip_hvd.torch.core.groups.default_group import init_process_group
from gossip_hvd.torch.core.operations import compat, dtensors

BACKENDS = {"cpu": "gloo", "cuda": "cpu:gloo,cuda:nccl"}
"""By the mesh's devices. With CPU offload a GPU's shards are on the host, where ``clip_grad_norm_``
and ``full_tensor`` reduce and gather them; NCCL cannot."""

dist: Any = torch.distributed  # Its names and signatures differ between versions.

_meshes: dict[tuple[str, Any], Any] = {}
"""Of the running job, by the type of their devices and the default group."""


def node_mesh(device_type: str | None = None) -> Any:
    """Return the ``DeviceMesh`` of this rank's node; all ranks must call this.

    Give it to ``fully_shard`` or ``parallelize_module``, and the optimizer to
    ``DistributedOptimizer`` as usual. If ``torch.distributed`` has not been initialized, it gets a
    default group of all ranks. The node's group uses gloo, and NCCL for GPUs. Neither needs an
    address or a port.

    If nodes are sites, it is the mesh of this rank's machine. The machines of a site then hold the
    same shards, and the optimizer averages their gradients.

    Args:
        device_type: ``"cuda"`` or ``"cpu"``; by default ``"cuda"`` if there is a GPU. Choose this
            rank's GPU first, with ``torch.cuda.set_device(hvd.local_rank())``.

    Returns:
        A mesh with one dimension, named ``"node"``; the same one at every call.

    Raises:
        ConfigError: if PyTorch has no FSDP2, or nodes have different numbers of ranks.

    Example:
        >>> def shard(model):  # on all ranks, before the optimizer is made
        ...     from torch.distributed.fsdp import fully_shard
        ...     for block in (*model.blocks, model):
        ...         fully_shard(block, mesh=hvd.node_mesh())
    """
    current, call = session.current(), name_of("hvd.node_mesh")
    if not compat.HAS_FSDP2:
        raise ConfigError(
            f"{call}: PyTorch {torch.__version__} has no FSDP2 (torch.distributed.fsdp."
            "fully_shard). Install PyTorch 2.6 or newer, or train without sharding."
        )
    device_type = device_type or ("cuda" if torch.cuda.is_available() else "cpu")
    if device_type not in ("cpu", "cuda") or not getattr(torch, device_type).is_available():
        raise ConfigError(f"{call}({device_type!r}): expected 'cpu', or 'cuda' if there is a GPU.")
    if (device_type, dist.group.WORLD) not in _meshes:
        dtensors.require_node_meshes(call, ())
        if not subgroups.group_is_node():
            init_process_group()
        _name_groups_by_ranks()
        nodes = current.cluster.flat.nodes
        on_one_host = all(len({current.world.hosts[r] for r in node}) == 1 for node in nodes)
        # Otherwise gloo listens on the address of the host's name, which need not have one.
        with variables({"GLOO_SOCKET_IFNAME": "lo"} if on_one_host else {}):
            group, _ = dist.new_subgroups_by_enumeration(
                subgroups.in_default_group(nodes),
                backend=BACKENDS[device_type],
                **subgroups.inherited_timeout(),
            )
        mesh = dist.DeviceMesh.from_group(group, device_type, mesh_dim_names=("node",))
        _meshes[device_type, dist.group.WORLD] = mesh
        current.closers["node_mesh"] = _meshes.clear
    return _meshes[device_type, dist.group.WORLD]


@cache
def _name_groups_by_ranks() -> None:
    """Let nodes make different groups at the same time, as ``reshard_after_forward=2`` does.

    PyTorch only numbers groups, so those of two nodes would meet under one key of the store.
    """
    c10d, numbered = dist.distributed_c10d, dist.distributed_c10d._process_group_name

    def name(ranks: list[int], use_hashed_name: bool) -> str:
        return f"{numbered(ranks, use_hashed_name)}{f'-{min(ranks)}' if ranks else ''}"

    c10d._process_group_name = name
