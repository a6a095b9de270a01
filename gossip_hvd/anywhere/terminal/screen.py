"""What a machine's terminal shows when a training starts.

Under ``run`` a training starts with three lines: which machines are there, what is trained with
which batch, and what this library adds. The code that knows a fact hands over a sentence, and
``anywhere/trainers/automatic/announcing.py`` decides when each line is complete.
"""

from __future__ import annotations

from typing import Literal

from gossip_hvd import messages

Line = Literal["batch", "memory"]
"""The second and the third of the lines at the start."""

_held: dict[Line, list[str]] = {}


def tell_at_start(line: Line, sentence: str) -> None:
    """Add a sentence to a line at the start, or print it now if that line is not being collected.

    Any rank may call this; one rank of each machine prints.
    """
    if line in _held:
        _held[line].append(sentence)
    else:
        messages.show(sentence, where="machine")


def collect_start_lines() -> None:
    """Keep the sentences of ``tell_at_start`` until ``show_start_line`` prints them."""
    _held["batch"] = []
    _held["memory"] = []


def show_start_line(line: Line, opening: str) -> None:
    """Print an opening sentence and the collected ones, unless this line was shown already."""
    if line in _held:
        messages.show(" ".join([opening, *_held.pop(line)]), where="machine")
