"""Runs the user's command until it ends: passes signals on, restarts it, and says how it ended.

| the program | by default | with ``--restart N`` |
|---|---|---|
| was cut off from the job | returns when the job answers | the same, unless N is 0 |
| has failed while training | the same, up to three times | restarts at once, up to N times |
| has failed before or after | ends | restarts at once, up to N times |
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.launching.attended import Attended
from gossip_hvd.anywhere.rendezvous.run_folder import (
    CUT_OFF,
    EARLIER_SEED,
    ERROR,
    INTERRUPTED,
    LEFT,
    REFUSED,
    STATUS,
    STOP,
    TASK,
    TOTALS,
    TRANSFER,
    UNFINISHED,
    RunFolder,
)
from gossip_hvd.anywhere.supervisor import display
from gossip_hvd.anywhere.supervisor.job_search import search_for_job
from gossip_hvd.anywhere.supervisor.other_machines import OtherMachines
from gossip_hvd.anywhere.supervisor.signals import ENDING, Signals
from gossip_hvd.anywhere.supervisor.startup import OF_LAUNCHERS, SAME_FAILURE
from gossip_hvd.errors import GossipError
from gossip_hvd.failures.hang_up import discard_closed_output, tolerate_closed_output
from gossip_hvd.output_streams import say
from gossip_hvd.settings import setting

FORCING = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)
"""If one of these comes a second time, the program is ended without waiting for its checkpoint."""

POLL = 0.1
"""Seconds between two looks at the program."""

RESTART_PAUSE = 1.0

DEFAULT_RESTARTS = 3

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
        restarts: how often it is started again after it has failed; None for the default.
        others: the ``run`` commands of the other machines, which are told how the program ends.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        folder: RunFolder,
        restarts: int | None,
        others: OtherMachines,
    ) -> None:
        self._command = command
        self._variables = variables
        self._folder = folder
        self._restarts = restarts
        self._others = others
        self._was_fresh = bool(folder.read(TASK)["fresh"])
        self._signals = Signals()
        self._failures = 0
        self._machines = 0  # that trained together when this one last did
        self._is_returning = False  # whether the program was started for a job that had answered

    def run(self) -> int:
        """Return the exit code of the program's last start; 128 + n if signal n has ended it."""
        tolerate_closed_output()
        with self._signals:
            code = self._run_once()
            while code and self._prepare_restart(code):
                restarted_code = self._run_once()
                if self._is_too_late:
                    messages.show("the job has ended on the other machines meanwhile.")
                    break
                code = restarted_code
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

    # Restarts ----------------------------------------------------------------------------------

    def _prepare_restart(self, code: int) -> bool:
        """Return whether the program is started again after this failure, once it is time."""
        if self._is_over or self._restarts == 0 or self._folder.read(REFUSED):
            return False
        if self._was_cut_off():
            messages.show("this machine returns to the job as soon as it reaches the others.")
            is_due = self._wait_for_job(may_resume=True)
        else:
            is_due = self._count_failure(code)
        if not is_due or self._is_over:
            return False
        for name in (STATUS, ERROR, TRANSFER, CUT_OFF, LEFT):
            self._folder.remove(name)
        return True

    def _was_cut_off(self) -> bool:
        """Return whether the network has ended the program, and no error of one of its ranks."""
        error = self._error()
        if self._is_returning and not self._has_trained and error.startswith("PeerLostError"):
            return True
        cut_off_at = self._folder.read(CUT_OFF)
        if cut_off_at and error:  # Its type says little, since frameworks wrap exceptions.
            return bool(cut_off_at <= self._folder.read(ERROR)["time"])
        return bool(cut_off_at)

    def _count_failure(self, code: int) -> bool:
        """Return whether a program that has failed by itself gets another start."""
        limit = self._restarts or DEFAULT_RESTARTS
        self._failures += 1
        if self._failures > limit:
            return False
        count = f"(restart {self._failures} of {limit})"
        if self._restarts:
            self._tell_everyone(f"{self._failure(code)} It is started again {count}.")
            self._is_returning = False
            time.sleep(RESTART_PAUSE)
            return True
        if not self._has_crashed_in_job(code):
            return False
        self._tell_everyone(f"{self._failure(code)} It returns if the job goes on {count}.")
        return self._wait_for_job(may_resume=self._machines == 1)

    def _has_crashed_in_job(self, code: int) -> bool:
        """Return whether the program has trained with others, and nobody has meant it to end."""
        totals = self._folder.read(TOTALS)
        if not (totals and totals["steps"] and totals["most_machines"] > 1):
            return False
        return not (self._folder.read(LEFT) or code - 128 in (*ENDING, *self._signals.received))

    def _wait_for_job(self, *, may_resume: bool) -> bool:
        """Wait until the other machines answer; returns False if there is no job to return to.

        Args:
            may_resume: whether all start from their checkpoints if it turns out that none trains.
                Programs that have failed together would only fail again.
        """
        self._folder.remove(STATUS)
        time.sleep(RESTART_PAUSE)
        search = search_for_job()
        while not search.done():
            self._show_news()
            if self._is_over:
                return False
            if self._have_others_ended:
                messages.show("the job has ended on the other machines.")
                return False
            time.sleep(POLL)
        try:
            waiting = search.result().peers
        except GossipError as error:
            messages.show(str(error))
            return False
        if waiting:
            self._others.replace(waiting)
            # If further machines have joined, those may be training on.
            if not may_resume or len(waiting) < self._other_machines:
                messages.show("the program has ended on the other machines too.")
                return False
        self._is_returning = True
        return True

    @property
    def _other_machines(self) -> int:
        totals = self._folder.read(TOTALS) or {}
        return int(max(setting("MACHINES"), totals.get("most_machines", 0))) - 1

    @property
    def _have_others_ended(self) -> bool:
        return self._others.ended >= self._other_machines

    @property
    def _is_too_late(self) -> bool:
        """Whether the job has ended while the program was loading to return to it."""
        return self._is_returning and not self._has_trained and self._have_others_ended

    # While the program runs --------------------------------------------------------------------

    def _run_once(self) -> int:
        """Run the program, a second time if it finds that it must resume with another seed."""
        code = self._run_program()
        task, seed = self._folder.read(TASK), self._folder.read(EARLIER_SEED)
        if seed is None or self._is_over:
            return code
        self._folder.write(TASK, task | {"seed": seed, "has earlier seed": True})
        for name in (STATUS, ERROR, LEFT, EARLIER_SEED):
            self._folder.remove(name)
        return self._run_program()

    def _run_program(self) -> int:
        warn_at = time.monotonic() + LONG_START
        discard_closed_output()
        with Attended(self._command, self._variables, reads=True, supervised=True) as program:
            while (code := program.process.poll()) is None:
                time.sleep(POLL)  # ``Popen.wait`` would wake seven times as often.
                for number in self._signals.take_undelivered():
                    self._pass_on(number, program)
                self._count_machines()
                self._show_news()
                if self._is_too_late:
                    program.end()
                if time.monotonic() >= warn_at:
                    warn_at = float("inf")
                    self._warn_unless_training()
        if self._has_trained:  # A restart goes on from what this start saved.
            with suppress(OSError):
                self._folder.write(TASK, self._folder.read(TASK) | {"fresh": False})
        return code if code >= 0 else 128 - code

    def _count_machines(self) -> None:
        if totals := self._folder.read(TOTALS):
            machines = totals["machines"]
            if machines > max(1, self._machines):
                self._others.forget_ended()
            self._machines = machines

    def _show_news(self) -> None:
        """Print what the other machines report.

        A program that trains prints the lines itself, since only it can move its progress bar.
        """
        for text in self._others.news(is_training=self._machines > 0):
            with suppress(OSError):
                self._folder.post_message(text)
        if self._current_status() is None:
            for text in self._folder.take_messages():
                messages.show(text)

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
            pass  # The first rank finds the file; see ``anywhere/terminal/status.py``.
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
            remedy = "If the job still runs, type the same command to return to it."
            self._tell_everyone(self._failure(code), here=remedy if self._was_cut_off() else "")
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
            messages.show(display.end_line(totals))
        return 0

    def _report_stop(self) -> None:
        command = "the same command"
        if self._was_fresh and not self._folder.read(TASK)["fresh"]:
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
            messages.show(f"stopped after {done}. To resume, type {command} on all machines.")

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
