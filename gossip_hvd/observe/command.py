"""The command line of this process, as it may stand in a report that is passed on."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import PurePath

from gossip_hvd.failures.redaction import redacted, redacted_arguments


def command_line(arguments: Sequence[str]) -> str:
    """The arguments as one line, without secrets."""
    program = [PurePath(name).name for name in arguments[:1]]
    line = shlex.join([*program, *redacted_arguments(arguments[1:])])
    return line.encode(errors="replace").decode()


def redacted_again(line: str) -> str:
    """A recorded command line without secrets; earlier releases recognized fewer of them."""
    try:
        return command_line(shlex.split(line))
    except ValueError:
        return redacted(line)
