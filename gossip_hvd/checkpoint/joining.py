"""Lets a machine return to a job whose script saves checkpoints, but has no ``gossip.steps``.

A script that can resume knows how to go on from a checkpoint's ``extra``. So on a machine that
returns, ``restore`` waits for the next ``save_checkpoint`` of the others, and gets what they save
there instead of what its own disk holds.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.failures.output import say
from gossip_hvd.failures.watch import Patience
from gossip_hvd.job.context import Commits, ProgramState, Session


class CheckpointJoins:
    """The state of the latest call of ``save_checkpoint`` or ``restore``, for nodes that join.

    Args:
        current: the running session.
        form: how the framework's tensors become bytes.
        models: returns the models that exchange weights.
    """

    def __init__(self, current: Session, form: Format, models: Callable[[], list[Any]]) -> None:
        self._session = current
        self._collect: Callable[[], Any] = dict
        self._load: Callable[[Any], None] = lambda _: None
        state = ProgramState(
            lambda: StateSerializer(form, lambda: self._collect(), lambda one: self._load(one)),
            models,
            lambda: None,
            lambda: None,
            lambda joined: None,
        )
        self._commits = current.commits(state, Commits())

    def admit(self, collect: Callable[[], Any]) -> None:
        """Give the state to machines that wait, and take them in; all ranks call after saving."""
        self._collect = collect
        try:
            self._commits.commit(lambda: None)
        finally:
            self._collect = dict

    def join(self, collect: Callable[[], Any], load: Callable[[Any], None]) -> None:
        """Wait until the others save, load their state, and take part from then on."""
        current, self._collect, self._load = self._session, collect, load
        if current.world.rank == current.node_ranks[0]:
            say(
                "gossip_hvd: the job is running already. This machine waits until the others save "
                "their next checkpoint, and joins them there.\n"
            )
        with current.patient():
            current.watch.patience = Patience(math.inf, math.inf)
            self._commits.join_at_next_commit()
        self._collect, self._load = dict, lambda _: None


def checkpoint_joins(
    current: Session, form: Format, models: Callable[[], list[Any]]
) -> CheckpointJoins | None:
    """Return the session's object; None unless nodes join this job at its checkpoints."""
    if not current.joins_at_checkpoints:
        return None
    if current.checkpoint_joins is None:
        current.checkpoint_joins = CheckpointJoins(current, form, models)
    joins: CheckpointJoins = current.checkpoint_joins
    return joins
