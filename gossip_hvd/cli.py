"""Runs programs on several machines; plans, simulates and measures; explains why a job ended."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from io import TextIOWrapper

from gossip_hvd import __version__
from gossip_hvd.errors import GossipError
from gossip_hvd.tools.bare_job import launched
from gossip_hvd.tools.commands import (
    Command,
    bench,
    info,
    launch,
    peers,
    plan,
    postmortem,
    report,
    run,
    secret,
    simulate,
    status,
    stop,
)

COMMANDS: tuple[Command, ...] = (
    run,
    status,
    stop,
    plan,
    bench,
    simulate,
    peers,
    launch,
    secret,
    report,
    info,
    postmortem,
)

EXIT_CODES = (
    "exit codes: 0 done; 1 a test has failed, a simulated training has diverged, or the output was "
    "not read to its end; 2 wrong arguments or settings, or a file that cannot be read or written; "
    "3 a job of launch has ended without some of its nodes; 130 interrupted. Otherwise "
    "run, launch and bench end with the code of what they have started."
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; returns the exit code, one of ``EXIT_CODES``."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="replace")  # Not every terminal has every letter.
    try:
        given = _parser().parse_args(arguments)
        code: int = given.run(given)
        sys.stdout.flush()
    except SystemExit as end:  # of argparse; of rich, if nobody reads its output
        return end.code if isinstance(end.code, int) else 2
    except GossipError as error:
        print(f"gossip_hvd: {error}", file=sys.stderr)
        return 2
    except (KeyboardInterrupt, OSError, MemoryError) as error:
        if launched():
            raise  # so that all ranks end
        return _code_of(error)
    return code


def _code_of(error: KeyboardInterrupt | OSError | MemoryError) -> int:
    """The exit code after an error that is not ours; says what has happened."""
    if isinstance(error, KeyboardInterrupt):
        return 130
    if isinstance(error, MemoryError):
        print(f"gossip_hvd: out of memory: ask for a smaller size. {error}", file=sys.stderr)
        return 2
    if isinstance(error, BrokenPipeError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes at its end.
        return 1
    place = f"{error.filename}: " if error.filename else ""
    print(f"gossip_hvd: {place}{error.strerror or error}.", file=sys.stderr)
    return 2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m gossip_hvd", description=__doc__, epilog=EXIT_CODES
    )
    parser.add_argument("-V", "--version", action="version", version=f"gossip_hvd {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for command in COMMANDS:
        its = commands.add_parser(
            command.NAME,
            help=command.HELP,
            description=f"{command.HELP[0].upper()}{command.HELP[1:]}.",
            epilog=f"example: {command.EXAMPLE}",
            formatter_class=_Help,
        )
        command.add_arguments(its)
        its.set_defaults(run=command.run)
    return parser


class _Help(argparse.HelpFormatter):
    """Leaves an example on one line, so that it can be copied."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return text if text.startswith("example: ") else super()._fill_text(text, width, indent)
