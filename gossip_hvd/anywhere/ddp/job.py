"""Starts the job for a script without Horovod, and tells each rank its place in it."""

from __future__ import annotations

import os
from importlib.util import find_spec
from typing import Any

from gossip_hvd.advice import advise_for_attach
from gossip_hvd.anywhere.ddp import torchrun
from gossip_hvd.job import session
from gossip_hvd.job.ranks import note_question
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.core.groups import mesh
from gossip_hvd.transport.mpi.implementations import OF_MPIRUN


def init(
    *, node_size: int | None = None, sites: Sites | None = None, on_node_loss: str | None = None
) -> None:
    """Connect the ranks of ``torch.distributed`` and find the nodes; ``attach`` calls it.

    With ``GOSSIP_HVD_MEET`` it waits for the other machines. Without a process group, this process
    is the only rank of its machine. Under ``horovodrun`` or ``mpirun`` it is ``hvd.init``, if
    Horovod is installed.

    Args:
        node_size: ranks of a node. By default ``GOSSIP_HVD_NODE_SIZE``, else those of a torchrun.
        sites: as for ``hvd.init``.
        on_node_loss: ``"abort"`` or ``"continue"``; by default ``GOSSIP_HVD_ON_NODE_LOSS``, else
            machines that meet by address wait for a lost one.
    """
    advise_for_attach(True)
    if session.started("torch") and node_size is None and sites is None and on_node_loss is None:
        return
    by_mpirun = any(name in os.environ for name in OF_MPIRUN) or session.is_initialized()
    by_torchrun = "TORCHELASTIC_RUN_ID" in os.environ or not (by_mpirun and find_spec("horovod"))
    started = session.started("torch")
    if isinstance(started, torchrun.Backend) if started else by_torchrun:
        torchrun.start(node_size, sites, on_node_loss)
    else:
        from gossip_hvd.torch.horovod_api.basics import init as with_horovod

        with_horovod(node_size=node_size, sites=sites, on_node_loss=on_node_loss)
        advise_for_attach(True)


def rank() -> int:
    """Return this rank's number among those of all machines; use it to divide the data.

    It stays the same when other machines are lost, and a machine that returns gets vacant numbers.
    """
    if not session.is_initialized():
        init()
    note_question("data_rank")
    return session.number("data_rank")


def size() -> int:
    """Return the number of ranks of all machines, with which the job has started."""
    rank()
    return session.number("data_size")


def node_mesh(device_type: str | None = None) -> Any:
    """``hvd.node_mesh``: the mesh of this rank's node, for ``fully_shard``; all ranks must call."""
    init()
    return mesh.node_mesh(device_type)
