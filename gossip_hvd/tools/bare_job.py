"""A job without Horovod and without a model, for commands that ask or measure all ranks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gossip_hvd.anywhere.rendezvous.met import meet_others
from gossip_hvd.anywhere.sockets.communicator import Network
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.environment import (
    SLURM_TASKS,
    refuse_other_launchers,
    several_ranks,
    slurm_tasks_meet,
    start_mpi,
    warn_if_bound,
)
from gossip_hvd.job.guard import guarded
from gossip_hvd.job.sites import find_nodes
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.mpi.implementations import OF_MPIRUN
from gossip_hvd.transport.world import SHUTDOWN, World


def launched() -> bool:
    """Whether a launcher such as mpirun has started this process as a rank.

    Pods and the shells of batch systems have such variables too, for a world of one.
    """
    by_pmix = "PMIX_NAMESPACE" in os.environ and (
        SLURM_TASKS not in os.environ or slurm_tasks_meet()
    )
    return by_pmix or any(name in os.environ for name in OF_MPIRUN) or several_ranks() is not None


@contextmanager
def bare_job() -> Iterator[tuple[World, Cluster]]:
    """All ranks that the launcher has started or that meet, and their nodes, as for ``init``.

    The ranks leave together. If one of them fails, the whole job ends.
    """
    meets, met = setting("MEET"), None
    MPI: Any = Network.alone() if meets and not launched() else start_mpi()
    refuse_other_launchers(MPI.COMM_WORLD.Get_size())
    warn_if_bound()
    if meets:
        MPI, met = meet_others(MPI, MPI.COMM_WORLD)
    watch = guarded(MPI, MPI.COMM_WORLD)
    world = getattr(MPI, "World", World)(MPI, MPI.COMM_WORLD)
    post = world.post()
    watch.connect(post)
    world.monitor_packet_loss(watch)
    try:
        yield world, met or find_nodes(world, setting("NODE_SIZE"), setting("SITES"))
    except ConfigError:
        watch.close()  # The command ends all ranks, and MPI with them.
        raise
    world.barrier(SHUTDOWN)
    watch.close()
    post.free()
    world.free()
