"""An engine for ``split_allreduce``: a round is two means, and only the first is waited for.

The second mean changes no tensor of the program, only a vector of this engine. So a thread can take
it through both stages, and it may end at any time: no drain and no checkpoint changes the run.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

import numpy as np

from gossip_hvd.buffer.calm import RARE
from gossip_hvd.buffer.layout import LARGE_IF_ROUNDED
from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.buffer.split import AGREEMENT, Split, flat_layout
from gossip_hvd.engine.calendar import Order
from gossip_hvd.engine.edits import Edits
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.progress import CallerProgress, Steps
from gossip_hvd.engine.seat import Seat
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce
from gossip_hvd.methods.split_allreduce import TIMELY, split_for

log = logging.getLogger("gossip_hvd")

PATIENCE = RARE + 20
"""The user is told when so many more rounds have waited than overlapped, beyond the warm-up."""


class FlatMean:
    """A vector of float32 numbers on one rank, which a flight replaces by its mean over nodes.

    Attributes:
        values: the vector.
        share: the values that this rank sends.
    """

    def __init__(self, seat: Seat, method: Method, size: int) -> None:
        self.values, self._method = np.zeros(size, np.float32), method
        memory = PlainMemory({GRADIENTS: self.values.view(np.uint8)})
        self._seat = replace(seat, layout=flat_layout(size), memory=memory, wire_dtype=None)
        self.share = slice(self._seat.share.start // 4, self._seat.share.stop // 4)

    def post(self, state: State, number: int, sequence: int) -> Flight:
        """Begin the mean of a round."""
        plan = self._method.plan(state, number, self._seat.node)
        return Flight(self._seat, self._method, state, plan, sequence)


class SplittingEngine(Engine):
    """Runs the rounds of ``split_allreduce`` under AWC.

    Args:
        seat: as for ``Engine``.
        method: as for ``Engine``.
        split: of the model.
        options: as for ``Engine``.
    """

    def __init__(self, seat: Seat, method: Method, split: Split, **options: Any) -> None:
        super().__init__(seat, method, **options)
        self.split = split
        self._timely = FlatMean(seat, TIMELY, split.timely_size)
        self._late = FlatMean(seat, method, split.late_size)
        self._own = np.zeros(split.late_size, np.float32)
        self._flight: Flight | None = None
        self._stepped, self._waited, self._warned = False, 0, False
        self.edits, self._replaced = Edits(seat.layout, masks=True), False

    @property
    def in_flight(self) -> bool:
        """True while a late mean is under way."""
        return self._flight is not None

    def after_step(self) -> Steps:
        """If the last gradient has had a step, the next one gets its late part."""
        self._stepped |= self.calendar.stepping is not None
        yield from super().after_step()

    def replaced(self) -> None:
        """The late part belongs to the old weights, as if its gradient had had no step."""
        super().replaced()
        self._stepped, self._replaced = False, True

    def poll(self) -> None:
        """Poll the late mean once, unless a thread does it."""
        if self._flight is not None and isinstance(self._progress, CallerProgress):
            self._flight.poll()

    def drain(self) -> Steps:
        """Run every round that is owed, and finish the late mean; the next step gets it."""
        yield from super().drain()
        yield from self._wait()

    def discard(self) -> Steps:
        """Finish all rounds, since peers wait for them; no step gets the late mean."""
        yield from super().discard()
        yield from self._wait()

    def _run(self, order: Order) -> Steps:
        """Wait for the timely mean and for the last late one, and send the next late one."""
        self.calendar = self.calendar.done(order)
        memory, timely, late = self._values.memory, self._timely, self._late
        if order.number % AGREEMENT == AGREEMENT - 1:
            self.split.propose(timely.values)
            yield from self._wait(timely.post(self.state, order.number, self._next_sequence()))
            self.split.agree(timely.values)
        memory.load([GRADIENTS])
        told = {"stepped": self._stepped, "replaced": self._replaced}
        self.split.take(memory, timely.values, self._own, **told)
        self._stepped = self._replaced = False
        yield from self._wait(timely.post(self.state, order.number, self._next_sequence()))
        self.split.give(memory, timely.values, late.values)
        self._send_late()
        if not self.split.calm.overlaps:
            yield from self._wait()
            self.split.complete(memory, late.values)
        memory.save([GRADIENTS])
        self._count_waits()

    def _send_late(self) -> None:
        late = self._late
        late.values[late.share] = self._own[late.share]
        self._flight = late.post(self.state, self.number - 1, self._next_sequence())
        self._progress.take(self._flight)

    def _wait(self, *others: Flight) -> Steps:
        """Wait for the late mean, if one is under way, and for other flights."""
        if self._flight is not None:
            self._progress.release(self._flight)
            others = self._flight, *others
        while waiting := [flight for flight in others if not flight.poll()]:
            yield waiting[0]
        self._flight = None

    def _count_waits(self) -> None:
        calm = self.split.calm
        self._waited = max(0, self._waited + (-1 if calm.overlaps else 1))
        if self._waited > calm.warm_up + PATIENCE and not (self.seat.rank or self._warned):
            self._warned = True
            log.warning(
                "gossip_hvd: most rounds of method %r wait for the whole mean, so timing='awc' "
                "saves little time. It overlaps only while each backward pass has one step, and "
                "finite gradients of the same parameters. To accumulate gradients, pass "
                "backward_passes_per_step.",
                self.method.name,
            )

    # Checkpoints -------------------------------------------------------------------------------

    def saved(self) -> dict[str, Bytes]:
        """Copies of what all ranks have in ``common``, and of what this one has ``sent`` late."""
        sent = self._own[self._late.share].copy().view(np.uint8)
        stepped = np.array([self._stepped], np.uint8)
        axes = np.array([n for matrix in self.split.matrices for n in matrix.field.shape], np.int64)
        common = {"axes": axes.view(np.uint8), "common": self.split.saved()}
        replaced = {"replaced": np.ones(1, np.uint8)} if self._replaced else {}
        return {**common, "sent": sent, "stepped": stepped, **replaced}

    def restore(self, saved: dict[str, Bytes]) -> None:
        """Go on from these entries of ``saved``, and send the late mean again; all ranks must call.

        If a rank lacks its own entries, no step gets that mean.
        """
        self._own[...], self._stepped, self._replaced = 0, False, "replaced" in saved
        if "common" in saved:
            self.split.restore(saved["common"])
        if "sent" in saved:
            self._own[self._late.share] = saved["sent"].view(np.float32)
            self._stepped = bool(saved["stepped"][0])
        if self.number:
            self._send_late()


def engine_for(
    seat: Seat, method: Method, *, timing: str = "atc", staleness: int = 0, **options: Any
) -> Engine:
    """The engine that a method needs with this timing; the arguments are those of ``Engine``."""
    if isinstance(method, RoundedAllReduce):
        seat = seat.recut(large=LARGE_IF_ROUNDED)
    split = split_for(method, seat.layout, len(seat.cluster.nodes), timing, staleness)
    if split is None:
        return Engine(seat, method, timing=timing, staleness=staleness, **options)
    return SplittingEngine(seat, method, split, timing=timing, **options)
