"""One model that is observed on this rank: its facts, and samples of its weights."""

from __future__ import annotations

from typing import Any, cast

from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD
from gossip_hvd.observe.consensus import TAGS, Estimate, WeightSamples
from gossip_hvd.transport import Wire


def period_of(engine: Engine) -> float | None:
    """H, the steps between two exact averages, which may change; None if a method has no such."""
    period = getattr(engine.state, "period", getattr(engine.method, "period", None))
    return None if period is None else float(period)


class ObservedModel:
    """One model on this rank.

    Args:
        key: the model's.
        wire: for the samples; None if the wire of each ctx makes one.

    Attributes:
        facts: the method, its options, the segments, and what the job has chosen; empty
            before the first round.
    """

    def __init__(self, key: str, wire: Wire | None) -> None:
        self._wire = wire
        # Models have the same key on all ranks, which ends in a number.
        self._tag = 1 + TAGS * int("0" + key.rpartition(".")[2])
        self._ctx: RankContext | None = None
        self._method: Method | None = None
        self._samples: WeightSamples | None = None
        self._unsampled = 0  # the last round after which nodes may be at different ones
        self._rounds = 0
        self._savings: Any = None  # the tuner's
        self._choice: Any = None
        self.facts: dict[str, Any] = {}

    def follow(self, engine: Engine) -> None:
        """Renew the facts; call it when the program's thread has run rounds."""
        if self._ctx is None or self._ctx.values is not engine.ctx.values:
            self._meet(engine)
        if engine.method is not self._method:
            self._method, self.facts["method"] = engine.method, str(engine.method)
        timing = BACKWARD if engine.backward else engine.timing
        self.facts |= {"timing": timing, "wire_dtype": engine.ctx.wire_dtype}
        self._savings, self._rounds = engine.tuner.savings, engine.number
        if (choice := engine.tuner.choice) is not self._choice:
            self._choice = choice
            self.note_choice()

    def sample(self, step: int) -> None:
        """Send a sample of the weights after this step of the job, if they have changed."""
        if self._samples is not None and self._rounds > self._unsampled:
            self._unsampled = self._rounds
            self._samples.take(step)

    def estimates(self, timeout: float = 0.0) -> list[Estimate]:
        """Those that are complete since the last call; waits so many seconds at most for all."""
        return [] if self._samples is None else self._samples.poll(timeout)

    @property
    def is_sampling(self) -> bool:
        """Whether a sample is under way."""
        return self._samples is not None and self._samples.is_under_way

    def note_choice(self) -> None:
        """Add to the facts what the job has chosen, and what that has saved so far."""
        if self._choice is not None:  # Of models that choose together, one has all the savings.
            self.facts |= {"exchange": self._choice.exchange, "savings": self._savings.sentences()}

    def close(self) -> None:
        """Give up the samples that are under way."""
        if self._samples is not None:
            self._samples.abandon()
            self._samples = None

    def _meet(self, engine: Engine) -> None:
        if self._ctx is not None:  # After a loss, nodes differ until their first common round.
            self._unsampled = max(engine.number, engine.scheduler.start)
        ctx = self._ctx = engine.ctx
        self.close()
        if not (engine.alone or ctx.sharded):  # One rank's shards are no sample of the model.
            self._samples = WeightSamples(self._wire or _second(ctx.wire), ctx, self._tag)
        self.facts["segments"] = {segment.name: segment.nbytes for segment in ctx.layout.segments}


def _second(wire: Wire) -> Wire:
    """Another wire to the same peers; only the sockets of a fault-tolerant job are asked."""
    second: Wire = cast(Any, wire).second()
    return second
