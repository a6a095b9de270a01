"""Observes an engine, and warns of loops that defeat its method; it changes no result."""

from __future__ import annotations

from collections import deque

from gossip_hvd import messages
from gossip_hvd.engine.rounds import RoundRunner

RESTARTS, WITHIN = 5, 500
"""So many restarts within so many rounds are worth a warning."""


class LoopChecks:
    """Counts restarts, and warns of them once, if ``enabled``."""

    def __init__(self, rounds: RoundRunner, *, enabled: bool = True) -> None:
        self._rounds, self._enabled = rounds, enabled
        self._restarts: deque[int] = deque(maxlen=RESTARTS)

    def note_restart(self) -> None:
        """Warn if edits of the weights restart the method often."""
        self._restarts.append(self._rounds.scheduler.reductions)
        span = self._restarts[-1] - self._restarts[0]
        speaks = self._enabled and self._rounds.ctx.rank == 0
        if speaks and len(self._restarts) == RESTARTS and span <= WITHIN:
            messages.warn(
                "restarts",
                f"the program has changed the weights outside optimizer.step() {RESTARTS} times in "
                f"{span + 1} rounds, as Embedding(max_norm=...) and Lookahead do. Each time method "
                f"{self._rounds.method.name!r} starts again and loses its state, such as the outer "
                "momentum. Apply a constraint to the whole tensor after every step, as in "
                "optimizer.gossip.after_mixing, or use a method without such state, like "
                "'local_sgd' or 'crossover'.",
                once_for=self,
            )
