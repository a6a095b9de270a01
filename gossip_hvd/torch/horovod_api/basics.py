"""``init`` with Horovod for PyTorch, and Horovod's timeline."""

from __future__ import annotations

from typing import Any

import horovod.torch as horovod

from gossip_hvd.advice import advise_for_attach
from gossip_hvd.job import session
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.core.groups.default_group import export_ranks
from gossip_hvd.torch.core.operations.process_sets import global_process_set, register


def init(
    comm: Any = None,
    process_sets: Any = None,
    *,
    horovod_scope: str | None = None,
    node_size: int | None = None,
    sites: Sites | None = None,
    on_node_loss: str | None = None,
) -> None:
    """Start MPI and Horovod; call it once on every rank, before the other functions.

    A second call with the same arguments does nothing. A job of several ranks also gets torchrun's
    variables ``RANK``, ``WORLD_SIZE`` and ``LOCAL_WORLD_SIZE``.

    Args:
        comm: an mpi4py communicator or a list of world ranks; by default all ranks.
        process_sets: a list of ``ProcessSet`` objects, or ``"dynamic"``.
        horovod_scope: ``"world"``: one Horovod spans all ranks. ``"node"``: each node has its own,
            which never waits for another node. ``"auto"``: ``"world"``, unless nodes may be lost,
            meet by address or are far apart. By default ``GOSSIP_HVD_SCOPE``, else ``"auto"``.
        node_size: the number of consecutive ranks that form a virtual node. By default
            ``GOSSIP_HVD_NODE_SIZE``, else a node is a physical machine.
        sites: the machines behind each uplink, which form one node: ``[["a1", "a2"], ["b1"]]`` or
            ``"a1,a2;b1"``, by host names, IP addresses or ranks. ``"auto"`` finds them by their
            round trips, and ``"none"`` does not. By default ``GOSSIP_HVD_SITES``, else ``"auto"``.
        on_node_loss: what becomes of the job if a node is lost. ``"abort"``: it ends.
            ``"continue"``: the others train on; start the nodes with ``python -m gossip_hvd
            launch``. By default ``GOSSIP_HVD_ON_NODE_LOSS``, which that command sets, else
            ``"abort"``.

    Raises:
        ConfigError: for a setting that cannot work or differs between ranks, and for a second call
            with other arguments.

    Example:
        >>> import gossip_hvd.torch as hvd
        >>> hvd.init()
        >>> print(f"rank {hvd.rank()} of {hvd.size()}, node {hvd.node()} of {hvd.nodes()}")
        rank 0 of 1, node 0 of 1
    """
    advise_for_attach(False)
    is_first = not session.is_initialized() or "torch" not in session.current().frameworks
    session.init(
        "torch",
        horovod,
        comm,
        process_sets,
        horovod_scope=horovod_scope,
        node_size=node_size,
        sites=sites,
        on_node_loss=on_node_loss,
    )
    current = session.current()
    global_process_set.ranks = list(range(current.world.size))
    export_ranks(current)
    if is_first:
        register(process_sets)


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:
    """Start to record what Horovod does; open the file in ``chrome://tracing``.

    The job must have been started with ``HOROVOD_TIMELINE=DYNAMIC``. In scope ``node`` each node
    has its own Horovod: node 0 writes to ``file_path``, node k to ``<file_path>.node<k>``.

    Args:
        file_path: the file to write, JSON.
        mark_cycles: whether to mark Horovod's cycles in the timeline.

    Example:
        >>> import os
        >>> if os.environ.get("HOROVOD_TIMELINE") == "DYNAMIC":
        ...     hvd.start_timeline("timeline.json")
    """
    current = session.current()
    suffix = f".node{current.node}" if current.scope == "node" and current.node else ""
    horovod.start_timeline(file_path + suffix, mark_cycles)


def stop_timeline() -> None:
    """Stop recording and close the file.

    Example:
        >>> import os
        >>> if os.environ.get("HOROVOD_TIMELINE") == "DYNAMIC":
        ...     hvd.stop_timeline()
    """
    horovod.stop_timeline()
