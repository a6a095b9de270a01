"""Keeps the survivors from training on without the rows of a lost machine.

They train on only if they take those rows over, or if the user has asked for it. Otherwise all save
after the same iteration, as on SIGTERM, and wait where the loop lets machines join. If it has no
such place, or the machine does not come, the job ends with an error. A script without a function
for SIGTERM is saved by ``Session.save_aside``.

A trainer saves by itself, so its ``TrainingLoop`` decides when, and only waits here.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NoReturn

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.anywhere.rendezvous.run_folder import LEFT, mark_run
from gossip_hvd.checkpoint.joining import CheckpointJoins
from gossip_hvd.errors import CheckpointError, PeerLostError
from gossip_hvd.failures.step_agreement import Wish
from gossip_hvd.job import stopping
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import Session
from gossip_hvd.settings import setting

PAUSE = 0.1
"""Seconds between two looks for the machine."""

NEAR = 32
"""The most reductions that a loop may make on its way to the place where machines join."""

REMEDY = "To train on without them, set GOSSIP_HVD_ON_NODE_LOSS=continue"


class LostRows:
    """One rank's part.

    Args:
        current: the running session.

    Attributes:
        has_trainer: whether a trainer's loop runs, which decides by itself when to save and wait.
    """

    def __init__(self, current: Session) -> None:
        self._session = current
        self.has_trainer = False
        self._joins = 0  # as of the last step
        self._saved_at: int | None = None  # ``Terminator.step``, if the job is to wait
        self._is_waiting = False
        self._saved_aside = ""  # a sentence that says where

    @property
    def needs_all(self) -> bool:
        """Whether a loss must stop the training."""
        weight = sample_weight_of(self._session)
        return not (self._session.accepts_loss or weight.same_batch or weight.wants_same_batch)

    @property
    def lacks_machine(self) -> bool:
        """Whether this rank knows of a loss; others may notice it in another step."""
        roster = self._session.roster
        return sum(map(len, roster.live_nodes)) < roster.data_shard[1]

    @property
    def lacks_rows(self) -> bool:
        """Whether this rank knows of a loss that must stop the training."""
        return self.needs_all and self.lacks_machine

    # A script's own loop -----------------------------------------------------------------------

    def check_step(self) -> None:
        """After a reduction: ask all ranks to save, if rows are missing."""
        self._joins = self._session.roster.joins
        if self._is_left_alone or not self.lacks_rows:
            return
        terminator = self._session.terminator
        if self._saved_at is None or terminator.step > self._saved_at + NEAR:
            terminator.request(Wish("a machine is lost", save=True))

    def after_saving(self) -> None:
        """All ranks that go on have saved after the same iteration.

        Raises:
            PeerLostError: if rows are missing, and no machine can join this loop soon.
        """
        current, admit = self._session, None
        if joins := current.services.get(CheckpointJoins):
            admit, joins.admit_again = joins.admit_again, None
        has_grown = self._joins != current.roster.joins  # That machine is not at this place.
        if self._is_left_alone or has_grown or not self._agree_on_loss():
            return
        is_first = self._saved_at is None
        if is_first:
            self._save_aside()
        if admit:
            self.wait("the job", admit)
        elif is_first and (not current.roster.joins_at_checkpoints or self._saves_often(joins)):
            self._saved_at = current.terminator.step
        else:
            self._end(
                "a machine is lost. To wait for it is pointless: this loop has no place near where "
                "it could join and learn its step. To make one, give "
                f"{name_of('hvd.on_terminate')} a function that saves where the script restores"
            )

    def _saves_often(self, joins: CheckpointJoins | None) -> bool:
        """Return whether the script soon saves where it restores from; machines can join there."""
        is_near = bool(joins and joins.admits_every(NEAR))
        return any(self._gather(is_near))  # A machine that has just joined does not know.

    def _save_aside(self) -> None:
        """Save if the script has not just done so, and has shown where its checkpoints are."""
        current, self._saved_aside = self._session, ""
        save = current.save_aside
        if current.terminator.callbacks or not all(self._gather(bool(save))) or save is None:
            return
        try:
            with current.operations.unheard():
                self._saved_aside = f" Its models and optimizers are saved in {save()}."
        except CheckpointError as error:
            messages.warn("not saved", f"a machine is lost, and {error}", where="machine")

    def at_commit(self, admit: Callable[[], None]) -> None:
        """Let machines join by ``admit``, and wait for one if the job has saved for that."""
        if self._saved_at is not None and not self._session.terminator.is_saving:
            self._saved_at = None
            if self._agree_on_loss():
                self.wait("the job", admit)
                return
        admit()

    @property
    def _is_left_alone(self) -> bool:
        return self.has_trainer or self._is_waiting or self._session.roster.is_joining

    def _agree_on_loss(self) -> bool:
        """Return whether rows are missing; a machine that leaves takes no part in the gather."""
        every = self._gather(self.needs_all)
        return any(every) and len(every) < self._session.roster.data_shard[1]

    def _gather(self, mine: bool) -> list[bool]:
        current = self._session
        # A machine that joins later does not miss this operation; see ``checkpoint/joining.py``.
        with current.operations.unheard(), current.patient():  # Another one may save for longer.
            return gather_values(current.world, mine, "the loss of a machine")

    # Waiting -----------------------------------------------------------------------------------

    def wait(self, subject: str, admit: Callable[[], None]) -> None:
        """Pass places for joins and stops, as steps would, until a machine has joined.

        Args:
            subject: begins the sentence that says so.
            admit: lets the machines join that are ready.

        Raises:
            PeerLostError: if none comes in time.
            SystemExit: after SIGTERM or a stop.
        """
        roster, terminator = self._session.roster, self._session.terminator
        messages.show(
            f"{subject} waits until the lost machine is started again, since no other one has its "
            f"rows. {REMEDY}; with --same-batch the others take them over.",
            where="machine",
        )
        joins, deadline = roster.joins, time.monotonic() + setting("MEET_TIMEOUT")
        was_explicit, self._is_waiting = terminator.explicit, True
        try:
            while roster.joins == joins:
                if time.monotonic() > deadline:
                    self._end("the lost machine has not returned within GOSSIP_HVD_MEET_TIMEOUT")
                time.sleep(PAUSE)
                if (decision := stopping.after_step()) and (decision.stop or decision.leave):
                    stopping.leave()
                admit()
        finally:
            terminator.explicit, self._is_waiting = was_explicit, False

    def _end(self, cause: str) -> NoReturn:
        mark_run(LEFT)
        raise PeerLostError(
            f"{cause}. No other machine has its rows, so the training ends unfinished."
            f"{self._saved_aside} To resume from the script's last checkpoint, start all machines "
            f"again. {REMEDY}."
        )


def lost_rows_of(current: Session) -> LostRows:
    """Return the session's object."""
    return current.service(LostRows, lambda: LostRows(current))
