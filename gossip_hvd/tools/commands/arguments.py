"""Numbers and files on the command line: a wrong one is refused before anything begins."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from pathlib import Path

import psutil

from gossip_hvd import quantities
from gossip_hvd.errors import ConfigError
from gossip_hvd.quantities import read_in_range, read_short_time, read_size

MOST = 10**6
"""Of anything that is counted, unless its command has a lower limit."""

SEGMENTS = 10_000
"""The most segments that a command takes."""

PROCESSES = 1024
"""The most ranks that a command starts on one machine."""


def whole(least: int = 1, most: int = MOST) -> Callable[[str], int]:
    """Reads a whole number from ``least`` to ``most``."""

    def read(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            value = least - 1
        if not least <= value <= most:
            raise _wrong(text, f"a whole number from {least} to {most}")
        return value

    return read


def require_at_most(count: int, most: int, what: str, remedy: str) -> None:
    """Refuse a size that follows from several arguments.

    Raises:
        ConfigError: states the limit.
    """
    if count > most:
        raise ConfigError(f"{count:,} {what}: the limit is {most:,}. {remedy}")


def require_memory(nbytes: float, what: str, remedy: str) -> None:
    """Refuse what needs more bytes than this machine has.

    Raises:
        ConfigError: states both.
    """
    there = psutil.virtual_memory().total
    if nbytes > there:
        raise ConfigError(
            f"{what} would take {quantities.amount(nbytes)} of memory or more: the limit is this "
            f"machine's {quantities.amount(there)}. {remedy}"
        )


def amount(least: float = 0.0, most: float = 1e9) -> Callable[[str], float]:
    """Reads a number from ``least`` to ``most``."""

    def read(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = float("nan")
        if not least <= value <= most:
            raise _wrong(text, f"a number from {least:g} to {most:g}")
        return value

    return read


def megabytes(text: str) -> float:
    """Reads a number of megabytes, or a size with its unit."""
    expected = "a number of megabytes, or a size such as 350MB or 1.5GiB"
    return _quantity(read_size, text, "MB", expected)


def milliseconds(text: str) -> float:
    """Reads a number of milliseconds, or a time with its unit."""
    expected = "a number of milliseconds, or a time such as 120ms or 1.5s"
    return _quantity(read_short_time, text, "ms", expected)


def _quantity(read: Callable[[str, str], float], text: str, unit: str, expected: str) -> float:
    try:
        return read_in_range(lambda one: read(one, unit), text, expected, lambda got: got <= 1e9)
    except ConfigError as error:
        raise argparse.ArgumentTypeError(f"{error}") from None


def home_path(text: str) -> Path:
    """Reads the name of a file or folder; a shell leaves the ~ of ``--json=~/a`` as it is."""
    return Path(os.path.expanduser(text))


def new_file(text: str) -> Path:
    """Reads the name of a file that will be written after a long computation."""
    path = home_path(text)
    if problem := refusal(path):
        raise argparse.ArgumentTypeError(problem)
    return path


def refusal(path: Path) -> str:
    """Why a file cannot be written; empty if it can."""
    folder = path.absolute().parent
    if not folder.is_dir():
        return f"{path}: there is no folder {path.parent}."
    if path.is_dir():
        return f"{path}: this is a folder; expected the name of a file."
    if not os.access(path if path.exists() else folder, os.W_OK):
        return f"{path}: you may not write there."
    return ""


def _wrong(text: str, expected: str) -> argparse.ArgumentTypeError:
    return argparse.ArgumentTypeError(f"{text!r:.50}: expected {expected}.")
