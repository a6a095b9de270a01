"""``hvd.elastic.run``, and the part of a state that lets nodes join, for all frameworks."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any, TypeVar

from gossip_hvd.adapter.registry import running
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.context import Commits, ProgramState, Serializer

R = TypeVar("R")

_training: list[Any] = []
"""The states whose functions run now."""

_Base: Any = object
"""Stands for the state's class, which comes next in the order of its bases."""


class NodesJoinedError(BaseException):
    """The function begins again on all ranks: a program must not catch it, as an ``Exception``."""


def begin_again(state: Any) -> None:
    """Leave the function that trains this state, if there is one; ``run`` calls it again."""
    if any(one is state for one in _training):
        raise NodesJoinedError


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
        session.current().gather_anew()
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
    """Replaces two methods of Horovod's states; the first base of a state.

    A state has a ``_serializer``, and may have methods for what else nodes that join need.
    """

    _commits = Commits()

    def sync(self) -> None:
        """Load the values of rank 0; on a node that joins a running job, those of the others.

        Raises:
            ConfigError: with ``on_node_loss="continue"``, for a state that lacks something.
        """
        self._commits_of_job().sync(super().sync)

    def check_host_updates(self) -> None:
        """Let new nodes join here, with ``on_node_loss="continue"``; all ranks call."""
        self._commits_of_job().commit(super().check_host_updates)

    def _serializer(self) -> Serializer:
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
        self._commits = session.current().commits(state, self._commits)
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
