"""What each step and each round of one model took, from the events of its transfers.

One rule divides the time. A moment that ends when a message of a peer is complete was a wait for
this peer: an *exposed* wait while the program's thread runs rounds, a *hidden* one while it
computes. So is a moment that begins with the mark of a wait (``waits.py``). Every other moment
within rounds is work: planning, copying and mixing.

A round that starts during backward has pauses, in which it waits for gradients and not for peers.
So there a hidden wait for a message begins no earlier than its chunk was ready.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from operator import itemgetter

from gossip_hvd.failures.events import Event
from gossip_hvd.methods.plan import Round
from gossip_hvd.transport.recorder import DELIVERED, DETACHED, Mark, Recorder

MESSAGES = frozenset({"request", "sent", "received"})
"""Events by which a message of a peer, or to it, is complete."""

COMPUTE, NODE, ROUNDS = "compute", "node", "rounds"
"""What the program's thread does: it computes, waits for its node's gradients, or runs rounds."""

BEGINS = {"reduce": NODE, "reduced": COMPUTE, "enter": ROUNDS, "leave": COMPUTE}
"""What it does after each mark."""

WAIT, WAITED = "wait", "waited"
"""The marks at which a wait for a peer begins, and ends unless an event has ended it."""

READY = "ready"
"""The event from which on a chunk travels, in a round that has started during backward."""

FALLBACK = "fallback"
"""The event by which a wire says that it has to send a message again, in full."""


@dataclass(slots=True)
class Passage:
    """All messages of one stage of a round to or from one rank.

    Attributes:
        stage: index of the stage.
        peer: world rank at the other end.
        nbytes: bytes.
        first: when the first message began (if sent) or was complete (if received); seconds.
        last: when the last one was complete.
        busy: seconds for which a message was on its way; known to the sender only. If stages
            overlap, each moment counts for one of them.
    """

    stage: int
    peer: int
    nbytes: int
    first: float
    last: float
    busy: float = 0.0


@dataclass(slots=True)
class RoundTaken:
    """One round that is over.

    Attributes:
        flight: its sequence number, equal on all ranks.
        number: of the round; an exact average outside of the schedule has that of the next round.
        rule: of its first stage, such as ``"mix"`` or ``"mean"``; ``"none"`` if nothing travels.
        begin, end: seconds.
        late: how many further rounds had been posted when it was merged.
        sent, received: by stage and rank.
    """

    flight: int
    number: int
    rule: str
    begin: float
    end: float = 0.0
    late: int = 0
    sent: list[Passage] = field(default_factory=list)
    received: list[Passage] = field(default_factory=list)


@dataclass(slots=True)
class StepTaken:
    """One training step: all from the end of the last one to the end of its rounds.

    Attributes:
        number: of steps so far; that of rounds posted, if there are any.
        parts: what the program's thread did (``COMPUTE``, ``NODE`` or ``ROUNDS``), from when to
            when.
        waits: seconds of exposed waits, by world rank.
        work: seconds of work within rounds.
        hidden: seconds for which messages travelled while the program's thread did something else.
        fallbacks: how often a message had to be sent again, in full.
        whole: False if it had begun before it was observed, as the first one has.
        blocked_by: why its round has not overlapped with backward, although it should; or empty.
    """

    number: int = 0
    parts: list[tuple[str, float, float]] = field(default_factory=list)
    waits: dict[int, float] = field(default_factory=lambda: defaultdict(float))
    work: float = 0.0
    hidden: float = 0.0
    fallbacks: int = 0
    whole: bool = True
    blocked_by: str = ""

    def seconds(self, what: str) -> float:
        """Seconds of one kind of part."""
        return sum(end - begin for name, begin, end in self.parts if name == what)


class Account:
    """Reads what one model's recorder has heard.

    Args:
        record: of the model; from now on it keeps every event until ``read``.

    Attributes:
        key: of the model.
    """

    def __init__(self, record: Recorder) -> None:
        self.key, self._record = record.key, record
        record.heard = []
        self._at = self._part = self._moved = 0.0
        self._doing, self._reduced = COMPUTE, False
        self._step = StepTaken(whole=False)
        self._under_way: dict[int, _Flight] = {}
        self._over: list[int] = []
        self._awaited: int | None = None

    def read(self) -> tuple[list[StepTaken], list[RoundTaken]]:
        """The steps and rounds that have ended since the last call."""
        steps: list[StepTaken] = []
        rounds: list[RoundTaken] = []
        for item in self._new():
            if isinstance(item, Event) and self._note_late_send(item):
                continue
            if not self._at:
                self._at = self._part = self._moved = item.time
            gap, self._at = max(0.0, item.time - self._at), max(item.time, self._at)
            if self._doing == ROUNDS:
                self._book(gap, item)
            if isinstance(item, Event):
                self._event(item)
                continue
            if item.what in (WAIT, WAITED):
                continue
            if item.what == "backward":
                self._step.blocked_by = item.about
                continue
            if item.what == "round":
                self._round_begins(item)
                continue
            self._turn_to(BEGINS[item.what])
            self._reduced |= item.what == "reduced"
            if item.what == "leave":
                self._moved = item.time
                rounds += self._ended(item.number)
                if self._reduced:  # A step has one reduction, whether or not it has a round.
                    self._reduced = False
                    self._step.number = max(self._step.number + 1, item.number)
                    steps.append(self._step)
                    self._step = StepTaken(self._step.number)
        return steps, rounds

    def close(self) -> None:
        """Let the recorder keep nothing for an observer any more."""
        self._record.heard = None

    def _new(self) -> list[Event | Mark]:
        """What has been heard, in the order of time; other threads may add to the list."""
        heard = self._record.heard or []
        items = heard[: len(heard)]
        del heard[: len(items)]
        return sorted(items, key=itemgetter(0))

    def _note_late_send(self, event: Event) -> bool:
        """Add an event to its round if it belongs to sends that no step waits for any more."""
        flight = self._under_way.get(event.flight)
        if flight is None:
            return False
        if event.what in (DETACHED, DELIVERED):
            flight.sending = event.what == DETACHED
        elif flight.sending and flight.applied:
            self._step.fallbacks += event.what == FALLBACK
            flight.note(event)
        else:
            return False
        return True

    def _book(self, seconds: float, end: Event | Mark) -> None:
        """Count the time within rounds before an event or a mark as a wait, or as work."""
        peer = end.peer if isinstance(end, Event) and end.what in MESSAGES else self._awaited
        if peer is None:
            self._step.work += seconds
        else:
            self._step.waits[peer] += seconds
        self._awaited = end.about if isinstance(end, Mark) and end.what == WAIT else None

    def _event(self, event: Event) -> None:
        complete, flight = event.what in MESSAGES, self._under_way.get(event.flight)
        early = flight is not None and flight.early
        if complete and self._doing != ROUNDS:
            since = flight.ready_since(event) if flight and early else self._moved
            self._step.hidden += max(0.0, event.time - max(since, self._moved))
        if not early or event.what in ("sent", "received"):
            self._moved = max(event.time, self._moved)
        self._step.fallbacks += event.what == FALLBACK
        if flight is not None:
            flight.note(event)
            # An all-reduce during backward is passed on inside the node after it is done.
            if event.what == "done":
                self._over.append(event.flight)

    def _round_begins(self, mark: Mark) -> None:
        known = self._under_way.get(mark.flight)
        if known is not None and known.taken.number == mark.number:  # An all-reduce is repeated.
            return
        plan: Round = mark.about
        rule = plan.stages[0].rule if plan.stages else "none"
        taken = RoundTaken(mark.flight, mark.number, rule, mark.time)
        self._under_way[mark.flight] = _Flight(taken, early=self._doing != ROUNDS)

    def _turn_to(self, doing: str) -> None:
        """What the program's thread does from now on."""
        if doing == self._doing:
            return
        if self._at > self._part:
            self._step.parts.append((self._doing, self._part, self._at))
        self._doing, self._part = doing, self._at

    def _ended(self, posted: int) -> list[RoundTaken]:
        """The rounds that ended since the program's thread began to run rounds."""
        over = {n: self._under_way[n] for n in self._over if n in self._under_way}
        for flight in over.values():
            if not flight.applied:
                flight.applied, flight.taken.late = True, max(0, posted - 1 - flight.taken.number)
        self._over = [n for n, flight in over.items() if flight.sending]
        return [self._under_way.pop(n).taken for n, flight in over.items() if not flight.sending]


