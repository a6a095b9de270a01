"""On SIGTERM or on request: all ranks save after the same iteration, and stop or train on.

All ranks count their gradient reductions, and agree on the one that belongs to the last iteration
(``step_agreement.py``). After it all ranks call the functions of ``on_terminate``, so these may
save together. Then all exit; in a fault-tolerant job only the nodes that have received SIGTERM do.

A hang-up (SIGHUP) counts as SIGTERM, unless the program handles or ignores it.

The program may say where an iteration ends; otherwise ``adapter.iterations`` finds out.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, ClassVar, NamedTuple, NoReturn

from gossip_hvd import messages
from gossip_hvd import output_streams as streams
from gossip_hvd.advice import name_of
from gossip_hvd.failures.hang_up import tolerate_closed_output
from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.signals import give_back, is_free, take
from gossip_hvd.failures.step_agreement import Nodes, Outcome, StepAgreement, Wish

NO_LOOP = 16
"""Reductions without the end of a pass of any loop, after which the job stops inside a step."""

EXIT = 128 + signal.SIGTERM
"""Exit code of a rank that has ended on SIGTERM."""


class Decision(NamedTuple):
    """What follows the step that has just ended; all ranks get one after the same step.

    Attributes:
        reason: who has asked for it, and why.
        save: whether all ranks save a checkpoint now, also those that train on.
        stop: whether all ranks end their training loops.
        leave: whether this node exits after the checkpoint. Only this differs between nodes.
    """

    reason: str
    save: bool
    stop: bool
    leave: bool


class Terminator:
    """Counts the steps, and saves and exits after the one on which all ranks have agreed.

    Args:
        rank: in the world.
        size: of the world.
        mailbox: sends messages; ``hear`` is given those of ``KINDS``.

    Attributes:
        agreement: finds that step; training loops use it for their decisions too.
        step: reductions of this rank; an iteration that the program marks counts at least once.
        latest: by the number of a model, ``step`` at its last reduction.
        steps_heard: by model, ``latest`` at the last step that any rank has announced.
        explicit: whether the program marks the ends of its iterations.
        has_loop: whether the steps are known to be made in a Python loop.
        thread: the one that runs the training loop.
        callbacks: run after the last step, in order.
        is_saving: whether they run now.
        nodes: returns the groups of ranks that can leave while the others train on; by default
            all ranks are one. It returns none while this rank is not part of the job.
        withdraw: takes this node out of a job that trains on; all its ranks call it.
        check_step: is called before a step is counted, and may make a ``request``; None if nothing
            but SIGTERM and the program do.
        going_on: is called on all ranks that stay, after a decision that the program is not told.
    """

    KINDS: ClassVar[tuple[str, ...]] = (*StepAgreement.KINDS, "stepped")

    def __init__(self, rank: int, size: int, mailbox: Mailbox) -> None:
        self.step = self._step_at_mark = 0
        self.latest: dict[int, int] = {}
        self.steps_heard: dict[int, int] = {}
        self.explicit = self.has_loop = self.is_saving = self._others_train_on = False
        self.thread = threading.main_thread().ident or 0
        self.callbacks: list[Callable[[], None]] = []
        self.nodes: Callable[[], Nodes] = lambda: (range(size),)
        self.withdraw: Callable[[], None] = lambda: None
        self.check_step: Callable[[], None] | None = None
        self.going_on: Callable[[], None] = lambda: None
        self._rank, self._mailbox = rank, mailbox
        self.agreement = StepAgreement(rank, mailbox, lambda: self.nodes())

    def listen(self, callback: Callable[[], None]) -> None:
        """Handle SIGTERM; ``callback`` runs after the last step. In the main thread."""
        if not self.callbacks:
            take(signal.SIGTERM, self._signalled)
            if is_free(signal.SIGHUP, signal.SIG_DFL):
                take(signal.SIGHUP, self._signalled)
            if streams.UNDER_RUN in os.environ or os.isatty(1):
                tolerate_closed_output()
        if callback not in self.callbacks:
            self.callbacks.append(callback)

    def forget(self, callback: Callable[[], None]) -> None:
        """Restore the handler of SIGTERM once no callback is left; in the main thread."""
        self.callbacks.remove(callback)
        if not self.callbacks:
            self.explicit = False
            self._restore_handlers()

    def close(self) -> None:
        """Restore the previous handler of SIGTERM; in the main thread."""
        if self.callbacks:
            self.callbacks.clear()
            self._restore_handlers()

    def _restore_handlers(self) -> None:
        give_back(signal.SIGTERM, self._signalled)
        give_back(signal.SIGHUP, self._signalled)

    def request(self, wish: Wish) -> None:
        """Ask for an agreement; takes no lock, so any thread or signal handler may call it."""
        if wish not in self.agreement.wishes:
            self.agreement.wishes.append(wish)

    def _signalled(self, number: int, frame: FrameType | None) -> None:
        who = socket.gethostname() if streams.UNDER_RUN in os.environ else f"rank {self._rank}"
        if number == signal.SIGHUP:
            tolerate_closed_output()
        name = signal.Signals(number).name
        self.request(Wish(f"{who} has received {name}", save=True, leave=True))

    # The training loop -------------------------------------------------------------------------

    @property
    def follows_steps(self) -> bool:
        """Whether a request could only be acted on if the steps are counted."""
        return bool(self.callbacks or self.check_step) and not self.explicit

    @property
    def searching(self) -> bool:
        """Whether the job stops at the next end of an iteration, which has to be found."""
        return self._is_due() and not self.explicit

    def _is_due(self, since: int = 0) -> bool:
        return self.agreement.due(since) is not None and not self.is_saving

    def count(self, model: int | None = None) -> None:
        """Count a reduction of this model; after a request, wait until the last one is known."""
        if self.check_step:
            self.check_step()
        self.step += 1
        if model is not None:
            self.latest[model] = self.step
        self.agreement.reach_point()

    def announce_step(self, model: int) -> None:
        """Tell all ranks, through the lowest, that this one has stepped with its last gradients."""
        step = self.latest.get(model, 0)
        if self._is_lowest:
            self._hear_of_step(model, step)
        else:
            self._mailbox.send(self.agreement.ranks[:1], "stepped", model=model, step=step)

    def stepped(self) -> None:
        """A step is over; the job stops here only if there seems to be no loop around it."""
        if self._is_due(since=NO_LOOP) and not (self.explicit or self.has_loop):
            self.leave("inside optimizer.step(), since it is called by no Python loop")

    def after_step(self) -> Decision | None:
        """The program marks the end of an iteration; from now on the job stops nowhere else.

        Returns:
            None in an ordinary iteration. Otherwise the callbacks have run, if all are to save.
        """
        self.explicit = True
        if self.step == self._step_at_mark:
            self.count()
        self._step_at_mark = self.step
        return self._conclude() if self._is_due() else None

    def iteration_ended(self) -> None:
        """As ``after_step``, for a program that cannot be told to end its loop: it exits."""
        if decision := self.after_step():
            self._exit_if_told(decision)

    def leave(self, doubt: str = "") -> None:
        """Run the callbacks, and exit unless only other nodes leave.

        Args:
            doubt: why this may not be the end of an iteration.
        """
        if doubt and self._is_lowest:
            messages.warn(
                "stop within an iteration",
                f"SIGTERM: the job stops {doubt}. A resumed job may repeat or miss a part of an "
                f"iteration: call {name_of('hvd.end_of_iteration')}() where the job may stop.",
            )
        self._exit_if_told(self._conclude())

    def _exit_if_told(self, decision: Decision) -> None:
        if decision.stop and self._is_lowest and decision.save and not self.callbacks:
            messages.warn(
                "stop without a checkpoint",
                f"{decision.reason}. The job stops without a checkpoint, since the script has not "
                f"given a function that saves one to {name_of('hvd.on_terminate')}.",
            )
        elif decision.stop and self._is_lowest and not decision.leave:
            messages.show(f"{decision.reason}. All machines stop after the same step.")
        if decision.stop or decision.leave:
            self.exit()
        self.going_on()

    def exit(self) -> NoReturn:
        """Raise SystemExit; if the others train on, they first agree to do so without this node."""
        if self._others_train_on:
            self.withdraw()
        raise SystemExit(EXIT)

    def end_of_training(self) -> None:
        """The loop is over: drop requests to end it. A SIGTERM stays valid for the next one."""
        self.agreement.restart(lambda wish: not wish.leave)
        self.explicit = False

    def _conclude(self) -> Decision:
        outcome = self.agreement.outcome or Outcome(self.step)
        self._others_train_on = self._rank in outcome.leaving
        leaves = outcome.exit or self._others_train_on
        self.agreement.restart(
            lambda wish: leaves or (not wish.leave and (outcome.stop or not wish.stop))
        )
        if outcome.leaving and any(self._rank == node[0] for node in self.nodes()):
            follows = "All machines save. Then that machine leaves the job."
            messages.show(f"{outcome.reason}. {follows}")
        self.is_saving = True
        try:
            for callback in [*self.callbacks] if outcome.save else ():
                callback()
        finally:
            self.is_saving = False
        return Decision(outcome.reason, outcome.save, outcome.stop, leaves)

    # Nodes that join ---------------------------------------------------------------------------

    @property
    def counters(self) -> dict[str, int]:
        """What a node that joins needs to count and stop like the others."""
        return {"step": self.step, "step at mark": self._step_at_mark, **self.agreement.counters}

    def take_over(self, counters: Mapping[str, int]) -> None:
        """On a node that joins: continue with the ``counters`` of the others."""
        self.step = counters["step"]
        self._step_at_mark = counters["step at mark"]
        self.agreement.take_over(counters)

    # The watchdog's thread ---------------------------------------------------------------------

    def look(self, now: float = 0.0) -> None:
        """Continue the agreement."""
        self.agreement.look()

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """A message has come."""
        if message["kind"] == "stepped":
            self._hear_of_step(message.get("model"), message.get("step"))
        else:
            self.agreement.hear(sender, message)

    def _hear_of_step(self, model: object, step: object) -> None:
        if isinstance(model, int) and isinstance(step, int):
            is_new = step > self.steps_heard.get(model, 0)
            self.steps_heard[model] = max(step, self.steps_heard.get(model, 0))
            if is_new and self._is_lowest:
                self._mailbox.send(self.agreement.ranks[1:], "stepped", model=model, step=step)

    @property
    def _is_lowest(self) -> bool:
        return self.agreement.ranks[:1] == [self._rank]
