"""``postmortem``: which rank stopped first, and why, from the records of a job that ended."""

from __future__ import annotations

import argparse

from gossip_hvd.failures.postmortem import as_json, as_text, examine
from gossip_hvd.tools.commands.arguments import home_path

NAME = "postmortem"
HELP = "say which rank stopped first, from its records"
EXAMPLE = "GOSSIP_HVD_RECORD_DIR=records horovodrun …; python -m gossip_hvd postmortem records"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.add_argument(
        "folder", type=home_path, metavar="DIR", help="the folder that GOSSIP_HVD_RECORD_DIR named"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(given: argparse.Namespace) -> int:
    """Print the findings."""
    report = examine(given.folder)
    print(as_json(report) if given.json else as_text(report))
    return 0
