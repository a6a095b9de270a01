"""All checks of one model on this rank, and their common clock: the count of reductions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from gossip_hvd.adapter.checks.hyperparameters import Hyperparameters, Reading
from gossip_hvd.adapter.checks.rare_rows import RareRows
from gossip_hvd.adapter.checks.shared_updates import Probe, SharedUpdates
from gossip_hvd.adapter.model import Model
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.context import Session

FIRST = 2
"""The first reduction that is compared: many scripts broadcast their state after the first step."""


class Checks:
    """What an adapter tells about the steps of a model; it holds neither model nor optimizer.

    Args:
        model: whose steps are checked.

    Attributes:
        enabled: whether there are other ranks that should train alike.
        count: gradient reductions so far, which all ranks make, also if one skips a step.
        rows: watches the gradients of embedding tables.
    """

    def __init__(self, model: Model) -> None:
        current, number, method = model.session, model.number, model.method
        assert current.reports is not None
        self._session, self._reports, self._number = current, current.reports, number
        exchanges = not (model.delegated or current.stays_alone or not method.needs.exchanges)
        self._gossips = exchanges and not method.needs.replicated
        self.enabled = method.needs.exchanges and (current.world.size > 1 or exchanges)
        self.count, self._era, self._next_probe = 0, [0, 0], FIRST
        self._differed = False
        self._hyperparameters = Hyperparameters(self._send, self._differs, gossips=self._gossips)
        self._updates = SharedUpdates(method.name, self._warn)
        self.rows = RareRows(
            method.name,
            self._warn,
            enabled=exchanges and current.world.rank == 0,
            gossips=self._gossips,
        )
        self._reports.listen(number, self)

    @property
    def differed(self) -> bool:
        """Whether some ranks are known to have stepped with different hyperparameters."""
        self._reports.poll()
        return self._differed

    @property
    def probes(self) -> bool:
        """Whether this rank ever samples its steps: the first rank of each node, under gossip."""
        return self._gossips and self._session.world.rank == self._session.node_ranks[0]

    @property
    def probing(self) -> bool:
        """Whether ``stepped`` wants a sample of the step that is under way."""
        return self.count >= self._next_probe and self.probes

    def reduced(self, rounds: int = 0) -> None:
        """Count a reduction.

        Args:
            rounds: the engine's own count. A node that joins later begins at another one, so its
                reports are not compared with those of older nodes.
        """
        if not self.count:
            self._era[1] = rounds
        self.count += 1
        if self.enabled:
            self._reports.poll()

    def stepping(self, reading: Reading) -> None:
        """The optimizer steps with these hyperparameters."""
        if self.enabled and self.count >= FIRST:
            self._hyperparameters.stepping(self.count, reading)

    def stepped(self, probe: Probe) -> None:
        """Send the sample of a step to rank 0; after reductions 2, 3, 4, 6, 8, 12, 16, 24, …."""
        stride = 1 << max(0, self.count.bit_length() - 2)
        self._next_probe = (self.count // stride + 1) * stride
        self._reports.send(
            [0], self._number, "probe", era=self._era, count=self.count, values=probe.encoded()
        )
        if self._session.world.rank == 0:
            self._updates.names = probe.names

    def joined(self) -> None:
        """All ranks have left ``join``, in which they made different numbers of steps."""
        self.count, self._era, self._next_probe = 0, [self._era[0] + 1, 0], FIRST
        self._hyperparameters.restart()

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """A message has come from this world rank."""
        if message["kind"] == "differs":
            known, self._differed = self._differed, True
            if not known and self._reports.rank == 0:
                self._reports.send(range(1, self._reports.size), self._number, "differs")
        elif message["era"] != self._era:
            return
        elif message["kind"] == "probe":
            cluster = self._session.cluster
            self._updates.hear(cluster.node_of(sender), cluster.node_sizes, message)
        else:
            self._hyperparameters.hear(sender, message)

    def _warn(self, topic: str, text: str) -> None:
        """Once for each model: a later one may be trained wrongly for another reason."""
        self._reports.warn(f"{topic} of {self._number}", text)

    def _send(self, report: dict[str, Any]) -> None:
        """Send hyperparameters to the neighbours in a binary tree, so that no rank gets many."""
        rank = self._session.world.rank
        neighbours = [2 * rank + 1, 2 * rank + 2, *([(rank - 1) // 2] if rank else [])]
        self._reports.send(neighbours, self._number, "hyperparameters", era=self._era, **report)

    def _differs(self, other: int, what: str, mine: object, theirs: object, count: int) -> None:
        (a, first), (b, second) = sorted({self._reports.rank: mine, other: theirs}.items())
        effect = (
            "Under gossip each node has its own weights, gradients and losses, so decisions that "
            "are equal on all ranks with Horovod (ReduceLROnPlateau, early stopping, skipping a "
            "step) can differ."
            if self._gossips
            else "The ranks share their gradients, so their weights drift apart."
        )
        self._warn(
            "hyperparameters",
            f"ranks differ in {what}: rank {a} has {first} and rank {b} has {second}, after "
            f"{count} gradient reductions. {effect} Run schedulers on every rank, and give them a "
            "value that is averaged over all ranks: hvd.allreduce(value), or in Keras "
            "MetricAverageCallback before the other callbacks. After a resume, broadcast the "
            "optimizer's state.",
        )
        self._reports.send([0], self._number, "differs")


def drifted_in_one_node(current: Session, checks: Iterable[Checks], what: str) -> bool:
    """Whether a mean over nodes would leave ranks apart; all ranks must call.

    With several nodes, the ranks of each take over each other's shards of the mean.
    """
    if len(current.cluster.nodes) > 1 or current.world.size == 1:
        return False
    return any(gather_values(current.world, any(one.differed for one in checks), what))
