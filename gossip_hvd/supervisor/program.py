"""Runs the user's command until it ends: passes signals on, restarts it, and says how it ended."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from gossip_hvd.failures.hang_up import discard_closed_output, tolerate_closed_output
from gossip_hvd.failures.output import say
from gossip_hvd.rendezvous.launching.attended import Attended
from gossip_hvd.rendezvous.run_folder import (
    ERROR,
    INTERRUPTED,
    REFUSED,
    STATUS,
    STOP,
    TASK,
    TOTALS,
    TRANSFER,
    UNFINISHED,
    RunFolder,
)
from gossip_hvd.supervisor import display
from gossip_hvd.supervisor.other_machines import OtherMachines
from gossip_hvd.supervisor.signals import Signals
from gossip_hvd.supervisor.startup import OF_LAUNCHERS, SAME_FAILURE

FORCING = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)
"""If one of these comes a second time, the program is ended without waiting for its checkpoint."""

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
        others: the ``run`` commands of the other machines, which are told how the program ends.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        folder: RunFolder,
        restarts: int,
        others: OtherMachines,
    ) -> None:
        self._command = command
        self._variables = variables
        self._folder = folder
        self._restarts = restarts
        self._others = others
        self._was_fresh = bool(folder.read(TASK)["fresh"])
        self._signals = Signals()

    def run(self) -> int:
        """Return the exit code of the program's last start; 128 + n if signal n has ended it."""
        tolerate_closed_output()
        with self._signals:
            code = self._run_once()
            for restart in range(1, self._restarts + 1):
                if not code or self._is_over or self._folder.read(REFUSED):
                    break
                self._tell_everyone(
                    f"{self._failure(code)} It is started again (restart {restart} of "
                    f"{self._restarts})."
                )
                self._folder.remove(STATUS)
                self._folder.remove(ERROR)
                self._folder.remove(TRANSFER)
                time.sleep(RESTART_PAUSE)
                if not self._is_over:
                    code = self._run_once()
        return self._conclude(code)

    @property
    def _is_over(self) -> bool:
        return bool(self._signals.ending or self._folder.read(STOP))

    @property
    def _has_trained(self) -> bool:
        return self._folder.read(STATUS) is not None

    def _current_status(self) -> display.Status | None:
        """Return the job's status if the program is a running part of the job."""
        status = self._folder.read(STATUS)
        if status is None or display.age_of(status) >= display.FRESH:
            return None
        return dict(status)

    # While the program runs --------------------------------------------------------------------

    def _run_once(self) -> int:
        warn_at = time.monotonic() + LONG_START
        discard_closed_output()
        with Attended(self._command, self._variables, reads=True, supervised=True) as program:
            while (code := program.process.poll()) is None:
                time.sleep(POLL)  # ``Popen.wait`` would wake seven times as often.
                for number in self._signals.take_undelivered():
                    self._pass_on(number, program)
                self._show_news()
                if time.monotonic() >= warn_at:
                    warn_at = float("inf")
                    self._warn_unless_training()
        if self._has_trained:  # A restart goes on from what this start saved.
            with suppress(OSError):
                self._folder.write(TASK, self._folder.read(TASK) | {"fresh": False})
        return code if code >= 0 else 128 - code

    def _show_news(self) -> None:
        """Print what the other machines report.

        A program that trains prints the lines itself, since only it can move its progress bar.
        """
        for text in self._others.news(is_training=self._has_trained):
            with suppress(OSError):
                self._folder.post_message(text)
        if self._current_status() is None:
            for text in self._folder.take_messages():
                say(f"gossip_hvd: {text}\n")

    def _warn_unless_training(self) -> None:
        if not self._has_trained:
            say(
                f"\ngossip_hvd: after {LONG_START / 60:.0f} minutes, the program has not begun to "
                "train with the other machines. If it is training, it does so alone. "
                f"{HOW_IT_ATTACHES}\n"
            )

    # Signals -----------------------------------------------------------------------------------

    def _pass_on(self, number: int, program: Attended) -> None:
        """Let a program that trains save with the others and leave; else send it the signal.

        SIGTERM and SIGHUP go to the first rank, since a launcher would end the ranks before they
        have saved.
        """
        status = self._current_status()
        if number == signal.SIGINT:
            with suppress(OSError):
                self._folder.write(INTERRUPTED)
        if number in FORCING and self._signals.received.count(number) > 1:
            program.signal(number)
            program.end()
        elif number == signal.SIGINT and status is not None and status["can_save"]:
            pass  # The first rank finds the file; see ``adapter/status.py``.
        elif number in (signal.SIGTERM, signal.SIGHUP) and status is not None:
            try:
                os.kill(status["pid"], number)
            except OSError:
                program.signal(number)
        else:
            program.signal(number)

    # The end -----------------------------------------------------------------------------------

    def _conclude(self, code: int) -> int:
        """Print the last line, and return the exit code; torchrun's is 1 whatever has happened."""
        if self._is_over:
            if code and self._error() and not self._error().startswith(OF_LAUNCHERS):
                self._tell_everyone(self._failure(code))  # Its checkpoint may be missing.
            self._report_stop()
            if code and self._signals.ending:
                return 128 + self._signals.ending
            return code
        if code and self._folder.read(REFUSED):
            self._others.tell(f"was refused: {self._folder.read(REFUSED)}")
            return NOT_ATTACHED
        if code:
            self._tell_everyone(self._failure(code))
            return code
        if not self._has_trained:
            self._tell_everyone(
                "has ended, but it has trained nothing together with the other machines.",
                here=HOW_IT_ATTACHES,
            )
            return NOT_ATTACHED
        for marker in self._folder.read(UNFINISHED) or ():
            with suppress(OSError):
                Path(marker).unlink()
        if totals := self._folder.read(TOTALS):
            say(f"gossip_hvd: {display.end_line(totals)}\n")
        return 0

    def _report_stop(self) -> None:
        command = "the same command"
        if self._was_fresh and self._has_trained:
            command += " without --fresh"
        if number := self._signals.ending:
            cause = "Ctrl-C" if number == signal.SIGINT else signal.Signals(number).name
            self._others.tell(f"was ended by {cause}.")
            say(
                f"\ngossip_hvd: ended by {cause}. To resume, type {command}: this machine then "
                "joins the others, or starts from its last checkpoint if they have ended too.\n"
            )
        else:
            done = display.steps_and_time(self._folder.read(TOTALS))
            say(f"gossip_hvd: stopped after {done}. To resume, type {command} on all machines.\n")

    def _error(self) -> str:
        """Return the exception that has ended the program; a helper's may be long past."""
        error = self._folder.read(ERROR)
        if error is None or time.time() - error["time"] > 2 * SAME_FAILURE:
            return ""
        return f"{error['text']}"

    def _failure(self, code: int) -> str:
        """Say how the program has failed, as the rest of a sentence about it."""
        if error := self._error():
            return f"has ended with exit code {code} ({error})."
        return f"has ended with exit code {code}."

    def _tell_everyone(self, predicate: str, here: str = "") -> None:
        """Say what "the program" has done, on all terminals; ``here`` is for this one only."""
        self._others.tell(predicate)
        say(f"\ngossip_hvd: the program {predicate} {here}".rstrip() + "\n")
