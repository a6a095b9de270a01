"""``status``: shows how fast each machine of a job under ``run`` trains."""

from __future__ import annotations

import argparse
import json

from gossip_hvd.commands.running import add_choice_of_job, chosen_job
from gossip_hvd.commands.tables import show
from gossip_hvd.rendezvous.run_folder import STATUS, STOP, TASK
from gossip_hvd.supervisor.display import COLUMNS, FRESH, age_of, job_summary, status_rows

NAME = "status"
HELP = "show the step, speed and traffic of each machine of the job that run has started here"
EXAMPLE = "gossip_hvd status --json"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    add_choice_of_job(parser)


def run(given: argparse.Namespace) -> int:
    """Print the status."""
    folder = chosen_job(given)
    meet, status = (folder.read(TASK) or {}).get("meet"), folder.read(STATUS)
    state = "stopping" if folder.read(STOP) else "training" if status else "starting"
    age = status and age_of(status)
    if given.json:
        numbers = {name: status and status[name] for name in ("samples_per_second", "speedup")}
        machines = status["machines"] if status else []
        found = {"meet": meet, "state": state, "age_seconds": age, **numbers, "machines": machines}
        print(json.dumps(found, indent=2))
    elif status is None:
        print(
            f"The job at {meet} is starting: this machine waits for others, or loads its program."
        )
    else:
        notes = f"The {job_summary(status)}."
        if age > FRESH:
            notes += (
                f" These numbers are {age:.0f} s old: the program has ended its training, or hangs."
            )
        show(f"The job at {meet} is {state}", COLUMNS, status_rows(status), notes=notes)
    return 0
