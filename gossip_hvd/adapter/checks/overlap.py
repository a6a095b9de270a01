"""Warns once of a job that is meant to overlap with backward, and blocks in most steps."""

from __future__ import annotations

from collections.abc import Callable

SURPLUS = 12
"""So many more steps must have blocked than overlapped, counted from the best point so far."""


class Overlap:
    """Counts the steps that send most of the model only after backward.

    Args:
        warn: takes a topic and a text.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn, self._surplus = warn, 0

    def backward_ended(self, blocked_by: str) -> None:
        """Count a step; the argument is why it blocks, and empty if it overlaps."""
        self._surplus = max(0, self._surplus + (1 if blocked_by else -1))
        if self._surplus == SURPLUS and blocked_by:
            self._warn(
                "overlap",
                f"most steps do not overlap with backward, since {blocked_by}. Results are right, "
                "but each step waits for the whole exchange. timing='delayed' overlaps with the "
                "next step instead, and timing='blocking' hides this warning.",
            )
