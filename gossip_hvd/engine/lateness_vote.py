"""Lets all ranks agree on what late nodes cost: the lowest collects their samples, and answers."""

from __future__ import annotations

from collections.abc import Generator

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.choice import Lateness
from gossip_hvd.engine.lateness import RankSamples, Timeline
from gossip_hvd.engine.processor import Processor
from gossip_hvd.engine.round_timer import RoundTimer, StepSample
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import largest_everywhere
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.recorder import Recorder

PURPOSE = "compare the times of their steps"


class LatenessVote:
    """One rank's part in the votes of a tuner; only the lowest rank replays the steps.

    Attributes:
        has_barrier: whether the program waits for all ranks in every step, as far as is known.
    """

    def __init__(self) -> None:
        self.has_barrier = False

    def run(
        self, rounds: RoundRunner, timer: RoundTimer, steps: int, *, must_show: bool
    ) -> Generator[Subject, None, Lateness | None]:
        """Return the same lateness on all ranks, or None; all must call.

        Args:
            rounds: the engine's.
            timer: has this rank's samples.
            steps: how many of them to compare; all ranks have as many.
            must_show: whether the rounds have had the first pattern of waits, and so must have
                waited about as long as the replay of that pattern.
        """
        rows = yield from _Gathering(rounds, _packed(timer, steps)).rows()
        found, self.has_barrier = None, self.has_barrier and bool(rows)
        if rows:
            nodes = [[_unpacked(rows[rank]) for rank in node] for node in rounds.ctx.nodes]
            found = self._judge(rounds, Timeline.of(nodes), must_show=must_show)
        mine = [self.has_barrier, *(found or [0.0] * len(Lateness._fields))]
        barrier, *agreed = yield from largest_everywhere(rounds.ctx, rounds.sequence, mine, PURPOSE)
        self.has_barrier = bool(barrier)
        return Lateness(*agreed) if any(agreed) else None

    def _judge(
        self, rounds: RoundRunner, timeline: Timeline | None, *, must_show: bool
    ) -> Lateness | None:
        if timeline is None:
            return None
        # With many peers a round is nearly a barrier itself, and hides the program's.
        if (has_barrier := timeline.has_barrier()) is not None:
            self.has_barrier = has_barrier
        late = None if self.has_barrier else timeline.lateness(rounds.method, rounds.state)
        return late if late and (not must_show or timeline.shows_wait(late.many_peers)) else None


class _Gathering:
    """Sends an array of each rank to the lowest one; all arrays have the same shape."""

    def __init__(self, rounds: RoundRunner, mine: Array) -> None:
        self._ctx, self._record = rounds.ctx, Recorder(1)
        root, *others = sorted(rank for node in self._ctx.nodes for rank in node)
        self._exchange = Exchange(
            self._ctx.wire, rounds.sequence, 1, gated=False, record=self._record
        )
        tag, self._rows = tag_of("vote", rounds.sequence, 1, 1), dict[int, Array]()
        if self._ctx.rank != root:
            self._exchange.send_direct(Message(root, tag, mine.view(np.uint8)))
            return
        self._rows = {rank: mine.copy() for rank in (root, *others)}
        for rank in others:
            self._exchange.receive_direct(Message(rank, tag, self._rows[rank].view(np.uint8)))

    def rows(self) -> Generator[Subject, None, dict[int, Array]]:
        """Return the arrays by rank on the lowest rank, and none on the others."""
        self._exchange.poll()
        while not self._exchange.done:
            yield self
            self._exchange.poll()
        return self._rows

    def moved(self) -> int:
        """A number that changes with every event."""
        return self._record.count

    def facts(self) -> Facts:
        """Who waits for whom."""
        ctx, peers = self._ctx, [message.peer for _, message in self._exchange.outstanding()]
        text = f"rank {ctx.rank} (node {ctx.node}) waits for ranks {peers} to {PURPOSE}"
        return Facts(text, tuple(peers))


def _packed(timer: RoundTimer, steps: int) -> Array:
    samples = [*timer.samples][-steps:]
    return np.array([*timer.processor, *(value for one in samples for value in one)], np.float64)


def _unpacked(row: Array) -> RankSamples:
    name, cores = map(int, row[:2])
    table = row[2:].reshape(-1, len(StepSample._fields)).tolist()
    return RankSamples(Processor(name, cores), [StepSample(*one) for one in table])
