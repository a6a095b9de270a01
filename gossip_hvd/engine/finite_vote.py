"""Tells all ranks of a gossiping ``method="auto"`` which gradients are not finite on any of them.

Under all-reduce they all see that, and a script that reads its gradients relies on it: its loss
scale, its schedule and its count of steps stay equal only if all ranks skip the same steps.

A vote is a barrier, so only a job whose script reads its gradients on some rank votes in every
step. The first votes of gossip tell the ranks whether it does. If it begins to read later, they
learn that from the tuner's ``BackgroundVote``, for which nobody waits.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import Agreement, largest_by_root
from gossip_hvd.transport.exchange import tag_of

PURPOSE = "say whether their gradients are finite"

FIRST_VOTES = 2
"""A job that is resumed under gossip knows only in its second step whether the script reads."""

MOST_DIRECT = 16
"""Up to so many ranks tell each other directly, which takes half of a round trip."""

CHUNK = 7
"""In the tag; no other vote has it, so this one can run beside any flight."""


@dataclass
class SharedFlag:
    """Whether something holds on this rank, and whether all ranks know that it does on some."""

    here: bool = False
    anywhere: bool = False


class FiniteVote:
    """The votes of one model on one rank.

    Args:
        rounds: the engine's.
        reads: whether the script has ever read its gradients before a step.

    Attributes:
        found: the flags that any rank has set in the last vote; None if nodes changed meanwhile.
    """

    def __init__(self, rounds: RoundRunner, reads: SharedFlag) -> None:
        self._rounds, self.reads = rounds, reads
        self.found: Array | None = None
        self.restart()

    @property
    def is_on(self) -> bool:
        """Whether the job votes in every step of gossip; equal on all ranks."""
        return self.reads.anywhere

    def restart(self) -> None:
        """Forget what the ranks have agreed on, since the nodes have changed."""
        self.reads.anywhere, self._votes_due = False, FIRST_VOTES

    def note_all_reduce(self) -> None:
        """Vote in the first step of any gossip that follows this round."""
        self._votes_due = max(self._votes_due, 1)

    def is_due(self, number: int) -> bool:
        """Return whether the gradients before this round have a vote; equal on all ranks."""
        rounds = self._rounds
        # Before the first round of their view, ranks may still be in different views.
        if rounds.method.needs.replicated or rounds.alone or number <= rounds.scheduler.start:
            return False
        return self.is_on or self._votes_due > 0

    def run(self, number: int, find_flags: Callable[[], Array]) -> Steps:
        """Set ``found``; all ranks must call, if the vote ``is_due``.

        Args:
            number: of the round that follows these gradients.
            find_flags: returns what is not finite in this rank's gradients, as booleans.
        """
        self.found = None
        steps = self._vote(number, find_flags())
        return self._rounds.membership.guard(steps, rest=lambda: iter(()))

    def _vote(self, number: int, flags: Array) -> Steps:
        votes = np.append(flags, self.reads.here)
        for subject in self._any_rank(number, votes):
            self._rounds.poll()  # A peer may need a delayed round before it gets here.
            yield subject
        self.reads.anywhere |= bool(votes[-1])
        self._votes_due = max(0, self._votes_due - 1)
        self.found = votes[:-1].reshape(flags.shape)

    def _any_rank(self, number: int, votes: Array) -> Steps:
        ctx, tag = self._rounds.ctx, tag_of("vote", number, 1, CHUNK)
        ranks = sorted(rank for node in ctx.nodes for rank in node)
        others = [rank for rank in ranks if rank != ctx.rank]
        agreement = Agreement(ctx, number, PURPOSE, in_node=False)
        if len(ranks) <= MOST_DIRECT:
            yield from agreement.largest(votes, tag, others, others)
        else:
            yield from largest_by_root(ctx, agreement, votes, tag)
