"""Lets all ranks agree on the factor of ``lr_correction``, without a barrier.

After a measured step, the first rank of each node sends its sample to the job's lowest rank. That
rank computes the factor, and sends it to all. Every rank begins to use it when the next measured
step ends, which is 2 to 32 steps later. So the factor of a step depends on no clock, and a rank
waits for it only if another node is that many steps behind.

When nodes are lost or join, the measurement under way is dropped, and the schedule begins again.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.engine.lr_correction.factor import (
    SHORTEST_INTERVAL,
    Estimate,
    is_measured,
    last_measured,
    updated_estimate,
)
from gossip_hvd.engine.lr_correction.sample import NO_SAMPLE
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.saving.checking import LARGEST, as_bytes, number_or_none, take
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Facts
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.recorder import Recorder

FIRST_TAG, TAGS = 2, 32
"""Votes use lower tags. A later model gets the wire of a deleted one, but not its messages."""


class Measurement:
    """One rank's messages for one measurement; a ``Progress`` polls it like a flight.

    Args:
        ctx: this rank's.
        tag: of all its messages.
        estimate: the one in use, which the new measurement is averaged with.
        step: the measured one, counted from where the measurements began.

    Attributes:
        sample: what this rank has sent; None as long as it has sent nothing.
    """

    idle = False
    poll_interval = 0.02

    def __init__(self, ctx: RankContext, tag: int, estimate: Estimate, step: int) -> None:
        self._rank, self._nodes, self._shares = ctx.rank, ctx.nodes, ctx.cluster.shares
        self._root = min(ranks[0] for ranks in ctx.nodes)
        self._tag, self._old, self._step, self._record = tag, estimate, step, Recorder(1)
        self._exchange = Exchange(ctx.wire, 0, 0, gated=False, record=self._record)
        self._result = np.zeros(len(estimate))
        self._samples: dict[int, Any] = {}  # on the root, by rank, until it has computed the result
        self.is_sender = self._rank == ctx.nodes[ctx.node][0]
        self.sample: bytes | None = None
        if self._rank != self._root:
            self._exchange.receive_direct(Message(self._root, tag, self._result.view(np.uint8)))
            return
        for rank, *_ in self._nodes:
            self._samples[rank] = np.zeros(len(NO_SAMPLE), np.uint8)
            if rank != self._root:
                self._exchange.receive_direct(Message(rank, tag, self._samples[rank]))

    @property
    def lacks_sample(self) -> bool:
        """Whether this rank has yet to send its node's sample."""
        return self.is_sender and self.sample is None

    @property
    def arrived(self) -> bool:
        """Whether this rank has the result, and all its messages are complete."""
        return self._exchange.done and not self._samples

    @property
    def estimate(self) -> Estimate:
        """The result, once it has arrived."""
        return Estimate(*self._result.tolist())

    def send(self, sample: bytes) -> None:
        """Send this node's sample; no other thread may poll meanwhile."""
        data = np.frombuffer(sample, np.uint8).copy()
        if self._rank == self._root:
            self._samples[self._root] = data
        else:
            self._exchange.send_direct(Message(self._root, self._tag, data))
        self.sample = sample

    def poll(self) -> bool:
        """Move the messages; the root answers once it has all samples."""
        self._exchange.poll()
        if self._samples and self._exchange.done and not self.lacks_sample:
            samples = [sample.tobytes() for sample in self._samples.values()]
            self._result[:] = updated_estimate(self._old, samples, self._step, self._shares)
            for rank in (rank for ranks in self._nodes for rank in ranks if rank != self._root):
                self._exchange.send_direct(Message(rank, self._tag, self._result.view(np.uint8)))
            self._exchange.poll()
            self._samples = {}
        return self.arrived

    def detach_from_engine(self) -> bool:
        """Return False: nobody needs the factor of a deleted engine."""
        return False

    def moved(self) -> int:
        """Return a number that changes with every event."""
        return self._record.count

    def facts(self) -> Facts:
        """Name the ranks that this one waits for; a timeout reports this."""
        peers = tuple(dict.fromkeys(message.peer for _, message in self._exchange.outstanding()))
        text = f"rank {self._rank} waits for ranks {list(peers)} to measure lr_correction's factor"
        return Facts(text, peers)


class SavedFactor(NamedTuple):
    """What a checkpoint keeps of a ``FactorExchange``.

    Attributes:
        estimate: the one in use.
        origin: the number of steps before the schedule of measurements began.
        sample: what this rank has sent for the measurement under way; empty if nothing.
    """

    estimate: Estimate
    origin: int
    sample: bytes

    def plain(self) -> dict[str, Any]:
        """Return it as numbers and an array."""
        return {
            "factor": self.estimate.factor or None,
            "averages": [*self.estimate[1:]],
            "origin": self.origin,
            "sample": np.frombuffer(self.sample, np.uint8).copy(),
        }

    @classmethod
    def read(cls, plain: Mapping[str, Any], *, is_own: bool) -> SavedFactor:
        """Check the result of ``plain``; another rank's sample is left out.

        Raises:
            CheckpointError: if it is damaged.
        """
        factor, origin = number_or_none(plain, "factor"), take(plain, "origin", int)
        if not (0 <= origin < LARGEST and (factor is None or 1 <= factor < LARGEST)):
            raise CheckpointError(f"the saved lr_correction has {factor=} and {origin=}.")
        saved = take(plain, "sample", np.ndarray)
        size = len(NO_SAMPLE) if saved.size else 0
        sample = as_bytes(saved, size, "lr_correction['sample']").tobytes()
        own_sample = sample if is_own else b""
        return cls(_saved_estimate(plain, factor) if factor else Estimate(), origin, own_sample)


