"""The points at which rounds ask their membership, and its answers if the nodes never change.

``RoundRunner.run`` is the only control flow of a round. It calls ``begin_round``, ``apply_update``
and ``end_round``; a membership may wait in them, but never skips or repeats anything. If the nodes
change, ``guard`` drops the whole operation, and the scheduler says again which rounds are due.
``anywhere/elastic/engine.py`` has the membership of a fault-tolerant job.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.update import Update
from gossip_hvd.failures.waits import Subject

T = TypeVar("T")


class FixedNodes:
    """The membership of an engine whose nodes never change.

    Attributes:
        keeps_state: whether the method's state goes on when nodes change. Then each round is
            applied as a whole, by ``apply_update``, before the next one begins.
    """

    keeps_state = False

    @property
    def catching_up(self) -> bool:
        """Whether a node that has joined still gets the method's state."""
        return False

    def attach(self, engine: Any, control: Any) -> None:
        """Take the ``Engine`` whose membership this is and its ``EngineControl``; it calls this."""

    def newest(self) -> AbstractContextManager[None]:
        """Return a context in which the engine has the newest nodes, and they cannot change."""
        return nullcontext()

    def guard(self, steps: Steps, rest: Callable[[], Steps] | None = None) -> Steps:
        """Run an operation of the engine; if nodes change meanwhile, ``rest`` in its place."""
        return steps

    # The points of a round, in their order -----------------------------------------------------

    def may_start(self, number: int) -> bool:
        """Whether this round may start now, during backward, before it is due."""
        return True

    def begin_round(self, number: int) -> Steps:
        """Wait until this round, which is due, may be sent or skipped."""
        return iter(())

    def apply_update(self, update: Update, steps: Steps) -> Steps:
        """Run ``steps``, which wait for the messages of a round and apply them to the model."""
        return steps

    def end_round(self, number: int) -> Steps:
        """Note that this round is complete, or travels in the background if it is delayed."""
        return iter(())

    # Operations of all nodes -------------------------------------------------------------------

    def transaction(self, steps: Generator[Subject, None, T]) -> Generator[Subject, None, T]:
        """Run an exchange of all ranks, which returns on all that remain or on none of them."""
        return steps

    def together(
        self,
        drain: Callable[[], Steps],
        operation: Callable[[], Steps],
        afterwards: Callable[[], Steps],
    ) -> Steps:
        """Drain, run an operation that all nodes have to complete, and then one inside the node."""
        yield from drain()
        yield from operation()
        yield from afterwards()

    def before_mean(self) -> None:
        """Note that the operation of ``together`` is about to replace the weights by their mean."""

    def after_drain(self) -> Steps:
        """Complete what the membership itself has under way; no round is in flight."""
        return iter(())

    # Changes of the nodes ----------------------------------------------------------------------

    def resynchronize(self) -> Steps:
        """Give all nodes the mean of their weights, after nodes have changed."""
        return iter(())

    def average_with_new_nodes(self) -> Steps:
        """Begin to train with nodes that have just joined."""
        return iter(())

    def reduced_alone(self) -> None:
        """Count a reduction of gradients after which no round follows."""
