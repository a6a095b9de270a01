"""Which nodes take part in an engine's rounds, if they never change."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.scheduler import Action


class FixedNodes:
    """The membership of an engine whose nodes never change; ``elastic/engine.py`` has the other."""

    @property
    def catching_up(self) -> bool:
        """Whether a node that has joined still gets the method's state."""
        return False

    def attach(self, engine: Any, control: EngineControl) -> None:
        """Take the engine whose membership this is; called once, by that engine."""

    def newest(self) -> AbstractContextManager[None]:
        """Return a context in which the engine has the newest nodes, and they cannot change."""
        return nullcontext()

    def may_start(self, number: int) -> bool:
        """Whether this round may start now, before it is due."""
        return True

    def guard(self, steps: Steps, rest: Callable[[], Steps] | None = None) -> Steps:
        """Run an operation of the engine; if nodes change meanwhile, ``rest`` in its place."""
        return steps

    def run(self, action: Action, round_: Callable[[], Steps]) -> Steps:
        """Run a round that is due."""
        return round_()

    def settle(self) -> Steps:
        """Merge what is in flight, if all nodes must agree that they have."""
        return iter(())

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Run an operation that all nodes have to complete."""
        return operation()

    def resynchronize(self) -> Steps:
        """Give all nodes the mean of their weights, after nodes have changed."""
        return iter(())

    def average_with_new_nodes(self) -> Steps:
        """Begin to train with nodes that have just joined."""
        return iter(())

    def reduced_alone(self) -> None:
        """Count a reduction of gradients after which no round follows."""
