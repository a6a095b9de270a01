"""Makes one model of all replicas: their exact mean, or the shared model if the method has one.

A merge has two parts. ``between_nodes`` needs every node, and a fault-tolerant job repeats it if
one is lost. ``within_node`` runs once that is complete. Taking the shared model sends no weights
between nodes, so it belongs to the second part, and needs no copy from which it could be undone.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Literal

from gossip_hvd.engine.flights.gather import changed_by, gather_for
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import largest_everywhere
from gossip_hvd.engine.weights.weight_changes import WeightChanges
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.mean_of_trained import MeanOfTrained
from gossip_hvd.methods.plan import WEIGHTS, Round, Stage, Transfer

Replicas = Literal["unshared", "equal", "edited", "shared"]
"""What the nodes find. ``"unshared"``: they are not known to have the same shared model;
``"equal"``: all have the same weights already; ``"edited"``: some have weights that the shared
model knows nothing of; otherwise ``"shared"``."""


class Merge:
    """One merge on one rank, whose engine is drained.

    Args:
        rounds: the engine's.
        changes: the engine's.
        slot: what is merged.
        exact: whether to take the mean also if there is a shared model.
        edited: whether the program has just edited this rank's weights.
        of_first: whether only the first rank counts in a mean.
    """

    def __init__(
        self,
        rounds: RoundRunner,
        changes: WeightChanges,
        slot: str,
        *,
        exact: bool,
        edited: bool,
        of_first: bool = False,
    ) -> None:
        self._rounds, self._changes = rounds, changes
        self._slot, self._exact, self._edited = slot, exact, edited
        self._of_first = of_first
        self._found: Replicas = "unshared"

    def between_nodes(self, replaced: Callable[[], None]) -> Steps:
        """Agree on how to merge, and take the mean if one is needed.

        Args:
            replaced: is called first if the program has set other weights.
        """
        rounds, method = self._rounds, self._method
        self._changes.notice_edit(replaced)
        rounds.ctx.values.memory.load([self._slot])
        self._found = "unshared"
        if method.needs.shared and (self._keeps_replica or not self._exact) and not rounds.alone:
            self._found = yield from self._compare_replicas()
        elif method.needs.quantized and method.needs.replicated and not rounds.alone:
            self._found = yield from self._compare_checksums()
        if self._found in ("unshared", "edited"):
            if self._slot == WEIGHTS:
                rounds.membership.before_mean()
            self._prepare_lead()
            weighing = Method() if self._found == "edited" else method
            ctx = rounds.ctx
            if self._of_first:
                ctx = ctx.with_ranks_as_nodes()
                weighing = MeanOfTrained(trained=ctx.node == 0)
            yield from rounds.mean_of(ctx, self._slot, weighing)

    def within_node(self) -> Steps:
        """Take the shared model if the nodes have agreed on that, and end the merge."""
        rounds = self._rounds
        if self._found in ("equal", "shared"):
            self._prepare_lead()
        if self._found == "shared":
            yield from self._take_shared_model()
        rounds.state = self._method.levelled(rounds.state)
        rounds.ctx.values.memory.save([self._slot])
        self._changes.mixed(or_back=True)
        self._changes.lead.end_merge()
        rounds.ctx.values.offload_arrays()  # An evaluation may follow, whose peak is not known.

    @property
    def _method(self) -> Method:
        """The engine's method knows how much each node counts in the mean of the weights only."""
        return self._rounds.method if self._slot == WEIGHTS else Method()

    @property
    def _keeps_replica(self) -> bool:
        """Whether the next step goes on from this node's replica; see ``lead.py``."""
        return self._method.step_factors(self._rounds.state, self._rounds.number) is not None

    def _prepare_lead(self) -> None:
        if self._found != "unshared" and self._keeps_replica:
            self._changes.lead.begin_merge()
        elif self._slot == WEIGHTS:
            self._changes.lead.clear()

    def _compare_replicas(self) -> Generator[Subject, None, Replicas]:
        rounds = self._rounds
        # Otherwise the weights are sure to differ from those of other nodes.
        may_be_equal = (self._edited or self._changes.lead.shows_merge) and not self._exact
        checksum = rounds.ctx.values.checksum() if may_be_equal else 0.0
        unsure = rounds.origin or not (rounds.scheduler.begun and rounds.plan(rounds.number).sparse)
        mine = unsure, self._edited or self._exact, checksum, -checksum
        any_unsure, edited, highest, negated_lowest = yield from largest_everywhere(
            rounds.ctx, rounds.sequence, mine, "merge their models"
        )
        if any_unsure:
            return "unshared"
        return "equal" if 0 < highest == -negated_lowest else "edited" if edited else "shared"

    def _compare_checksums(self) -> Generator[Subject, None, Replicas]:
        """A quantized all-reduce has a slow link, and usually equal weights that need no mean."""
        rounds = self._rounds
        checksum = rounds.ctx.values.checksum()
        highest, negated_lowest = yield from largest_everywhere(
            rounds.ctx, rounds.sequence, (checksum, -checksum), "merge their models"
        )
        return "equal" if highest == -negated_lowest else "unshared"

    def _take_shared_model(self) -> Steps:
        """Copy this rank's shard of the shared model into the weights, and gather the others."""
        rounds, ctx = self._rounds, self._rounds.ctx
        shared = ctx.values.arrays[rounds.method.needs.shared]
        for chunk in ctx.values.shard_chunks():
            part = shared[ctx.values.in_arrays(chunk.start, chunk.stop)]
            ctx.values.memory.write(WEIGHTS, chunk.start, chunk.stop, part)
        rounds.sequence += 1
        every = tuple(Transfer(ctx.node, segment) for segment in range(len(ctx.layout.segments)))
        shards = changed_by(ctx, Round(rounds.number, (Stage(every, ()),)))
        gather = gather_for(ctx, shards, rounds.sequence)
        gather.release_all()
        while not gather.done:
            yield Facts(f"rank {ctx.rank} waits for the shards of its node", tuple(ctx.siblings))
            gather.poll()
