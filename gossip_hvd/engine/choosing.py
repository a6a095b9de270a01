"""An engine for ``timing="auto"`` and ``wire_dtype="auto"``: it measures, then all ranks choose."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Generator, Mapping
from statistics import median
from typing import Any

import numpy as np

from gossip_hvd.engine.calendar import Order
from gossip_hvd.engine.choice import AUTO, Choice, Times, choose, possible
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.seat import Seat
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

TRIAL = 8
"""Rounds before the choice; twice as many each time that none of them has mixed."""


class ChoosingEngine(Engine):
    """Begins with the exact order and the full width, where they are not given.

    Args:
        seat: as for ``Engine``.
        method: as for ``Engine``.
        asked: what the program has given, or ``"auto"``.
        say: is told the choice and its reason.
        clock: seconds.
        options: as for ``Engine``, without the timing.

    Attributes:
        chosen: None until the ranks have chosen.
    """

    def __init__(
        self,
        seat: Seat,
        method: Method,
        asked: Choice,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        **options: Any,
    ) -> None:
        self._choices, self._say, self._clock = possible(asked, method.timings), say, clock
        super().__init__(seat, method, timing=self._choices[0].timing, **options)
        self.use(None)

    def use(self, chosen: Choice | None) -> None:
        """Go on with this choice, or measure anew; all ranks must call, with nothing in flight."""
        self.chosen = chosen
        timing, wire_dtype = chosen or self._choices[0]
        self.calendar = self.calendar.timed(timing)
        self.seat = self.seat.recut(wire_dtype=wire_dtype)
        self._trial, self._ended = TRIAL, self._clock()
        self._computed: list[float] = []
        self._exchanges: list[tuple[float, int]] = []

    def as_saved(self, plain: Mapping[str, Any]) -> ChoosingEngine:
        """A likeness of this engine with a saved state's choice, against which to check it."""
        saved = plain.get("chosen") or plain.get("in_flight")
        found = None
        if isinstance(saved, Mapping):
            found = Choice(saved.get("timing", ""), saved.get("wire_dtype"))
        elif saved is not None:
            raise CheckpointError("the saved choice of timing and wire_dtype is damaged.")
        undecided = found == self._choices[0] and not plain.get("chosen")
        likeness = copy.copy(self)
        likeness.use(found if found in self._choices and not undecided else None)
        return likeness

    def resume(self, before: Engine) -> None:
        """See ``Engine.resume``; the choice stays."""
        super().resume(before)
        self.use(choice_of(before))

    def _run(self, order: Order) -> Steps:
        if self.chosen is None and len(self._computed) == self._trial:
            yield from self._choose(order.number)
        if self.chosen is not None:
            yield from super()._run(order)
            return
        nbytes = self._mixed_bytes(order.number)
        if nbytes and (card := self._values.card) is not None:
            card.finish()  # The host is ahead of it, and would take its work for a slow link.
        begin = self._clock()
        yield from super()._run(order)
        self._computed.append(begin - self._ended)
        self._ended = self._clock()
        if nbytes:
            self._exchanges.append((self._ended - begin, nbytes))

    def _mixed_bytes(self, number: int) -> int:
        """What this rank will receive for mixing; exact means are neither late nor narrow."""
        stages = [stage for stage in self._plan(number).stages if stage.rule == "mix"]
        cells = (c for s in stages for t in s.receives for c in self.seat.cells(s.grid, t.unit))
        return sum(cell.nbytes for cell in cells)

    def _measured(self) -> Times:
        compute, fields = median(self._computed), self.seat.layout.fields
        if not self._exchanges:
            return Times(compute, 0.0, 0.0, 0.0, 0.0)
        waited, nbytes = map(median, zip(*self._exchanges, strict=True))
        # After a warm-up more rounds mix than so far.
        coming = sum(self._mixed_bytes(self.number + i) > 0 for i in range(len(self._computed)))
        part = max(len(self._exchanges), coming) / len(self._computed)
        # A wait for a late peer is not the link's fault, and under AWC a wait shows a part only.
        link = self.seat.asking.link
        exchange = waited if self.timing == "atc" else waited + compute
        latency = link.round_trip / 2 if link.credit else 0.0
        if not (latency and self.timing == "atc"):  # Data that come unrequested seem too fast.
            exchange = min(exchange, latency + nbytes / max(link.rate, 1.0))
        itemsize = sum(field.nbytes for field in fields) / sum(field.size for field in fields)
        return Times(compute, exchange, part, nbytes / itemsize, 8 * itemsize, latency)

    def _choose(self, number: int) -> Steps:
        yield from self._bring_in(self._flying)
        times = yield from self._largest(self._measured())
        if not times.part:
            self._trial *= 2
            return
        chosen, reason = choose(self._choices, times)
        self.use(chosen)
        self._say(f"{AUTO} has chosen {chosen} from round {number} on: {reason}.")

    def _largest(self, mine: Times) -> Generator[Subject, None, Times]:
        """The largest of each number over all ranks: rank 0 collects them, and answers."""
        seat, tag = self.seat, tag_of("vote", self._sequence, 1)
        peers = (0,) if seat.rank else tuple(range(1, seat.cluster.size))
        rows = np.tile(np.array(mine, np.float64), (1 + len(peers), 1))
        exchange = Exchange(seat.wire, self._sequence, 1, gated=False)
        waits = Facts(f"rank {seat.rank} waits until all ranks choose timing and wire", peers)
        for sends in (bool(seat.rank), not seat.rank):
            for peer, row in zip(peers, rows[1:], strict=True):
                message = Message(peer, tag, (rows[0] if sends else row).view(np.uint8))
                (exchange.tell if sends else exchange.hear)(message)
            while not exchange.done:
                yield waits
                exchange.poll()
            rows[0] = rows.max(axis=0)
        return Times(*rows[0].tolist())


def choice_of(engine: Engine) -> Choice | None:
    """What ``"auto"`` has chosen for an engine; None if it has not, or was not asked to."""
    return engine.chosen if isinstance(engine, ChoosingEngine) else None