class _Flight:
    """Adds up the messages of one round under way; an ``early`` one has started in backward."""

    def __init__(self, taken: RoundTaken, *, early: bool) -> None:
        self.taken, self.early = taken, early
        self.applied = self.sending = False  # It may go on sending to a late receiver.
        self._passages: dict[tuple[bool, int, int], Passage] = {}
        self._ready: dict[tuple[int, int], float] = {}
        # By peer, for all stages: messages to it that are on their way, and the last change.
        self._on_way: dict[int, tuple[int, float]] = {}

    def ready_since(self, event: Event) -> float:
        """When the chunk of a complete message was ready; a request may come at any time."""
        if event.what == "request":
            return event.time
        return self._ready.get((event.stage, event.cell), event.time)

    def note(self, event: Event) -> None:
        """Add an event."""
        self.taken.end = event.time
        if event.what == READY:
            self._ready[event.stage, event.cell] = event.time
        if event.what not in ("send", "sent", "received"):
            return
        received = event.what == "received"
        key = received, event.stage, event.peer
        if (passage := self._passages.get(key)) is None:
            passage = Passage(event.stage, event.peer, 0, event.time, event.time)
            self._passages[key] = passage
            (self.taken.received if received else self.taken.sent).append(passage)
        passage.last = event.time
        passage.nbytes += 0 if event.what == "send" else event.nbytes
        if received:
            return
        count, since = self._on_way.get(event.peer, (0, 0.0))
        if count:
            passage.busy += event.time - since
        # Small answers are complete without having been begun.
        count = count + 1 if event.what == "send" else max(0, count - 1)
        self._on_way[event.peer] = count, event.time
