"""Lets a machine return to a job whose script saves checkpoints, but has no ``gossip.steps``.

A script that can resume knows how to go on from a checkpoint's ``extra``. So on a machine that
returns, ``restore`` waits for the next ``save_checkpoint`` of the others, and gets what they save
there instead of what its own disk holds.

That machine goes on after ``restore``, and the others after ``save_checkpoint``. This works only if
the next thing that they do together is a step. The job's first checkpoint shows whether it is.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip_hvd import messages
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.watch import Patience
from gossip_hvd.job.context import Session
from gossip_hvd.job.recovery import Commits, ProgramState


class CheckpointJoins:
    """The state of the latest call of ``save_checkpoint`` or ``restore``, for nodes that join.

    Args:
        current: the running session.
        form: how the framework's tensors become bytes.
        models: returns the models that exchange weights.

    Attributes:
        directory: from which the script restores, if it has said so. Checkpoints in other folders,
            such as that of the best model, are no place to resume at.
        admit_again: repeats ``admit``, if a function of ``on_terminate`` has just saved there.
    """

    def __init__(self, current: Session, form: Format, models: Callable[[], list[Any]]) -> None:
        self._session = current
        self.directory: Path | None = None
        self.admit_again: Callable[[], None] | None = None
        self._interval, self._saved_at = math.inf, -math.inf
        self._has_saved = self._goes_on_together = False
        self._collect: Callable[[], Any] = dict
        self._load: Callable[[Any], None] = lambda _: None
        state = ProgramState(
            lambda: StateSerializer(form, lambda: self._collect(), lambda one: self._load(one)),
            models,
            lambda: None,
            lambda: None,
            lambda joined: None,
        )
        self._commits = current.recovery.commits(state, Commits())

    def admit(self, directory: Path, collect: Callable[[], Any]) -> None:
        """Give the state to machines that wait, and take them in; all ranks call after saving."""
        if self.directory not in (None, directory):
            return

        def commit() -> None:
            self._collect = lambda: [self._goes_on_together, self.directory is None, collect()]
            try:
                self._commits.commit(lambda: None)
            finally:
                self._collect = dict

        step = self._session.terminator.step
        self._interval, self._saved_at = step - self._saved_at, step
        if self._has_saved:
            commit()
        if self.directory and self._session.terminator.is_saving:
            self.admit_again = commit
        self._has_saved = True
        self._session.operations.on_submit = self._note_collective

    def admits_every(self, reductions: int) -> bool:
        """Return whether machines could join at the last two checkpoints, at most so far apart."""
        return bool(self.directory) and not self._goes_on_together and self._interval <= reductions

    def _note_collective(self) -> None:
        self._goes_on_together = True

    def join(self, collect: Callable[[], Any], load: Callable[[Any], None]) -> None:
        """Wait until the others save, load their state, and take part from then on.

        Raises:
            ConfigError: if the others call a collective that this machine would miss.
        """

        def take_over(values: list[Any]) -> None:
            goes_on_together, any_directory, state = values
            if goes_on_together:
                raise ConfigError(
                    "this machine cannot join at a checkpoint: after save_checkpoint, and before "
                    "their next step, the others call a collective operation or save again, and "
                    "this machine would miss that. Move save_checkpoint behind it, or loop over "
                    "gossip.steps(…)."
                )
            load(state)
            self._has_saved = True
            self.directory = None if any_directory else self.directory

        current, self._load = self._session, take_over
        self._collect = lambda: [False, False, collect()]
        if current.world.rank == current.node_ranks[0]:
            messages.show(
                "the job is running already. This machine waits until the others save their next "
                "checkpoint, and joins them there."
            )
        with current.patient():
            current.watch.patience = Patience(math.inf, math.inf)
            self._commits.join_at_next_commit()
        self._collect, self._load = dict, lambda _: None


def checkpoint_joins(
    current: Session, form: Format, models: Callable[[], list[Any]]
) -> CheckpointJoins | None:
    """Return the session's object; None unless nodes join this job at its checkpoints."""
    if not current.roster.joins_at_checkpoints:
        return None
    return current.service(CheckpointJoins, lambda: CheckpointJoins(current, form, models))
