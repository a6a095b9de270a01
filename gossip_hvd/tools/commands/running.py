"""Finds the ``run`` command on this machine that ``status`` or ``stop`` means."""

from __future__ import annotations

import argparse
import tempfile

from gossip_hvd.addresses import read_addresses
from gossip_hvd.anywhere.rendezvous.run_folder import TASK, RunFolder, running_here
from gossip_hvd.anywhere.sockets.channel import Endpoint
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.commands.arguments import whole


def add_choice_of_job(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments that choose among several jobs."""
    add = parser.add_argument
    add("--meet", metavar="HOST:PORT", help="that of the job, if several run on this machine")
    add("--pid", type=whole(most=1 << 32), help="that of its run command, if --meet is ambiguous")


def chosen_job(given: argparse.Namespace) -> RunFolder:
    """Return the folder of the one job that fits the arguments.

    Raises:
        ConfigError: if there is none, or several.
    """
    tasks = {folder: task for folder in running_here() if (task := folder.read(TASK))}
    if not tasks:
        raise ConfigError(
            "no job of `gossip_hvd run` runs on this machine. Use this command on one of the job's "
            f"machines, as the same user and with the same TMPDIR (here {tempfile.gettempdir()})."
        )
    try:
        meet = given.meet and f"{Endpoint(*read_addresses(given.meet)[0])}"
    except ValueError:
        raise ConfigError(f"--meet {given.meet}: expected HOST:PORT, as given to run.") from None
    found = [
        folder
        for folder, task in tasks.items()
        if meet in (None, task["meet"]) and given.pid in (None, task["pid"])
    ]
    if len(found) != 1:
        choices = "; ".join(f"--meet {one['meet']} --pid {one['pid']}" for one in tasks.values())
        problem = "several jobs run" if found else "no such job runs"
        raise ConfigError(f"{problem} on this machine. Choose one of these: {choices}.")
    return found[0]
