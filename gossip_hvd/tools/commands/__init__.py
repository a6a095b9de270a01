"""What can a user ask on the command line?

Each file is one command: its name, one sentence of help, an example, its arguments, and ``run``,
which returns the exit code.
"""

from __future__ import annotations

import argparse
from typing import Protocol


class Command(Protocol):
    """What ``cli`` expects of a module in this folder."""

    NAME: str
    HELP: str
    EXAMPLE: str

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Declare the command's arguments."""

    def run(self, given: argparse.Namespace) -> int:
        """Run the command; returns the exit code."""
