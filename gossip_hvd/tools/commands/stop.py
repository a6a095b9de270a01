"""``stop``: ends a job under ``run`` on all its machines, with a checkpoint."""

from __future__ import annotations

import argparse
import os
import signal
import time
from contextlib import suppress

from gossip_hvd.anywhere.rendezvous.run_folder import STATUS, STOP, TASK
from gossip_hvd.tools.commands.running import add_choice_of_job, chosen_job

NAME = "stop"
HELP = "end the job that run has started here on all its machines, with a checkpoint"
EXAMPLE = "gossip_hvd stop"

POLL = 0.2
"""Seconds between two looks whether the job has ended."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.add_argument("--no-wait", action="store_true", help="return before the job has ended")
    add_choice_of_job(parser)


def run(given: argparse.Namespace) -> int:
    """Request the stop, and wait until this machine's ``run`` has ended."""
    folder = chosen_job(given)
    task = folder.read(TASK)
    folder.write(STOP)
    if folder.read(STATUS) is None:
        print(
            "This machine is not training yet, so only its own program is ended. Use stop on the "
            "other machines too.",
            flush=True,
        )
        with suppress(ProcessLookupError):
            os.kill(task["pid"], signal.SIGTERM)
    else:
        print(
            f"All machines of the job at {task['meet']} save a checkpoint after one of the next "
            "steps, and stop. The same run commands resume it.",
            flush=True,
        )
    if not given.no_wait:
        while folder.is_running:
            time.sleep(POLL)
        print("The program has ended on this machine.")
    return 0
