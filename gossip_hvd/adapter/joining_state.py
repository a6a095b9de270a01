"""The part of an elastic state that lets nodes join a running job, for all frameworks."""

from __future__ import annotations

from typing import Any

from gossip_hvd.adapter.elastic import begin_again
from gossip_hvd.adapter.joining import Joining, Serializer
from gossip_hvd.job import session
from gossip_hvd.job.lasting_session import LastingSession

_Base: Any = object
"""Stands for the state's class, which comes next in the order of its bases."""


class JoiningState(_Base):  # type: ignore[misc]
    """Replaces two methods of Horovod's states; the first base of a state.

    A state has a ``_serializer``, and may have methods for what else nodes that join need.
    """

    _joining: Joining | None = None

    def sync(self) -> None:
        """Load the values of rank 0; on a node that joins a running job, those of the others.

        Raises:
            ConfigError: with ``on_node_loss="continue"``, for a state that lacks something.
        """
        joining = self._joining_of_job()
        if joining is not None:
            self._require_whole()
            joining.count_sync()
        if joining is None or not joining.waiting:
            super().sync()
        else:
            joining.join()
            self.save()

    def check_host_updates(self) -> None:
        """Let new nodes join here, with ``on_node_loss="continue"``; all ranks call."""
        joining = self._joining_of_job()
        if joining is None:
            super().check_host_updates()
        else:
            joining.commit()

    def _serializer(self) -> Serializer:
        """Convert the values of this state to bytes, and back."""
        raise NotImplementedError

    def _require_whole(self) -> None:
        """Raise an error if the state lacks what a new node needs; all ranks call."""

    def _divide_again(self) -> None:
        """Divide data among the new number of ranks."""

    def _joining_of_job(self) -> Joining | None:
        current = session.current()
        if isinstance(current, LastingSession) and self._joining is None:
            self._joining = Joining(current, self._serializer(), self._changed)
        return self._joining

    def _changed(self, joined: bool) -> None:
        """Nodes have come or gone."""
        # After a loss ranks are here at different steps, and an epoch goes on as it was divided.
        if joined:
            self._divide_again()
        self.on_reset()
        if joined:
            begin_again(self)
