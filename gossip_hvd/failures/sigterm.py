"""On SIGTERM, as batch systems send it: all ranks stop after the same iteration, save, and exit.

All ranks count their gradient reductions. A rank that receives SIGTERM tells rank 0, which asks
every rank for the number of its present one. The largest of these numbers belongs to the job's last
iteration; until a rank knows it, the rank does not go beyond the number that it has named. So no
rank waits for one that has stopped. These messages travel with the watchdog's, twice a second.

The program may say where an iteration ends; otherwise ``adapter.iterations`` finds out.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from gossip_hvd.advice import name_of
from gossip_hvd.failures import output
from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.signals import give_back, take
from gossip_hvd.failures.waits import Facts, waiting

LOOK = 0.1
"""Seconds between two checks of a rank that waits for the number of the last step."""

NO_LOOP = 16
"""Reductions without the end of a pass of any loop, after which the job stops inside a step."""

EXIT = 128 + signal.SIGTERM
"""Exit code of a rank that has ended on SIGTERM."""


class Terminator:
    """Agrees with all other ranks on the last step.

    Args:
        rank: in the world.
        size: of the world.
        mailbox: sends messages; ``hear`` is given those of ``KINDS``.

    Attributes:
        step: reductions of this rank; an iteration that the program marks counts at least once.
        latest: by the number of a model, ``step`` at its last reduction.
        steps_heard: by model, ``latest`` at the last step that any rank has announced.
        explicit: whether the program marks the ends of its iterations.
        has_loop: whether the steps are known to be made in a Python loop.
        thread: the one that runs the training loop.
        callbacks: run after the last step, in order.
    """

    KINDS = ("terminate", "report", "within", "until", "stepped")

    def __init__(self, rank: int, size: int, mailbox: Mailbox) -> None:
        self.step = self._step_at_mark = 0
        self.latest: dict[int, int] = {}
        self.steps_heard: dict[int, int] = {}
        self.explicit = self.has_loop = self._leaving = False
        self.thread = threading.main_thread().ident or 0
        self.callbacks: list[Callable[[], None]] = []
        self._rank, self._size, self._mailbox = rank, size, mailbox
        self._signal_came = self._reported = False
        self._steps: dict[int, int] = {}  # on rank 0: the present step of every rank
        self._bound: int | None = None  # this rank's step when it was asked: it goes no further
        self._last: int | None = None  # the last step of the job
        self._moving = threading.Lock()

    def listen(self, callback: Callable[[], None]) -> None:
        """Handle SIGTERM; ``callback`` runs after the last step. In the main thread."""
        if not self.callbacks:
            take(signal.SIGTERM, self._signalled)
        if callback not in self.callbacks:
            self.callbacks.append(callback)

    def forget(self, callback: Callable[[], None]) -> None:
        """Restore the handler of SIGTERM once no callback is left; in the main thread."""
        self.callbacks.remove(callback)
        if not self.callbacks:
            self.explicit = False
            give_back(signal.SIGTERM, self._signalled)

    def close(self) -> None:
        """Restore the previous handler of SIGTERM; in the main thread."""
        if self.callbacks:
            self.callbacks.clear()
            give_back(signal.SIGTERM, self._signalled)

    @property
    def follows_steps(self) -> bool:
        """Whether a SIGTERM could only be acted on if the steps are counted."""
        return bool(self.callbacks) and not self.explicit

    @property
    def searching(self) -> bool:
        """Whether the job stops at the next end of an iteration, which has to be found."""
        return self._due and not self.explicit

    @property
    def _due(self) -> bool:
        return self._last is not None and self.step >= self._last and not self._leaving

    def count(self, model: int | None = None) -> None:
        """Count a reduction of this model; after SIGTERM, wait until the last one is known."""
        with self._moving:
            self.step += 1
            bound = self._bound
        if model is not None and self.callbacks:
            self.latest[model] = self.step
        if bound is None or self._last is not None:
            return
        text = f"rank {self._rank} waits for all ranks to say which step they are in"
        with waiting(Facts(text)) as wait:
            while self._last is None:
                wait.check()
                threading.Event().wait(LOOK)

    def announce_step(self, model: int) -> None:
        """Tell all ranks, through rank 0, that this one has stepped with the latest gradients."""
        self._send([0], "stepped", model=model, step=self.latest.get(model, 0))

    def stepped(self) -> None:
        """A step is over; the job stops here only if there seems to be no loop around it."""
        if self.searching and not self.has_loop and self.step >= (self._last or 0) + NO_LOOP:
            self.leave("inside optimizer.step(), since it is called by no Python loop")

    def iteration_ended(self) -> None:
        """The program marks the end of an iteration; from now on the job stops nowhere else."""
        self.explicit = True
        if self.step == self._step_at_mark:
            self.count()
        self._step_at_mark = self.step
        if self._due:
            self.leave()

    def leave(self, doubt: str = "") -> None:
        """Run the callbacks and exit; ``doubt`` says why this may not be the end of an iteration.

        Raises:
            SystemExit: always.
        """
        if doubt and self._rank == 0:
            output.warn(
                f"SIGTERM: the job stops {doubt}. A resumed job may repeat or miss a part of an "
                f"iteration: call {name_of('hvd.end_of_iteration')}() where the job may stop."
            )
        self._leaving = True
        try:
            for callback in self.callbacks:
                callback()
        finally:
            self._leaving = False
        raise SystemExit(EXIT)

    def look(self) -> None:
        """From the watch's thread: tell rank 0 that the signal's handler has been called."""
        if self._signal_came and not self._reported:
            self._reported = True
            self._send([0], "terminate")

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """From the watch's thread: a message has come."""
        number = message.get("step")
        step = number if isinstance(number, int) else 0
        match message["kind"]:
            case "terminate" if self._rank == 0 and not self._steps:
                self._steps[0] = self._bind()
                self._send(range(1, self._size), "report")
                self._announce_last_step()
            case "report":
                self._send([0], "within", step=self._bind())
            case "within":
                self._steps[sender] = step
                self._announce_last_step()
            case "until":
                self._last = step
            case "stepped" if isinstance(model := message.get("model"), int):
                if step > self.steps_heard.get(model, 0):
                    self.steps_heard[model] = step
                    if self._rank == 0:
                        self._send(range(1, self._size), "stepped", model=model, step=step)

    def _bind(self) -> int:
        """The number of this rank's present step, beyond which it does not go from now on."""
        with self._moving:
            self._bound = self.step + 1
            return self._bound

    def _announce_last_step(self) -> None:
        if len(self._steps) == self._size:
            last = max(self._steps.values())
            self._send(range(1, self._size), "until", step=last)
            self._last = last

    def _send(self, ranks: Any, kind: str, **content: Any) -> None:
        others = [rank for rank in ranks if rank != self._rank]
        self._mailbox.send(others, kind, **content)
        if 0 in ranks and self._rank == 0:
            self.hear(0, {"kind": kind, **content})

    def _signalled(self, number: int, frame: FrameType | None) -> None:
        # The watch's thread sends the message: the main thread may hold the mailbox's lock now.
        self._signal_came = True
