"""``status``: shows how fast each machine of a job under ``run`` trains."""

from __future__ import annotations

import argparse
import json

from gossip_hvd.anywhere.rendezvous.run_folder import STATUS, STOP, TASK, TRANSFER
from gossip_hvd.anywhere.supervisor.display import COLUMNS, FRESH, Status, age_of, status_rows
from gossip_hvd.anywhere.terminal.status_lines import verdict
from gossip_hvd.job.transfers import describe_transfer
from gossip_hvd.quantities import figure
from gossip_hvd.tools.commands.running import add_choice_of_job, chosen_job
from gossip_hvd.tools.commands.tables import show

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
    meet = (folder.read(TASK) or {}).get("meet")
    status = folder.read(STATUS)
    transfer = folder.read(TRANSFER)
    state = "training" if status else "starting"
    if status and status.get("lacks_rows"):
        state = "waiting"
    if folder.read(STOP):
        state = "stopping"
    if given.json:
        found = {
            "meet": meet,
            "state": state,
            "age_seconds": status and age_of(status),
            "samples_per_second": status and status["samples_per_second"],
            "speedup": status and status["speedup"],
            "machines": status["machines"] if status else [],
            "transfer": transfer,
        }
        print(json.dumps(found, indent=2))
        return 0
    if status is None:
        print(
            f"The job at {meet} is starting: this machine waits for others, or loads its program."
        )
    else:
        title = f"The job at {meet} is {state}: {verdict(status)}"
        show(title, COLUMNS, status_rows(status), notes=_notes(status))
    if transfer:
        print(f"This machine is {describe_transfer(transfer)}")
    return 0


def _notes(status: Status) -> str:
    sentences = []
    if status["samples_per_second"] is not None:
        sentences.append(f"The job trains on {figure(status['samples_per_second'], 3)} samples/s.")
    if age_of(status) > FRESH:
        sentences.append(
            f"These numbers are {age_of(status):.0f} s old: the program has ended its training, or "
            "hangs."
        )
    return " ".join(sentences)