def _saved_estimate(plain: Mapping[str, Any], factor: float) -> Estimate:
    """Return the estimate of a saved state."""
    averages = take(plain, "averages", list)
    are_numbers = all(isinstance(one, int | float) and 0 <= one < math.inf for one in averages)
    if not (are_numbers and len(averages) == len(Estimate()) - 1 and all(averages[:3])):
        raise CheckpointError(f"the saved lr_correction has {averages=}.")
    return Estimate(factor, *averages)


class FactorExchange:
    """Keeps the factor of one model on one rank. Steps are counted by their gradient reductions.

    Args:
        rounds: the engine's.
        model_number: equal on all ranks, and different for the job's successive models.
    """

    def __init__(self, rounds: RoundRunner, model_number: int) -> None:
        self._rounds, self._tag = rounds, tag_of("vote", 0, 0, FIRST_TAG + model_number % TAGS)
        self._estimate = Estimate()
        self._measurement: Measurement | None = None
        self._offered: bytes | None = None
        self._origin = self._steps_ended = 0

    @property
    def factor(self) -> float:
        """The factor for the learning rate of the step that comes next, or is under way."""
        return (self._estimate.factor or 1.0) if self._is_local_step else 1.0

    @property
    def is_limited(self) -> bool:
        """Whether ``drift_correction`` limits the factor, for which samples need the step size."""
        return self._rounds.drift_correction.limits_factor

    @property
    def wants_sample(self) -> bool:
        """Whether the first rank of a node is to ``offer`` a sample of that step."""
        if self._measurement and self._measurement.lacks_sample:
            return self._is_local_step
        return is_measured(self._steps_ended + 1 - self._start) and self._is_local_step

    @property
    def lags(self) -> bool:
        """Whether a reduction has been counted, and ``end_steps`` has not been called since."""
        rounds = self._rounds
        return (
            rounds.method.needs.has_local_steps and self._steps_ended < rounds.scheduler.reductions
        )

    @property
    def _is_local_step(self) -> bool:
        """False also in a method's phase of all-reduce, whose steps have their right length."""
        return not self._rounds.alone and self._rounds.method.when(self._steps_ended) == "step"

    @property
    def _start(self) -> int:
        return max(self._origin, self._rounds.scheduler.start)

    def offer(self, sample: bytes) -> None:
        """Take the result of ``pack_sample`` for the step that the optimizer has just taken."""
        if not self.wants_sample:
            return
        self._send_if_lacking(sample)
        self._offered = sample

    def end_steps(self) -> Steps:
        """Count all steps so far, taken or skipped; a measured one gets the last result."""
        reductions = self._rounds.scheduler.reductions
        # Nothing is measured before the start, without another node, or under an all-reduce.
        is_idle = self._rounds.alone or not self._rounds.method.needs.has_local_steps
        first = reductions if is_idle else min(self._start, reductions)
        self._steps_ended = max(self._steps_ended, first)
        while self.lags:
            step = self._steps_ended + 1 - self._start
            self._send_if_lacking(NO_SAMPLE)
            if step == 1:
                self._estimate = self._estimate.among_other_nodes()
            if is_measured(step):
                yield from self.finish_measurement()
                anew = self._estimate.among_other_nodes()
                self._estimate = self._measurement.estimate if self._measurement else anew
                self._begin_measurement(step, self._offered)
            self._steps_ended, self._offered = self._steps_ended + 1, None
        if self._measurement:
            self._rounds.progress.arrived(self._measurement)  # It polls, if no thread does.

    def finish_measurement(self) -> Steps:
        """Complete the messages under way; their result still waits for its step."""
        if measurement := self._measurement:
            self._send_if_lacking(NO_SAMPLE)
            self._rounds.progress.release(measurement)
            while not measurement.poll():
                yield measurement

    def _begin_measurement(self, step: int, sample: bytes | None) -> None:
        self._measurement = Measurement(self._rounds.ctx, self._tag, self._estimate, step)
        self._rounds.progress.take(self._measurement)
        if sample:
            self._send_if_lacking(sample)

    def _send_if_lacking(self, sample: bytes) -> None:
        if (measurement := self._measurement) and measurement.lacks_sample:
            self._rounds.progress.release(measurement)
            measurement.send(sample)
            measurement.poll()
            self._rounds.progress.take(measurement)

    # Going on with other nodes, another model or a saved state ---------------------------------

    def restart(self, origin: int | None = None) -> None:
        """Measure anew after so many steps; by default from the first round of the new nodes."""
        if self._measurement:
            self._rounds.progress.release(self._measurement)
        self._measurement = self._offered = None
        self._steps_ended = self._origin = self._origin if origin is None else origin

    def begin_again(self) -> Steps:
        """Forget the factor and measure anew, since the job's method has changed; all must call."""
        yield from self.finish_measurement()
        self.restore(None)

    def resume(self, before: FactorExchange) -> None:
        """Go on from the exchange of a drained engine."""
        self._estimate, self._measurement = before._estimate, before._measurement
        self._origin, self._steps_ended = before._origin, before._steps_ended

    def saved(self) -> SavedFactor:
        """Return the state between two steps; it does not depend on what has arrived."""
        sample = self._measurement.sample if self._measurement else None
        return SavedFactor(self._estimate, self._start, sample or b"")

    def restore(self, saved: SavedFactor | None) -> None:
        """Go on from a saved state, and repeat its measurement; without one, measure anew."""
        steps = self._rounds.scheduler.reductions
        self.restart(saved.origin if saved else steps)
        self._estimate, self._steps_ended = saved.estimate if saved else Estimate(), steps
        if saved and steps - self._start >= SHORTEST_INTERVAL and not self._rounds.alone:
            self._begin_measurement(last_measured(steps - self._start), saved.sample)
