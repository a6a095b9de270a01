"""Runs the user's command until it ends: passes signals on, shows the status, and restarts it."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType

from gossip_hvd.failures.output import say
from gossip_hvd.rendezvous.launching.attended import Attended
from gossip_hvd.rendezvous.run_folder import REFUSED, STATUS, STOP, TASK, UNFINISHED, RunFolder
from gossip_hvd.supervisor.display import FRESH, age_of, status_line

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
"""After these signals the program is not restarted."""

PASSED_ON = (*ENDING, signal.SIGUSR1, signal.SIGUSR2)

POLL = 0.1
"""Seconds between two looks at the program."""

RESTART_PAUSE = 1.0

LONG_START = 600.0
"""Seconds after which the user is told that the program still does not train with the others."""

NOT_ATTACHED = 2
"""The exit code if the program has ended without training together with the others."""

HOW_IT_ATTACHES = (
    "run attaches to Hugging Face's Trainer and to Lightning, in every Python that inherits its "
    "PYTHONPATH. That is not so with python -I, -E or -S, in a container that the command starts, "
    "or if a script replaces PYTHONPATH instead of adding to it."
)


class Supervisor:
    """The user's command on this machine.

    Args:
        command: the program and its arguments.
        variables: its environment.
        folder: of this run.
        restarts: how often it is started again after it has failed.
        interval: seconds between two lines with the job's status; 0 for none.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        folder: RunFolder,
        restarts: int,
        interval: float,
    ) -> None:
        self._command, self._variables, self._folder = command, variables, folder
        self._restarts, self._interval = restarts, interval or math.inf
        self._pending: list[int] = []  # signals that are not passed on yet
        self._ended_by: list[int] = []

    def run(self) -> int:
        """Return the exit code of the program's last start; 128 + n if signal n has ended it."""
        with self._taking_signals():
            code = self._run_once()
            for restart in range(1, self._restarts + 1):
                if not code or self._is_over or self._folder.read(REFUSED):
                    break
                say(
                    f"gossip_hvd: the program has ended with exit code {code}. It is started again "
                    f"(restart {restart} of {self._restarts}).\n"
                )
                self._folder.remove(STATUS)
                time.sleep(RESTART_PAUSE)
                if not self._is_over:
                    code = self._run_once()
        return self._conclude(code)

    @property
    def _is_over(self) -> bool:
        return bool(self._ended_by or self._folder.read(STOP))

    def _conclude(self, code: int) -> int:
        if code:  # torchrun exits with 1 whatever has ended its ranks.
            is_refused = self._folder.read(REFUSED)
            return (
                128 + self._ended_by[0] if self._ended_by else NOT_ATTACHED if is_refused else code
            )
        if self._is_over:
            return 0
        if self._folder.read(STATUS) is None:
            say(
                "gossip_hvd: the program has ended, but it has trained nothing together with the "
                f"other machines. {HOW_IT_ATTACHES}\n"
            )
            return NOT_ATTACHED
        for marker in self._folder.read(UNFINISHED) or ():
            with suppress(OSError):
                Path(marker).unlink()
        return 0

    def _run_once(self) -> int:
        with Attended(self._command, self._variables, reads=True) as program:
            began = shown_at = time.monotonic()
            while True:
                with suppress(subprocess.TimeoutExpired):
                    code = program.process.wait(POLL)
                    break
                while self._pending:
                    self._pass_on(self._pending.pop(0), program)
                if (now := time.monotonic()) >= shown_at + self._interval:
                    self._show_status(shown_at - began, now - began)
                    shown_at = now
        if self._folder.read(STATUS) is not None:  # A restart goes on from what this start saved.
            with suppress(OSError):
                self._folder.write(TASK, self._folder.read(TASK) | {"fresh": False})
        return code if code >= 0 else 128 - code

    def _show_status(self, shown_after: float, seconds: float) -> None:
        status = self._folder.read(STATUS)
        if status is None and shown_after < LONG_START <= seconds:
            say(
                f"gossip_hvd: after {seconds / 60:.0f} minutes, the program has not begun to train "
                "with the other machines. If it is training, it does so alone. "
                f"{HOW_IT_ATTACHES}\n"
            )
        elif status is not None and age_of(status) < FRESH:
            say(f"\ngossip_hvd: {status_line(status)}\n")  # A progress bar leaves its line open.

    def _pass_on(self, number: int, program: Attended) -> None:
        """Send a signal to the program; SIGTERM goes to its first rank if that is training.

        The rank then saves with all others and leaves, whereas a launcher would end it too soon.
        """
        status = self._folder.read(STATUS)
        if number in ENDING and self._ended_by.count(number) > 1:
            program.end()
        elif number == signal.SIGTERM and status is not None and age_of(status) < FRESH:
            try:
                os.kill(status["pid"], number)
            except OSError:
                program.signal(number)
        else:
            program.signal(number)

    def _signalled(self, number: int, frame: FrameType | None) -> None:
        self._ended_by += [number] * (number in ENDING)
        self._pending.append(number)

    @contextmanager
    def _taking_signals(self) -> Iterator[None]:
        """Under nohup, SIGHUP stays ignored."""
        is_detached = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        taken = [one for one in PASSED_ON if not (is_detached and one == signal.SIGHUP)]
        before = {one: signal.signal(one, self._signalled) for one in taken}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
