"""What the engine asks of whoever may change its method, timing and codec during the job."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from gossip_hvd.buffer.device import Stopwatch
from gossip_hvd.engine.finite_vote import SharedFlag
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner


class FixedOptions:
    """Changes nothing and times nothing; the ``Tuner`` of ``auto/`` overrides it.

    A *choice* is the tuner's own description of some options. The engine only passes it on, and
    saves the result of its method ``stored``.

    Attributes:
        is_out_of_data: whether this rank only follows the steps of others, as in ``join``.
        script_reads_gradients: for ``FiniteVote``; a tuner tells all ranks of it.
        savings: the account of the choices so far, for an observer; None if there is none.
    """

    is_out_of_data = False
    savings: Any = None

    def __init__(self) -> None:
        self.script_reads_gradients = SharedFlag()

    @property
    def changes_options(self) -> bool:
        """Whether the options of the rounds may ever change."""
        return False

    @property
    def choice(self) -> Any:
        """The result of the last trials, for an observer; None before they have ended."""
        return None

    @property
    def chosen(self) -> Any:
        """The present choice; None before the first."""
        return None

    @property
    def slowed(self) -> bool:
        """See ``Context``."""
        return False

    # A step ------------------------------------------------------------------------------------

    def working(self) -> AbstractContextManager[None]:
        """Return a context for the engine's own work in the middle of a step."""
        return nullcontext()

    def backward_begins(self, stopwatch: Stopwatch | None) -> None:
        """Note that the first gradient of a step is ready; on a GPU, when ``stopwatch`` starts."""

    def run_round(self, round_: Steps) -> Steps:
        """Run the round that is due; the options may change after it."""
        return round_

    def skip_round(self) -> bool:
        """Try to count a round of the host library in place of ``run_round``; True if it has."""
        return False

    def program_resumes(self) -> None:
        """Note that a further exchange has followed the round, which is no computation."""

    def count_step(self, reductions: int) -> None:
        """Note that the optimizer steps after so many gradient reductions."""

    def finish_vote(self) -> Steps:
        """Complete the messages under way; all ranks must call."""
        return iter(())

    # Checkpoints, and nodes that join ----------------------------------------------------------

    def restart(self, rounds: RoundRunner, chosen: Any = None) -> None:
        """Go on with these rounds and this choice; all ranks must call, with nothing in flight."""

    def stored(self) -> list[Any]:
        """Return what a resumed job or a new node must know beside its choice, as plain values."""
        return []

    def take_over(self, stored: Sequence[Any]) -> None:
        """Go on from the result of ``stored``; ``restart`` must follow."""

    def copy_for(self, plain: Mapping[str, Any], rounds: RoundRunner) -> FixedOptions:
        """Return a copy that has given these rounds the choice of a saved state."""
        return self
