"""Restores saved state in a job that continues when nodes are lost, and that others can join."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossip_hvd.advice import name_of
from gossip_hvd.anywhere.elastic.commits import Joining
from gossip_hvd.anywhere.elastic.job import LastingJob
from gossip_hvd.anywhere.elastic.roster import LastingRoster
from gossip_hvd.anywhere.rendezvous.lost_rows import lost_rows_of
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.saving.state import Saved
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.context import Session
from gossip_hvd.job.recovery import Commits, ProgramState, Recovery, T
from gossip_hvd.topology.sites import AUTO


class LastingRecovery(Recovery):
    """Relies on no node to keep its state. ``Recovery`` says what each method means."""

    def __init__(
        self,
        session: Session,
        job: LastingJob,
        roster: LastingRoster,
        newest_model_has_trained: Callable[[], bool],
        observe_new_nodes: Callable[[], None],
    ) -> None:
        detects_sites = session.arguments["sites"] == AUTO
        super().__init__(session.world, session.cluster, detects_sites=detects_sites)
        self._session, self._job, self._roster = session, job, roster
        self._has_trained, self._observe_new_nodes = newest_model_has_trained, observe_new_nodes

    def resume(self, restore: Callable[[], None]) -> None:
        """A loop also begins again when a node has joined; then the job is ahead of its files."""
        if not self._has_trained():
            restore()

    def require_reachable(self, number: int, reductions: int) -> None:
        """The ranks agree on a view by the number of a round, so that number must not fall."""
        if number >= reductions:
            return
        what, roster = "a return to an earlier round", self._roster
        roster.agree_on_view(what)
        if self._job.operations.program_view.number:
            raise ConfigError(
                f"this job is at round {reductions}, and since nodes have been lost or have joined "
                f"it cannot go back to round {number}: restore a checkpoint before the first step."
            )
        roster.fix_nodes(what)

    def before_saving(self, drain: Callable[[], None]) -> None:
        """Apply the round in flight: no node can rely on another one to send its part again."""
        drain()

    def read_checkpoint(
        self, nodes: Sequence[Sequence[int]], own: Callable[[], T], mean: Callable[[], T]
    ) -> T:
        """All nodes start from the mean of the saved replicas."""
        return mean()

    def agreed_state(
        self, state: Mapping[str, Any], engine: Engine, earlier_layouts: Sequence[Layout]
    ) -> Saved:
        """A state belongs to certain nodes, which must all send their parts of it again."""
        self._roster.keep_nodes(f"gossip.load_state_dict (unlike {name_of('hvd.restore')})")
        saved = super().agreed_state(state, engine, earlier_layouts)
        self.require_reachable(saved.round, engine.reductions)
        return saved

    def commits(self, state: ProgramState, known: Commits) -> Commits:
        """Nodes join at the commits of the state."""
        if isinstance(known, Joining):
            return known
        return Joining(self._job, state, self._observe_new_nodes, lost_rows_of(self._session))
