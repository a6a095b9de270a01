"""``secret``: prints a new random value for ``GOSSIP_HVD_SECRET``."""

from __future__ import annotations

import argparse

from gossip_hvd.anywhere.sockets.secret import new_secret

NAME = "secret"
HELP = "print a new secret, by which the machines of a job recognize each other"
EXAMPLE = "export GOSSIP_HVD_SECRET=$(python -m gossip_hvd secret)"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments; it has none."""


def run(given: argparse.Namespace) -> int:
    """Print the secret."""
    print(new_secret())
    return 0
