"""Gives all ranks the same measurements, so that they make the same decision."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np

from gossip_hvd.auto.step_times.measurements import Lateness, Processor, RankSamples, StepSample
from gossip_hvd.auto.step_times.stragglers import Timeline
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import Agreement, largest_by_root, largest_everywhere
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.recorder import Recorder

PURPOSE = "compare the times of their steps"

FIRST_TAG, TAGS = 34, 32
"""Of a ``BackgroundVote``; other votes and ``lr_correction`` use lower tags."""

Record = TypeVar("Record", bound=tuple[Any, ...])


def vote(
    rounds: RoundRunner, mine: Record, purpose: str, smallest: Collection[str] = ()
) -> Generator[Subject, None, Record]:
    """Return a record with the largest of each number over all ranks; all must call.

    Args:
        rounds: the engine's.
        mine: a named tuple of numbers and of further tuples, of the same shape on all ranks.
        purpose: what the ranks are waiting to do, for a timeout's message.
        smallest: the fields of which the smallest number is taken instead.
    """
    signed = [*_signed_numbers(mine, smallest)]
    numbers = [sign * number for sign, number in signed]
    largest = yield from largest_everywhere(rounds.ctx, rounds.sequence, numbers, purpose)
    agreed = (sign * number for (sign, _), number in zip(signed, largest, strict=True))
    found: Record = _filled(mine, agreed)
    return found


def _signed_numbers(
    value: Any, smallest: Collection[str], sign: int = 1
) -> Iterator[tuple[int, float]]:
    """Yield the numbers of nested tuples, each with −1 if its field is among ``smallest``."""
    if not isinstance(value, tuple):
        yield sign, value
        return
    for name, item in zip(getattr(value, "_fields", [""] * len(value)), value, strict=True):
        yield from _signed_numbers(item, smallest, -1 if name in smallest else sign)


def _filled(like: Any, numbers: Iterator[float]) -> Any:
    """Return nested tuples of this shape with these numbers; whole numbers become ``int``."""
    if not isinstance(like, tuple):
        number = next(numbers)
        return int(number) if number.is_integer() else number
    return getattr(type(like), "_make", tuple)([_filled(item, numbers) for item in like])


def no_messages() -> Generator[Subject, None, None]:
    """Send nothing: this is the content of a transaction that only makes ranks act together."""
    yield from ()


class BackgroundVote:
    """Finds for each question whether any rank says yes, while the job trains on: no barrier.

    Args:
        ctx: this rank's.
        model_number: equal on all ranks; a later model gets the wire of a deleted one.
        answers: this rank's.
    """

    def __init__(self, ctx: RankContext, model_number: int, answers: Sequence[bool]) -> None:
        self._answers = np.array(answers)
        tag = tag_of("vote", 0, 0, FIRST_TAG + model_number % TAGS)
        agreement = Agreement(ctx, 0, "say what their checks have found", in_node=False)
        self._steps = largest_by_root(ctx, agreement, self._answers, tag)
        self.poll()

    @property
    def results(self) -> list[bool]:
        """For each question, whether any rank has said yes; they hold after ``finish``."""
        return [bool(one) for one in self._answers]

    def poll(self) -> None:
        """Move the messages, without waiting."""
        next(self._steps, None)

    def finish(self) -> Steps:
        """Wait for the result."""
        while (subject := next(self._steps, None)) is not None:
            yield subject


class _Verdict(NamedTuple):
    """What the lowest rank has found; the others vote zeros."""

    has_barrier: bool
    late: Lateness


class LatenessVote:
    """Finds what late nodes cost: the lowest rank collects all samples, replays them, and answers.

    Args:
        method: whose rounds are replayed.
    """

    def __init__(self, method: Method) -> None:
        self._method, self._has_barrier = method, False

    def run(
        self, rounds: RoundRunner, samples: RankSamples, *, must_show: bool
    ) -> Generator[Subject, None, Lateness | None]:
        """Return the same lateness on all ranks, or None; all must call.

        Args:
            rounds: the engine's.
            samples: this rank's; all ranks have as many.
            must_show: whether the rounds have had the first pattern of waits, and so must have
                waited about as long as the replay of that pattern.
        """
        rows = yield from _Gathering(rounds, _packed(samples)).rows()
        found, self._has_barrier = None, self._has_barrier and bool(rows)
        if rows:
            nodes = [[_unpacked(rows[rank]) for rank in node] for node in rounds.ctx.nodes]
            found = self._judge(rounds, Timeline.of(nodes), must_show=must_show)
        mine = _Verdict(self._has_barrier, found or Lateness(0.0, 0.0, 0.0, 0.0, 0.0))
        verdict = yield from vote(rounds, mine, PURPOSE)
        self._has_barrier = bool(verdict.has_barrier)
        return verdict.late if any(verdict.late) else None

    def _judge(
        self, rounds: RoundRunner, timeline: Timeline | None, *, must_show: bool
    ) -> Lateness | None:
        if timeline is None:
            return None
        # With many peers a round is nearly a barrier itself, and hides the program's.
        if (has_barrier := timeline.has_barrier()) is not None:
            self._has_barrier = has_barrier
        late = None if self._has_barrier else timeline.lateness(self._method, rounds.state)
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


def _packed(samples: RankSamples) -> Array:
    values = (value for step in samples.steps for value in step)
    return np.array([*samples.processor, *values], np.float64)


def _unpacked(row: Array) -> RankSamples:
    name, cores = map(int, row[:2])
    table = row[2:].reshape(-1, len(StepSample._fields)).tolist()
    return RankSamples(Processor(name, cores), [StepSample(*one) for one in table])
