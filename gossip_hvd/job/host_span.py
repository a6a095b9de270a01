"""Lets the host library span all ranks, for as long as a model averages its gradients with it.

``torch.distributed``, and Horovod in scope ``"world"``, can always reach all ranks. In scope
``"node"`` Horovod must be restarted, since a process has only one. The world's Horovod also has a
process set for each node, so other models and the script's own operations on a node go on.
"""

from __future__ import annotations

import gc
import time
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import Gatherer, gather_values

GRACE = 1.0
"""Seconds for which a restart waits for Horovod's pending operations, which it would fail."""


class HostSpan:
    """A host library that always reaches all ranks. A *user* is the key of a model.

    Args:
        name: the library's, as the job prints it.
        all_ranks: its process set of all ranks; valid while it has users.
        size: of the job.

    Attributes:
        node_sets: the node's process set under each number that it may have; none if it has one
            number at all times, or the node has one rank.
        users: the models whose gradients it may average over all ranks; equal on all ranks.
        reducing: those of them whose reduction has begun on this rank, and has not ended.
        uses: how often each has become a user, or has begun a reduction on this rank.
    """

    def __init__(self, name: str, all_ranks: Any, size: int) -> None:
        self.name, self.all_ranks, self._size = name, all_ranks, size
        self.node_sets: list[Any] = []
        self.users: set[str] = set()
        self.reducing: set[str] = set()
        self.uses: Counter[str] = Counter()

    def span_all_ranks(self, user: str) -> None:
        """Add a user, unless some rank cannot span all ranks now; all ranks must call."""
        self.users.add(user)

    def span_node_only(self, *, is_needed: bool) -> None:
        """Span only the node again, unless it ``is_needed`` on any rank; all ranks must call."""

    def begin_reduction(self, user: str) -> None:
        """Note that a user begins to average over ``all_ranks``.

        Raises:
            ConfigError: if that set lacks ranks, so that nodes would train apart.
        """
        if (size := self._spanned()) != self._size:
            raise ConfigError(
                f"{self.name} should average the gradients of all {self._size} ranks, but has "
                f"{size}. Has the program started it again by itself?"
            )
        self.reducing.add(user)
        self.uses[user] += 1

    def _spanned(self) -> int:
        return len(self.all_ranks.ranks)


class RestartedHorovod(HostSpan):
    """The Horovod of a node, which is restarted with all ranks when it gets a user.

    Args:
        hvd: the framework's Horovod module.
        all_ranks, size: see ``HostSpan``.
        node_set: the node's process set, which keeps its meaning; also for a node of one rank.
        world: all ranks.
        restart: restarts Horovod with all ranks if given True, and else with those of the node.

    Attributes:
        spans_all_ranks: whether it spans all ranks now.
        is_pinned: whether code on this rank relies on Horovod's global set being the node.
        graphs: those of TensorFlow that name the node's set by its present number.
    """

    def __init__(
        self,
        hvd: Any,
        all_ranks: Any,
        size: int,
        node_set: Any,
        world: Gatherer,
        restart: Callable[[bool], None],
    ) -> None:
        super().__init__("Horovod", all_ranks, size)
        self._hvd, self._world, self._restart = hvd, world, restart
        self.node_set = node_set
        self.spans_all_ranks = self.is_pinned = False
        self.graphs: weakref.WeakSet[Any] = weakref.WeakSet()

    def span_all_ranks(self, user: str) -> None:
        """See ``HostSpan.span_all_ranks``."""
        if self.spans_all_ranks or self._restart_unless(self.is_pinned):
            self.users.add(user)

    def span_node_only(self, *, is_needed: bool) -> None:
        """See ``HostSpan.span_node_only``."""
        if self.spans_all_ranks and self._restart_unless(is_needed or bool(self.reducing)):
            self.users.clear()

    def _restart_unless(self, objects: bool) -> bool:
        """Change the span, unless any rank objects or has pending operations; return whether."""
        objects = objects or self._has_graphs() or not self._becomes_idle()
        # This is also a barrier: the first rank that stops Horovod stops it for all.
        if any(gather_values(self._world, objects, "the restart of Horovod")):
            return False
        self._restart(not self.spans_all_ranks)
        self.spans_all_ranks = not self.spans_all_ranks
        return True

    def _has_graphs(self) -> bool:
        if self.graphs:
            gc.collect()  # A model that the program has dropped is part of a cycle.
        return bool(self.graphs)

    def _becomes_idle(self) -> bool:
        """Wait briefly for PyTorch's asynchronous operations; complete ones survive a restart."""
        handles = getattr(self._hvd.mpi_ops, "_handle_map", ())
        deadline = time.monotonic() + GRACE
        while not all(map(self._is_done, [*handles])):
            if time.monotonic() > deadline:
                return False
            time.sleep(GRACE / 1000)
        return True

    def _is_done(self, handle: int) -> bool:
        try:
            return bool(self._hvd.poll(handle))
        except ValueError:  # Another thread has just taken its result.
            return True

    def _spanned(self) -> int:
        return int(self._hvd.size())
