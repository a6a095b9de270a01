"""``hvd.elastic.run``, and the part of a state that lets nodes join, for all frameworks."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from numbers import Integral
from typing import Any, TypeVar

from gossip_hvd import messages
from gossip_hvd.adapter.furthest import compare_progress, send_state
from gossip_hvd.adapter.registry import collect_dropped_models, running
from gossip_hvd.adapter.replaced_weights import recover_own_weights
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer
from gossip_hvd.job.recovery import Commits, ProgramState

R = TypeVar("R")

_training: list[Any] = []
"""The states whose functions run now."""

COUNTERS = ("epoch", "global_step", "step", "iteration", "batch")
"""The attributes of a state that tell how far it is, the most significant first."""

_Base: Any = object
"""Stands for the state's class, which comes next in the order of its bases."""


class NodesJoinedError(BaseException):
    """The function begins again on all ranks: a program must not catch it, as an ``Exception``."""


def begin_again(state: Any) -> None:
    """Leave the function that trains this state, if there is one; ``run`` calls it again."""
    if trains(state):
        raise NodesJoinedError


def trains(state: Any) -> bool:
    """Whether a function of ``run`` trains this state now."""
    return any(one is state for one in _training)


def is_training() -> bool:
    """Whether any function of ``run`` is running."""
    return bool(_training)


def run(func: Callable[..., R]) -> Callable[..., R]:
    """Decorate a training function so that it begins with the same state on all ranks.

    As with Horovod, the function is called again when nodes have joined, so that it can divide its
    data anew: it must continue from what the state holds. This happens only with
    ``on_node_loss="continue"``; in other jobs the number of ranks is fixed.

    Args:
        func: the training; its first argument is a state, such as ``hvd.elastic.TorchState``.

    Returns:
        A function with the same arguments and result.

    Raises:
        ConfigError: when the training is called, if Horovod's elastic launcher has started the job.

    Example:
        >>> @hvd.elastic.run
        ... def train(state, epochs):
        ...     for state.epoch in range(state.epoch, epochs):
        ...         state.commit()
    """

    @functools.wraps(func)
    def wrapper(state: Any, *args: Any, **kwargs: Any) -> R:
        if os.environ.get("HOROVOD_ELASTIC") == "1":
            raise ConfigError(
                "Horovod's elastic launcher works with Gloo only, and gossip travels over MPI: "
                "start the job with a fixed number of ranks, `horovodrun -np N` without "
                "--min-np, --max-np and --host-discovery-script."
            )
        state.sync()
        session.current().collectives.gather_anew()
        _training.append(state)
        try:
            while True:
                try:
                    return func(state, *args, **kwargs)
                except NodesJoinedError:
                    continue
        finally:
            _training.pop()

    return wrapper


class JoiningState(_Base):  # type: ignore[misc]
    """Replaces three methods of Horovod's states; the first base of a state.

    A state has a ``_serializer``, and may have methods for what else nodes that join need.
    """

    _commits = Commits()

    def restore(self) -> None:
        """Go back to the last commit, which gossip may have left different; all ranks must call."""
        super().restore()
        for model in _models() if session.is_initialized() else ():
            model.engine.replicas.suspect()

    def sync(self) -> None:
        """Load the values of rank 0; on a node that joins a running job, those of the others.

        If machines meet by address and another one has trained for longer, all load its values.

        Raises:
            ConfigError: with ``on_node_loss="continue"``, for a state that lacks something.
        """
        from_rank_0, current = super().sync, session.current()

        def from_the_furthest() -> None:
            if current.own_job:
                with current.patient():  # A large state takes long on a slow link.
                    current.collectives.with_same_ranks(self._load_the_furthest)
            from_rank_0()

        collect_dropped_models()
        self._commits_of_job().sync(from_the_furthest)

    def _load_the_furthest(self, ranks: Gatherer) -> None:
        """If rank 0 is behind, give it the state of the rank that is furthest."""
        current = session.current()
        counters = {
            n: int(v) for n in COUNTERS if isinstance(v := getattr(self, n, None), Integral)
        }
        mine = counters | {"optimizer step": self._optimizer_steps()}
        names = (*COUNTERS, "optimizer step")
        standings = compare_progress(ranks, [mine.get(name, 0) for name in names], "state.sync")
        if 0 not in standings.behind:
            return
        recover_own_weights(ranks, standings)

        def position_of(rank: int) -> str:
            theirs = zip(names, standings.progress[rank], strict=True)
            return ", ".join(f"{name} {count}" for name, count in theirs if name in mine)

        root = standings.furthest
        messages.show(
            f"machine {current.cluster.node_of(root)} is at {position_of(root)}, and machine 0 at "
            f"{position_of(0)}. All go on with the state of the one that is further.",
            where="machine",
        )
        send_state(ranks, current.cluster, self._serializer(), standings, is_sharded=False)
        self.save()  # Horovod broadcasts the saved values.

    def check_host_updates(self) -> None:
        """Let new nodes join here, with ``on_node_loss="continue"``; all ranks call."""
        self._commits_of_job().commit(super().check_host_updates)

    def _optimizer_steps(self) -> int:
        """How many steps the optimizers of this state have counted."""
        return 0

    def _serializer(self) -> StateSerializer:
        """Convert the values of this state to bytes, and back."""
        raise NotImplementedError

    def _require_whole(self) -> None:
        """Raise an error if the state lacks what a new node needs; all ranks call."""

    def _divide_again(self) -> None:
        """Divide data among the new number of ranks."""

    def _commits_of_job(self) -> Commits:
        state = ProgramState(
            self._serializer, _models, self._require_whole, self.save, self._changed
        )
        self._commits = session.current().recovery.commits(state, self._commits)
        return self._commits

    def _changed(self, joined: bool) -> None:
        """Nodes have come or gone."""
        # After a loss ranks are here at different steps, and an epoch goes on as it was divided.
        if joined:
            self._divide_again()
        self.on_reset()
        if joined:
            begin_again(self)


def _models() -> list[Any]:
    return [adapter.model for adapter in running()]
