"""Keeps the invariant of ``method="auto"`` that an all-reduce has equal replicas to train.

Replicas *may differ* after gossip, and after whatever can bring its results back: a load, a
restore, a new optimizer, other parameters, ``join``. They also may if samples of the weights
differ, which the ranks compare now and then, whatever the cause. The step then ends with a merge
(``Engine.merge_replicas``), which leaves alone what is equal to the bit. If they differ from the
start, a broadcast is missing, so the merge takes the first rank's weights: it may have loaded them.

A merge needs every rank at the end of its step. But a rank may skip the step, or be out of data,
and it takes part in the round all the same. So the ranks vote inside the round on whether its step
ends with a merge. After gossip that is normally the last step of gossip itself.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Sequence

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import largest_everywhere
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.plan import WEIGHTS

PURPOSE = "compare their replicas"

FIRST_COMPARISON, PERIOD = 4, 32
"""The first round that compares samples, by which scripts have broadcast their weights; and the
rounds between two later ones."""

NAMED, KNOWN = 1, 2
"""Why a rank expects a difference: a check has named one, or the job has done what causes one."""

PARTS = 8
"""A sample is compared by the sums of so many parts."""

ROUNDING = 4e-6
"""The relative difference of such a sum that unlike processors may cause in a step."""


class EqualReplicas:
    """Decides which steps of one model end with a merge, alike on all ranks.

    Attributes:
        may_differ: whether a merge is needed; equal on all ranks after the next vote.
        needs_merge: whether the step of the last round ends with one.
        is_unexpected: whether only the samples have called for it.
        began_apart: whether it precedes all that may leave replicas apart.
        weights_differ: the result of ``compare_weights``.
        compares: whether the ranks compare samples, and merge if these differ.
    """

    def __init__(self, rounds: RoundRunner) -> None:
        self._rounds = rounds
        self.may_differ = self.needs_merge = self.is_unexpected = self.weights_differ = False
        self.began_apart = False
        self._ends_every_step = self._is_watched = self._is_vote_due = self._knows_cause = False
        self.compares = False
        self._awaits_broadcast: Callable[[], bool] = lambda: False
        self._period, self._steps = PERIOD, 0
        self._spacing = self._own_spacing = 1  # factors of the period: the agreed one, this rank's
        self._sample: tuple[int, Array] | None = None  # with the number of the next round

    def watch(
        self,
        awaits_broadcast: Callable[[], bool],
        *,
        may_differ: bool,
        ends_every_step: bool,
        compares: bool = True,
    ) -> None:
        """Also look for other causes than this engine's gossip; all ranks must call.

        Args:
            awaits_broadcast: whether one rank's weights are about to replace the others'.
            may_differ: whether this rank knows of such a cause already.
            ends_every_step: whether the framework reaches the end of a step that it skips.
            compares: whether samples that differ are a cause too.
        """
        self._is_watched, self._awaits_broadcast = True, awaits_broadcast
        self.may_differ |= may_differ
        self._ends_every_step, self.compares = ends_every_step, compares
        self.restart()

    def restart(self) -> None:
        """Vote in the next all-reduce, since the nodes have changed; all ranks must call."""
        self._is_vote_due, self._period, self._spacing = self._is_watched, PERIOD, 1

    def suspect(self) -> None:
        """Note that the ranks may have got replicas of their own; all ranks must call."""
        self.may_differ |= self._is_watched and self._rounds.number > 0

    def expect_difference(self) -> None:
        """Note that this rank has named a cause of different replicas; the next vote tells all."""
        self._knows_cause = True

    def count_step(self) -> None:
        """Count a step that this rank has not skipped."""
        self._steps += 1

    @property
    def wants_sample(self) -> bool:
        """Whether the next round compares the weights with which this step ends."""
        rounds = self._rounds
        return rounds.method.needs.replicated and self._compares_in(rounds.number)

    def keep_sample(self, values: Array, spacing: int) -> None:
        """Keep some of this rank's weights for that round; all ranks take the same places.

        Args:
            values: the sample.
            spacing: how many times less often this rank wants to take one; the largest wish holds.
        """
        self._sample = self._rounds.number, values.astype(np.float64).ravel()
        self._own_spacing = spacing

    def may_vote_in(self, number: int) -> bool:
        """Return whether the all-reduce of this round has a vote."""
        return self.may_differ or self._is_vote_due or self._compares_in(number)

    def _compares_in(self, number: int) -> bool:
        is_periodic = number > 0 and number % (self._period * self._spacing) == 0
        return self.compares and (is_periodic or number == FIRST_COMPARISON)

    def after_round(self, number: int, *, has_gossiped: bool, is_out_of_data: bool) -> Steps:
        """Set ``needs_merge``; call it when the method of the next round is known."""
        rounds, self.needs_merge = self._rounds, False
        gossips = not rounds.method.needs.replicated
        self.may_differ |= has_gossiped or gossips
        if gossips or rounds.alone or not self.may_vote_in(number):
            return
        # An all-reduce precedes its step, which all ranks with data then take or skip alike.
        is_in_step = self._ends_every_step or rounds.scheduler.current_step is not None
        has_skipped = has_gossiped and not is_in_step
        is_absent = has_skipped or is_out_of_data or self._awaits_broadcast()
        votes = yield from rounds.membership.transaction(self._vote(number, is_absent=is_absent))
        is_any_absent, expected, samples_differ, self._spacing = votes
        is_expected = expected > 0
        self.began_apart = number <= FIRST_COMPARISON and expected < KNOWN
        self._is_vote_due, self._steps = False, 0
        self.is_unexpected = samples_differ and not (is_expected or is_any_absent)
        self.may_differ = is_expected or self.is_unexpected
        self.needs_merge = self.may_differ and not is_any_absent

    def _vote(
        self, number: int, *, is_absent: bool
    ) -> Generator[Subject, None, tuple[bool, int, bool, int]]:
        """Return if a rank is absent, why one expects a difference, if one shows, and a spacing."""
        taken_before, sample = self._sample or (-1, np.empty(0))
        parts = np.array_split(sample, PARTS)
        expects = KNOWN if self.may_differ else NAMED if self._knows_cause else 0
        self._knows_cause = False
        flags = is_absent, expects, taken_before != number, self._steps, -self._steps
        norms = [float(np.linalg.norm(part)) for part in parts]
        sums = [float(part.sum()) for part in parts]
        numbers = [self._own_spacing, *flags, *norms]
        (spacing, *largest), spread = yield from largest_and_spread(self._rounds, numbers, sums)
        is_any_absent, expected, lacks_sample, most_steps, negated_fewest, *norms = largest
        # Ranks that skip steps on their own could miss the merge; the checks warn of them.
        is_comparable = not lacks_sample and most_steps == -negated_fewest
        tolerances = ROUNDING * math.sqrt(1 + number) * np.array(norms)
        samples_differ = is_comparable and bool((spread > tolerances).any())
        return bool(is_any_absent), int(expected), samples_differ, int(spacing)

    def compare_weights(self) -> Steps:
        """Set ``weights_differ`` by a checksum of all weights; all ranks must call, drained."""
        values = self._rounds.ctx.values
        values.memory.load([WEIGHTS])
        _, spread = yield from largest_and_spread(self._rounds, [], [values.checksum()])
        self.weights_differ = bool(spread.any())

    def note_merge(self) -> None:
        """Note that all nodes have the same weights and the same state of their optimizers."""
        if self.is_unexpected:  # The cause may last, and merges are expensive.
            self._period *= 2
        self.may_differ = self.needs_merge = False


def largest_and_spread(
    rounds: RoundRunner, numbers: Sequence[float], compared: Sequence[float]
) -> Generator[Subject, None, tuple[list[float], Array]]:
    """Return the largest of each of ``numbers``, and how far each of ``compared`` differs.

    All ranks must call. Of a sharded model, only ranks that hold the same shards are compared.
    """
    ctx = rounds.ctx
    shards = max(map(len, ctx.nodes)) if ctx.sharded else 1
    bounds = np.full((shards, 2, len(compared)), -np.inf)
    shard = ctx.nodes[ctx.node].index(ctx.rank) if ctx.sharded else 0
    bounds[shard] = compared, np.negative(compared)
    mine = [*numbers, *np.nan_to_num(bounds).ravel()]
    votes = yield from largest_everywhere(ctx, rounds.sequence, mine, PURPOSE)
    with np.errstate(over="ignore"):
        spread = np.reshape(votes[len(numbers) :], bounds.shape).sum(axis=1).max(axis=0)
    return votes[: len(numbers)], spread
