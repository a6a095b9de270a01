"""One model that is observed on this rank: its steps, its rounds, and samples of its weights."""

from __future__ import annotations

from typing import Any, NamedTuple, cast

from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.plan import BACKWARD
from gossip_hvd.observe.account import Account, RoundTaken, StepTaken
from gossip_hvd.observe.consensus import TAGS, Estimate, WeightSamples
from gossip_hvd.observe.other_models import OtherModels
from gossip_hvd.transport import Wire
from gossip_hvd.transport.recorder import Recorder


def period_of(engine: Engine) -> float | None:
    """H, the steps between two exact averages, which may change; None if a method has no such."""
    period = getattr(engine.state, "period", getattr(engine.method, "period", None))
    return None if period is None else float(period)


class News(NamedTuple):
    """What has ended since the last news."""

    steps: list[StepTaken]
    rounds: list[RoundTaken]
    estimates: list[Estimate]


class ObservedModel:
    """One model on this rank.

    Args:
        record: the model's.
        wire: for the samples; None if the wire of each ctx makes one.
        every: rounds between two samples.

    Attributes:
        number: rounds posted so far.
        facts: the method, its options, the segments, and what the job has chosen; empty
            before the first round.
        others: the steps of the job's other models that the next step of this one covers.
    """

    def __init__(self, record: Recorder, wire: Wire | None, every: int) -> None:
        self._account, self._wire, self._every = Account(record), wire, every
        # Models have the same key on all ranks, which ends in a number.
        self._tag = 1 + TAGS * int("0" + record.key.rpartition(".")[2])
        self._ctx: RankContext | None = None
        self._samples: WeightSamples | None = None
        self._taken = self.number = 0
        self._savings: Any = None  # the tuner's
        self._choice: object = None
        self.facts: dict[str, Any] = {}
        self.others = OtherModels()

    def news(self, engine: Engine) -> News:
        """What has ended; call it when the program's thread has run rounds."""
        if self._ctx is None or self._ctx.values is not engine.ctx.values:
            self._meet(engine)
        # "auto" changes these two.
        timing = BACKWARD if engine.backward else engine.timing
        self.facts |= {"timing": timing, "wire_dtype": engine.ctx.wire_dtype}
        self._savings = engine.tuner.savings
        if self._savings and self._savings.choice is not self._choice:
            self._choice = self._savings.choice
            self._note_choice()
        self.number = engine.number
        estimates: list[Estimate] = []
        if self._samples is not None:
            count = engine.number // self._every
            if count > self._taken:
                self._taken = count
                self._samples.take(count, count * self._every)
            estimates = self._samples.poll()
        return News(*self._account.read(), estimates)

    def close(self, patience: float) -> News:
        """What is left; waits so many seconds at most for the last sample."""
        estimates = [] if self._samples is None else self._samples.finish(patience)
        steps, rounds = self._account.read()
        self._account.close()
        self._note_choice()
        return News(steps, rounds, estimates)

    def _note_choice(self) -> None:
        if self._savings and (choice := self._savings.choice):
            self.facts |= {"exchange": choice.exchange, "savings": self._savings.sentences()}

    def _meet(self, engine: Engine) -> None:
        ctx = self._ctx = engine.ctx
        # After a loss, nodes are at different rounds until the first common one.
        self._taken = max(engine.number, engine.scheduler.start) // self._every
        if self._samples is not None:
            self._samples.finish(0.0)  # Nodes have come or gone.
            self._samples = None
        if not (engine.alone or ctx.sharded):  # One rank's shards are no sample of the model.
            self._samples = WeightSamples(self._wire or _second(ctx.wire), ctx, self._tag)
        self.facts |= {
            "method": str(engine.method),
            "staleness": engine.staleness,
            "segments": {segment.name: segment.nbytes for segment in ctx.layout.segments},
        }


def _second(wire: Wire) -> Wire:
    """Another wire to the same peers; only the sockets of a fault-tolerant job are asked."""
    second: Wire = cast(Any, wire).second()
    return second
