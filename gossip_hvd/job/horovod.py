"""Starts the Horovod of one framework, inside the node or across the world.

Horovod runs inside the node (scope ``"node"``). Its one background thread joins a blocking
agreement of its whole world in every cycle, whatever process sets exist. With a world-wide Horovod,
a small all-reduce inside a node waits for the other nodes' traffic, and a stopped rank stops every
node. Scope ``"world"`` is for scripts that call Horovod's own world operations. While
``method="auto"`` uses Horovod's all-reduce, it spans all ranks in either scope (``host_span.py``).
"""

from __future__ import annotations

import atexit
import functools
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job.context import Session
from gossip_hvd.job.direct_calls import node_set_of, watch_direct_calls
from gossip_hvd.job.environment import horovod_variables
from gossip_hvd.job.host_span import HostSpan, RestartedHorovod

Ranks = tuple[int, ...]


def start_horovod(session: Session, framework: str, hvd: Any, process_sets: Any) -> None:
    """Start a framework's Horovod, and find its process sets of the nodes.

    Args:
        session: the running session.
        framework: ``"torch"`` or ``"tensorflow"``.
        hvd: its Horovod module.
        process_sets: further process sets, or ``"dynamic"``; in scope ``"world"`` only.

    Raises:
        ConfigError: if Horovod and mpi4py use different MPI libraries.
    """
    use_process_sets_of(hvd)
    everywhere = session.scope == "world"
    launcher = _Launcher(session, framework, hvd)
    sets = launcher.start(hvd.init, process_sets, everywhere=everywhere)
    session.node_sets[framework] = sets if everywhere else {}
    partial = not (everywhere or session.roster.stays_alone)
    node_set = node_set_of(hvd) if partial else sets.get(session.node_ranks, hvd.global_process_set)
    session.process_sets[framework] = node_set if len(session.node_ranks) > 1 else None
    if framework == "torch" and session.cluster.machines:
        alone = (
            session.process_sets[framework] if set(session.cluster.flat.node_sizes) == {1} else None
        )
        session.shard_set = launcher.shard_set_in(sets) or alone
    session.frameworks[framework] = hvd
    if session.may_use_host:
        session.host_spans[framework] = launcher.span()
    if partial:
        watch_direct_calls(session, framework, hvd)


@dataclass
class Timeline:
    """What the program has asked of ``start_timeline``; no ``path`` while it records nothing."""

    path: str = ""
    mark_cycles: bool = False


class _Launcher:
    """Starts the Horovod of one framework, with the ranks of the node or with all."""

    def __init__(self, session: Session, framework: str, hvd: Any) -> None:
        self._session, self._framework, self._hvd = session, framework, hvd
        self._alike = counterparts(session) if framework == "torch" else []
        self._is_second, self._restarts = bool(session.frameworks), 0

    def start(
        self, init: Callable[..., Any], process_sets: Any, *, everywhere: bool
    ) -> dict[Ranks, Any]:
        """Start it by this ``init``; return the process sets of nodes and shards by their ranks."""
        session, hvd, alike = self._session, self._hvd, self._alike
        ranks = tuple(range(session.world.size)) if everywhere else session.node_ranks
        if everywhere:
            sets, others = _process_sets(session, hvd, process_sets, alike)
            if session.scope == "node":  # for the program's own calls of Horovod
                alone = (node for node in session.cluster.nodes if len(node) == 1)
                sets |= {node: hvd.ProcessSet([*node]) for node in alone}
        else:
            inside = (some for some in alike if some[0] in ranks)
            sets, others = {some: hvd.ProcessSet([*map(ranks.index, some)]) for some in inside}, []
        inside_node = session.own_job[1] if session.own_job else session.node_comm
        idle = len(ranks) == 1 < len(session.cluster.nodes)
        with (
            horovod_variables(self._framework, self._suffix(everywhere), idle=idle),
            waiting(session.waits_for(ranks, "start Horovod")),
        ):
            init(
                comm=session.world.comm if everywhere else inside_node,
                process_sets=[*sets.values(), *others] or None,
            )
        expected = (ranks.index(session.world.rank), len(ranks))
        if (hvd.rank(), hvd.size()) != expected:
            raise ConfigError(
                f"Horovod says rank {hvd.rank()} of {hvd.size()}, MPI says {expected[0]} of "
                f"{expected[1]}: Horovod and mpi4py use different MPI libraries. Rebuild Horovod "
                "against the MPI that mpi4py loads (make setup does)."
            )
        return sets

    def span(self) -> HostSpan:
        """Return what lets this Horovod reach all ranks."""
        session, hvd = self._session, self._hvd
        size, node = session.world.size, session.node_ranks
        all_ranks = node_set_of(hvd, range(size))
        if session.scope == "world":
            return HostSpan("Horovod", all_ranks, size)
        node_set = session.process_sets[self._framework] or node_set_of(hvd)
        restart = functools.partial(self._restart, node_set)
        span = RestartedHorovod(hvd, all_ranks, size, node_set, session.world, restart)
        if len(node) > 1:  # Horovod numbers sets in the order in which it is given them.
            number = 1 + _shared_nodes(session).index(node)
            span.node_sets = [node_set_of(hvd), node_set_of(hvd, node, number)]
        return span

    def _restart(self, node_set: Any, everywhere: bool) -> None:
        """Start it again in scope ``"node"``; the session's process sets keep their meaning."""
        session, hvd = self._session, self._hvd
        # The framework's own ``shutdown`` and ``init`` would drop the results of operations.
        basics, table = hvd.mpi_ops._basics, sys.modules[hvd.ProcessSet.__module__]
        with waiting(session.waits_for(range(session.world.size), "stop Horovod")):
            basics.shutdown()
        self._restarts += 1
        table._basics = basics  # type: ignore[attr-defined]
        sets = self.start(basics.init, None, everywhere=everywhere)
        atexit.unregister(basics.shutdown)  # It would run before the session has ended.
        # Its ranks still count from 0, and ``direct_calls.py`` translates roots.
        node_set.process_set_id = sets[session.node_ranks].process_set_id if everywhere else 0
        if (shard_set := self.shard_set_in(sets)) is not None:
            _redirect(session.shard_set, shard_set)
        if (timeline := session.service(Timeline)).path:
            basics.start_timeline(timeline.path + self._suffix(everywhere), timeline.mark_cycles)

    def shard_set_in(self, sets: dict[Ranks, Any]) -> Any:
        """Return the set of this rank's ``counterparts``; None if it has none."""
        return next((sets[some] for some in self._alike if self._session.world.rank in some), None)

    def _suffix(self, everywhere: bool) -> str:
        """Return the end of its files' names, so that no Horovod overwrites those of another."""
        node = 0 if everywhere else self._session.node
        parts = {
            f".node{node}": node,
            f".{self._framework}": self._is_second,
            f".restart{self._restarts}": self._restarts,
        }
        return "".join(part for part, is_needed in parts.items() if is_needed)


def _redirect(held: Any, new: Any) -> None:
    """Let a process set that others hold stand for the same ranks in a restarted Horovod."""
    held.process_set_id, held.ranks = new.process_set_id, new.ranks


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
