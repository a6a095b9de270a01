"""``init`` with Horovod for the backend of Keras."""

from __future__ import annotations

from importlib import import_module
from typing import Any

import keras

from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.watching import watch
from gossip_hvd.topology.sites import Sites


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
        ConfigError: if a setting cannot work or differs between ranks, or if Keras has a backend
            other than TensorFlow and PyTorch.

    Example:
        >>> hvd.init()
        >>> 0 <= hvd.rank() < hvd.size()
        True
    """
    backend = framework()
    if backend.name == "tensorflow":
        import_module("gossip_hvd.tensorflow.threads").provide_threads_for_overlap()
    session.init(
        backend.name,
        backend.hvd,
        comm,
        process_sets,
        horovod_scope=horovod_scope,
        node_size=node_size,
        sites=sites,
        on_node_loss=on_node_loss,
        packages=("keras",),
        facts=_settings(),
    )
    watch()


def _settings() -> dict[str, object]:
    """What Keras reads from a file of which each host has its own."""
    names = ("floatx", "epsilon", "image_data_format")
    return {
        "the backend of Keras (KERAS_BACKEND, else ~/.keras/keras.json)": keras.backend.backend(),
        **{f"Keras's {name} (keras.json)": getattr(keras.backend, name)() for name in names},
    }


def node_process_set() -> Any:
    """Get Horovod's process set of this node, for Horovod's own operations inside the node.

    Returns:
        A ``hvd.ProcessSet``; None for a node of one rank.

    Example:
        >>> hvd.node_process_set() is None  # this node has one rank
        True
    """
    return session.current().process_sets[framework().name]
