"""``init`` with Horovod for TensorFlow, and ranks and sizes as tensors.

In a graph ranks and sizes are constants, unless ranks may be lost (``on_node_loss="continue"``).
"""

from __future__ import annotations

from typing import Any

import horovod.tensorflow as horovod
import keras
import tensorflow as tf

from gossip_hvd.job import ranks, session
from gossip_hvd.tensorflow.operations.dispatch import as_tensor
from gossip_hvd.tensorflow.threads import provide_threads_for_overlap
from gossip_hvd.topology.sites import Sites

WORLD = 0
"""The number of the process set of all ranks."""


def init(
    comm: Any = None,
    process_sets: Any = None,
    *,
    horovod_scope: str | None = None,
    node_size: int | None = None,
    sites: Sites | None = None,
    on_node_loss: str | None = None,
) -> None:
    """Start MPI and Horovod on all ranks; call it before anything else of this module.

    A second call with the same arguments does nothing.

    Args:
        comm: an mpi4py communicator, or a list of ranks; by default all ranks take part.
        process_sets: a list of ``hvd.ProcessSet``, or ``"dynamic"``; in scope ``"world"`` only.
        horovod_scope: ``"world"``: one Horovod spans all ranks. ``"node"``: each node has its own,
            which never waits for another node. ``"auto"``: ``"world"``, unless nodes may be lost,
            meet by address or are far apart. By default ``GOSSIP_HVD_SCOPE``, else ``"auto"``.
        node_size: how many consecutive ranks make a node. By default ``GOSSIP_HVD_NODE_SIZE``, else
            the ranks of a machine make a node.
        sites: the machines behind each uplink, which form one node: ``[["a1", "a2"], ["b1"]]`` or
            ``"a1,a2;b1"``, by host names, IP addresses or ranks. ``"auto"`` finds them by their
            round trips, and ``"none"`` does not. By default ``GOSSIP_HVD_SITES``, else ``"auto"``.
        on_node_loss: what becomes of the job if a node is lost. ``"abort"``: it ends.
            ``"continue"``: the others train on; start the nodes with ``python -m gossip_hvd
            launch``. By default ``GOSSIP_HVD_ON_NODE_LOSS``, which that command sets, else
            ``"abort"``.

    Raises:
        ConfigError: if a setting cannot work or differs between ranks.

    Example:
        >>> hvd.init()
        >>> 0 <= hvd.rank() < hvd.size()
        True
    """
    provide_threads_for_overlap()
    session.init(
        "tensorflow",
        horovod,
        comm,
        process_sets,
        horovod_scope=horovod_scope,
        node_size=node_size,
        sites=sites,
        on_node_loss=on_node_loss,
    )
    if keras.backend.backend() == "tensorflow":
        # The Keras adapter imports this module.
        from gossip_hvd.tensorflow.keras.watching import watch

        watch()


def node_process_set() -> Any:
    """Get Horovod's process set of this node, for Horovod's own operations inside the node.

    Returns:
        A ``hvd.ProcessSet``; None for a node of one rank.

    Example:
        >>> hvd.node_process_set() is None  # this node has one rank
        True
    """
    return session.current().process_sets["tensorflow"]


def rank_op(name: str | None = None) -> Any:
    """Get this rank's number among all ranks, as a tensor.

    Args:
        name: of the tensor in a graph.

    Returns:
        An int32 scalar.

    Example:
        >>> int(hvd.rank_op()) == hvd.rank()
        True
    """
    return as_tensor(ranks.rank, name)


def size_op(process_set_id: int = WORLD, name: str | None = None) -> Any:
    """Get the number of ranks, as a tensor.

    Args:
        process_set_id: the number of one of Horovod's process sets; by default all ranks count.
        name: of the tensor in a graph.

    Returns:
        An int32 scalar.

    Example:
        >>> int(hvd.size_op()) == hvd.size()
        True
    """
    if process_set_id != WORLD:
        return horovod.size_op(process_set_id, name)
    return as_tensor(ranks.size, name)


def local_rank_op(name: str | None = None) -> Any:
    """Get this rank's number among the ranks of its machine, as a tensor.

    Args:
        name: of the tensor in a graph.

    Returns:
        An int32 scalar.

    Example:
        >>> int(hvd.local_rank_op()) == hvd.local_rank()
        True
    """
    return as_tensor(ranks.local_rank, name)


def local_size_op(name: str | None = None) -> Any:
    """Get the number of ranks on this machine, as a tensor.

    Args:
        name: of the tensor in a graph.

    Returns:
        An int32 scalar.

    Example:
        >>> int(hvd.local_size_op()) == hvd.local_size()
        True
    """
    return as_tensor(ranks.local_size, name)


def process_set_included_op(process_set_id: int = WORLD, name: str | None = None) -> Any:
    """Say whether this rank is in one of Horovod's process sets, as a tensor.

    Args:
        process_set_id: the number of the process set; by default that of all ranks.
        name: of the tensor in a graph.

    Returns:
        An int32 scalar: 1 if it is, 0 if not, or a negative error code of Horovod.

    Example:
        >>> int(hvd.process_set_included_op())
        1
    """
    if process_set_id != WORLD:
        return horovod.process_set_included_op(process_set_id, name)
    return tf.constant(1, tf.int32, name=name)


def is_homogeneous() -> bool:
    """Say whether all machines have the same number of ranks.

    Returns:
        True if they have.

    Example:
        >>> hvd.is_homogeneous()  # one rank on one machine
        True
    """
    hosts = session.current().world.hosts
    return len({hosts.count(host) for host in hosts}) == 1
