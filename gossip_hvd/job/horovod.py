"""Starts the Horovod of one framework, inside the node or across the world; see ``scope.py``."""

from __future__ import annotations

import os
import sys
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.context import HostRanks, Session
from gossip_hvd.job.direct_calls import node_set_of, watch_direct_calls
from gossip_hvd.job.environment import horovod_files, variables
from gossip_hvd.job.horovod_join import require_no_unfinished_join
from gossip_hvd.settings import number_in

Ranks = tuple[int, ...]

JOIN_FIX = "horovod_has_join_fix"
"""A function in a Horovod whose ``join`` has no buffer overflow; see ``tools/cmake``."""


def start_horovod(session: Session, framework: str, hvd: Any, process_sets: Any) -> None:
    """Start a framework's Horovod, and find its process sets of the nodes.

    It is never restarted: Horovod keeps the parameters of its first start, and under NCCL each
    start allocates memory on the GPU.

    Args:
        session: the running session.
        framework: ``"torch"`` or ``"tensorflow"``.
        hvd: its Horovod module.
        process_sets: further process sets, or ``"dynamic"``; in scope ``"world"`` only.

    Raises:
        ConfigError: if Horovod and mpi4py use different MPI libraries, or it cannot restart.
    """
    require_no_unfinished_join()
    use_process_sets_of(hvd)
    everywhere, alike = session.scope == "world", counterparts(session)
    sets = _start(session, framework, hvd, process_sets, alike if framework == "torch" else [])
    session.node_sets[framework] = sets if everywhere else {}
    partial = not (everywhere or session.roster.stays_alone)
    node_set = node_set_of(hvd) if partial else sets.get(session.node_ranks, hvd.global_process_set)
    session.process_sets[framework] = node_set if len(session.node_ranks) > 1 else None
    if framework == "torch" and session.cluster.machines:
        alone = (
            session.process_sets[framework] if set(session.cluster.flat.node_sizes) == {1} else None
        )
        session.shard_set = next((sets[one] for one in alike if session.world.rank in one), alone)
    session.frameworks[framework] = hvd
    is_fixed = hasattr(hvd.mpi_ops._basics.MPI_LIB_CTYPES, JOIN_FIX)
    if everywhere and all(gather_values(session.world, is_fixed, "start Horovod")):
        session.with_join_fix.add(framework)
    if everywhere and session.may_use_host:
        session.host_ranks[framework] = HostRanks("Horovod", hvd.global_process_set)
    if partial:
        watch_direct_calls(session, framework, hvd)


def _start(
    session: Session, framework: str, hvd: Any, process_sets: Any, alike: list[Ranks]
) -> dict[Ranks, Any]:
    """Call Horovod's ``init``; return the process sets of nodes and shards by their ranks."""
    if session.scope == "world":
        ranks, comm, suffix = tuple(range(session.world.size)), session.world.comm, ""
        sets, others = _process_sets(session, hvd, process_sets, alike)
    else:
        ranks, comm = (
            session.node_ranks,
            session.own_job[1] if session.own_job else session.node_comm,
        )
        suffix = f".node{session.node}" if session.node else ""
        inside = (some for some in alike if some[0] in ranks)
        sets, others = {some: hvd.ProcessSet([*map(ranks.index, some)]) for some in inside}, []
    if session.frameworks:  # The first framework's Horovod writes the files without this suffix.
        suffix += f".{framework}"
    wanted = horovod_files(suffix)
    if session.scope == "world" and sets and number_in("HOROVOD_AUTOTUNE"):
        # All sets share the cycle, but only traffic between all ranks ends a trial of the tuner. So
        # a node's reductions could stay at a trial's cycle of 5 to 100 ms. 1 ms is the default.
        wanted["HOROVOD_CYCLE_TIME"] = os.environ.get("HOROVOD_CYCLE_TIME", "1")
    with variables(wanted), waiting(session.waits_for(ranks, "start Horovod")):
        hvd.init(comm=comm, process_sets=[*sets.values(), *others] or None)
    expected = (ranks.index(session.world.rank), len(ranks))
    if (hvd.rank(), hvd.size()) != expected:
        raise ConfigError(
            f"Horovod says rank {hvd.rank()} of {hvd.size()}, MPI says {expected[0]} of "
            f"{expected[1]}: Horovod and mpi4py use different MPI libraries. Rebuild Horovod "
            "against the MPI that mpi4py loads (make setup does)."
        )
    return sets


def counterparts(session: Session) -> list[Ranks]:
    """In each site, the ranks that would hold equal shards; none if machines cannot shard alike."""
    cluster = session.cluster
    if len(set(cluster.flat.node_sizes)) > 1 or len(cluster.flat.nodes[0]) == 1:
        return []
    every = (cluster.counterparts(rank).nodes for rank in cluster.flat.nodes[0])
    return [ranks for nodes in every for ranks in nodes if len(ranks) > 1]


def _shared_nodes(session: Session) -> list[Ranks]:
    """The nodes that need a process set in the world's Horovod."""
    return [ranks for ranks in session.cluster.nodes if 1 < len(ranks) < session.world.size]


def _process_sets(
    session: Session, hvd: Any, wanted: Any, alike: list[Ranks]
) -> tuple[dict[Ranks, Any], list[Any]]:
    """The process sets for Horovod's start: by ranks, those of nodes; then those of the user."""
    if wanted == "dynamic":
        os.environ["HOROVOD_DYNAMIC_PROCESS_SETS"] = "1"
        wanted = None
    # Horovod refuses a second set of the same ranks, so a node's set may be one of the user's.
    given = {tuple(s.ranks): s for s in wanted or () if s.ranks}
    shared = _shared_nodes(session)
    nodes = {ranks: given.get(ranks) or hvd.ProcessSet(list(ranks)) for ranks in shared + alike}
    return nodes, [s for s in wanted or () if tuple(s.ranks or ()) not in nodes]


def use_process_sets_of(hvd: Any) -> None:
    """Let Horovod's table of process sets use this Horovod, which is about to start.

    Each framework has its own Horovod, but all share one Python table of process sets. It uses the
    Horovod that was imported last, which may not be the one that runs. After this call a later
    import does not change the table.
    """
    table, basics = sys.modules[hvd.ProcessSet.__module__], hvd.mpi_ops._basics
    set_up = table._setup

    def keep_started(other: Any) -> None:
        if other.is_initialized() or not table._basics.is_initialized():
            set_up(other)

    table._basics, table._setup = basics, keep_started  # type: ignore[attr-defined]
