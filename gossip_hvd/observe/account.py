"""What each step of a job and each round of its models took, from the events of their transfers.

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

from gossip_hvd.failures.events import Event
from gossip_hvd.methods.plan import Round
from gossip_hvd.observe.steps import JobSteps
from gossip_hvd.transport.recorder import DELIVERED, DETACHED, Mark, Recorder

MESSAGES = frozenset({"request", "sent", "received"})
"""Events by which a message of a peer, or to it, is complete."""

COMPUTE, NODE, HOST, ROUNDS = "compute", "node", "host", "rounds"
"""What the program's thread does: it computes, waits for its node's gradients, waits for the host
library's all-reduce over all nodes, or runs rounds."""

BEGINS = {"reduce": NODE, "reduced": COMPUTE, "enter": ROUNDS, "leave": COMPUTE}
"""What it does after each mark; ``reduced`` says what the time since ``reduce`` really was."""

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
        model: its key.
    """

    flight: int
    number: int
    rule: str
    begin: float
    end: float = 0.0
    late: int = 0
    sent: list[Passage] = field(default_factory=list)
    received: list[Passage] = field(default_factory=list)
    model: str = ""


@dataclass(slots=True)
class StepTaken:
    """One step of the job: all from the end of the last one to the end of its rounds.

    Attributes:
        number: of steps so far; see ``JobSteps``.
        parts: what the program's thread did, such as ``COMPUTE``, from when to when.
        waits: seconds of exposed waits, by world rank.
        work: seconds of work within rounds.
        hidden: seconds for which messages travelled while the program's thread did something else.
        fallbacks: how often a message had to be sent again, in full.
        whole: False if it had begun before it was observed, as the first one has.
        blocked_by: why its round has not overlapped with backward, although it should; or empty.
        reductions: the most averages of gradients that one optimizer has had for its step.
        host_bytes: sent between nodes by the host library, as a ring of the nodes would.
    """

    number: int = 0
    parts: list[tuple[str, float, float]] = field(default_factory=list)
    waits: dict[int, float] = field(default_factory=lambda: defaultdict(float))
    work: float = 0.0
    hidden: float = 0.0
    fallbacks: int = 0
    whole: bool = True
    blocked_by: str = ""
    reductions: int = 1
    host_bytes: int = 0

    def seconds(self, what: str) -> float:
        """Seconds of one kind of part."""
        return sum(end - begin for name, begin, end in self.parts if name == what)

    @property
    def duration(self) -> float:
        """Seconds of all parts."""
        return sum(end - begin for _, begin, end in self.parts)

    @property
    def exposed(self) -> float:
        """Seconds of waits for other nodes, in rounds or in the host library."""
        return sum(self.waits.values()) + self.seconds(HOST)


class Account:
    """Reads what the recorders of a rank's models have heard, as one sequence.

    Args:
        records: see ``add``.
    """

    def __init__(self, *records: Recorder) -> None:
        self._records: list[Recorder] = []
        self._at = self._part = self._moved = 0.0
        self._doing, self._running = COMPUTE, ""  # the latter is the model of ``ROUNDS``
        self._step, self._steps = StepTaken(whole=False), JobSteps()
        self._under_way: dict[tuple[str, int], _Flight] = {}
        self._over: list[tuple[str, int]] = []
        self._awaited: int | None = None
        for record in records:
            self.add(record)

    def add(self, record: Recorder) -> None:
        """Let the recorder of a model keep every event until ``read``."""
        record.heard = []
        self._records.append(record)

    def read(self) -> tuple[list[StepTaken], list[RoundTaken]]:
        """The steps and rounds that have ended since the last call."""
        steps: list[StepTaken] = []
        rounds: list[RoundTaken] = []
        for key, item in self._new():
            if isinstance(item, Event) and self._note_aside(key, item):
                continue
            if not self._at:
                self._at = self._part = self._moved = item.time
            gap, self._at = max(0.0, item.time - self._at), max(item.time, self._at)
            if self._doing == ROUNDS:
                self._book(gap, item)
            if isinstance(item, Event):
                self._event(key, item)
            elif item.what == "stepped":
                steps += self._stepped(key, item)
            else:
                self._mark(key, item)
                if item.what == "leave":
                    self._moved = item.time
                    rounds += self._ended(key, item.number)
        return steps, rounds

    def close(self) -> None:
        """Let the recorders keep nothing for an observer any more."""
        for record in self._records:
            record.heard = None

    def _new(self) -> list[tuple[str, Event | Mark]]:
        """What each model has heard, in the order of time; other threads may add to the lists."""
        found: list[tuple[str, Event | Mark]] = []
        for record in self._records:
            heard = record.heard or []
            items = heard[: len(heard)]
            del heard[: len(items)]
            found += ((record.key, item) for item in items)
        return sorted(found, key=lambda pair: pair[1].time)

    def _mark(self, key: str, mark: Mark) -> None:
        step = self._step
        if mark.what == "round":
            self._round_begins(key, mark)
        elif mark.what == "backward":
            step.blocked_by = step.blocked_by or mark.about
        elif mark.what == "host":
            step.host_bytes += mark.about
        elif mark.what == "reduced":
            step.reductions = max(step.reductions, self._steps.reduced(key))
            if self._doing == NODE:
                self._doing = mark.about
                step.work += self._at - self._part if mark.about == ROUNDS else 0.0
        if mark.what in BEGINS:
            self._running = key
            self._turn_to(BEGINS[mark.what])

    def _stepped(self, key: str, mark: Mark) -> list[StepTaken]:
        """Return the job's step if this step of a model ends it."""
        if not self._steps.stepped(key, mark.number, is_skipped=bool(mark.about)):
            return []
        self._end_part()
        step, self._step = self._step, StepTaken()
        step.number = self._steps.number
        return [step]

    def _note_aside(self, key: str, event: Event) -> bool:
        """Add an event to its round if no step waits for it, and return whether that is so.

        Such are the sends to a late receiver, and all that happens in another model's rounds.
        """
        flight = self._under_way.get((key, event.flight))
        if flight is None:
            return False
        is_of_another = self._doing == ROUNDS and key != self._running
        if event.what in (DETACHED, DELIVERED):
            flight.sending = event.what == DETACHED
        elif is_of_another or (flight.sending and flight.applied):
            self._note(key, event)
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

    def _event(self, key: str, event: Event) -> None:
        complete, flight = event.what in MESSAGES, self._under_way.get((key, event.flight))
        early = flight is not None and flight.early
        if complete and self._doing != ROUNDS:
            since = flight.ready_since(event) if flight and early else self._moved
            self._step.hidden += max(0.0, event.time - max(since, self._moved))
        if not early or event.what in ("sent", "received"):
            self._moved = max(event.time, self._moved)
        self._note(key, event)

    def _note(self, key: str, event: Event) -> None:
        self._step.fallbacks += event.what == FALLBACK
        if (flight := self._under_way.get((key, event.flight))) is not None:
            flight.note(event)
            # An all-reduce during backward is passed on inside the node after it is done.
            if event.what == "done":
                self._over.append((key, event.flight))

    def _round_begins(self, key: str, mark: Mark) -> None:
        known = self._under_way.get((key, mark.flight))
        if known is not None and known.taken.number == mark.number:  # An all-reduce is repeated.
            return
        plan: Round = mark.about
        rule = plan.stages[0].rule if plan.stages else "none"
        taken = RoundTaken(mark.flight, mark.number, rule, mark.time, model=key)
        self._under_way[key, mark.flight] = _Flight(taken, early=self._doing != ROUNDS)

    def _turn_to(self, doing: str) -> None:
        """What the program's thread does from now on."""
        if doing != self._doing:
            self._end_part()
            self._doing = doing

    def _end_part(self) -> None:
        if self._at > self._part:
            self._step.parts.append((self._doing, self._part, self._at))
        self._part = self._at

    def _ended(self, key: str, posted: int) -> list[RoundTaken]:
        """The rounds of a model that ended since the program's thread began to run them."""
        over = {n: self._under_way[n] for n in self._over if n in self._under_way}
        own = {n: flight for n, flight in over.items() if n[0] == key}
        for flight in own.values():
            if not flight.applied:
                flight.applied, flight.taken.late = True, max(0, posted - 1 - flight.taken.number)
        self._over = [n for n, flight in over.items() if flight.sending or n not in own]
        return [self._under_way.pop(n).taken for n, flight in own.items() if not flight.sending]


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
