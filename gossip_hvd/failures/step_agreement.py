"""How all ranks agree on a point of the training at which they act together, without a barrier.

All ranks pass the same points, but some are ahead of others. A point is a reduction of gradients,
or a place at which a training loop decides. When one rank wants to act, for example to save or to
stop, every rank i names the first point pᵢ that it has not reached, and waits there until it knows

    T = maxᵢ pᵢ .

So no rank waits for one that has stopped. If all ranks want to act at the same point, T is not
after it. While no rank wants anything, no message is sent. The lowest rank coordinates:

    request   a rank wants to act, and tells the coordinator
    report    the coordinator asks every rank
    within    each names its pᵢ and its wishes
    until     the coordinator announces T, and what happens then

A rank that is computing answers from its watchdog's thread, and one that waits for T reads these
messages itself. If the coordinator is lost, a rank that still waits tells the next one, which asks
again. A rank that knows the old announcement reports it, and it stays valid. Agreements are
numbered, since a job may train on after one, and each counts its points from 1.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.waits import Facts, waiting

POLL = 0.002
"""Seconds between two looks at the messages, by a rank that waits for the outcome."""

REMEMBERED = 16
"""The number of finished agreements about which a slower rank may still ask."""

Nodes = Sequence[Sequence[int]]
"""Groups of ranks that can leave the job only together."""


@dataclass(frozen=True)
class Wish:
    """What one rank wants; by default nothing.

    Attributes:
        reason: for the log.
        save: whether all ranks are to save a checkpoint.
        stop: whether all ranks are to end their training loops.
        leave: whether this rank's node is to exit.
    """

    reason: str = ""
    save: bool = False
    stop: bool = False
    leave: bool = False


@dataclass(frozen=True)
class Outcome:
    """What the coordinator announces; equal on all ranks.

    Attributes:
        step: the point T, from which on it takes effect.
        reason: for the log.
        save: whether all ranks save a checkpoint.
        stop: whether all ranks end their training loops.
        exit: whether all ranks exit.
        leaving: the ranks that exit while the others train on.
    """

    step: int
    reason: str = ""
    save: bool = True
    stop: bool = True
    exit: bool = True
    leaving: tuple[int, ...] = ()

    @property
    def is_only_a_meeting(self) -> bool:
        """Whether no rank had a ``Wish``, so that only a training loop has asked."""
        return not (self.save or self.stop or self.leaving)

    @classmethod
    def read(cls, message: object) -> Outcome | None:
        """Return the outcome in a message; None if it has none."""
        if not isinstance(message, Mapping) or not isinstance(message.get("step"), int):
            return None
        flags = {name: bool(message.get(name, True)) for name in ("save", "stop", "exit")}
        leaving = message.get("leaving")
        ranks = tuple(leaving) if isinstance(leaving, list | tuple) else ()
        return cls(message["step"], str(message.get("reason", "")), leaving=ranks, **flags)


def outcome_of(reports: Mapping[int, Mapping[str, Any]], nodes: Nodes) -> Outcome:
    """Decide from the reports of all ranks of these nodes."""
    every = [reports[rank] for node in nodes for rank in node]
    if earlier := next(filter(None, (Outcome.read(one.get("outcome")) for one in every)), None):
        return earlier
    leaving = [node for node in nodes if any(reports[rank].get("leave") for rank in node)]
    stop = any(one.get("stop") for one in every) or len(leaving) == len(nodes)
    return Outcome(
        max((one["step"] for one in every if isinstance(one.get("step"), int)), default=0),
        next((str(one["reason"]) for one in every if one.get("reason")), ""),
        save=any(one.get("save") for one in every),
        stop=stop,
        exit=stop and bool(leaving),
        leaving=() if stop else tuple(rank for node in leaving for rank in node),
    )


@dataclass
class _Ballot:
    """What one rank knows of one agreement.

    Attributes:
        number: counts the agreements of the job.
        point: how many points this rank has reached in it.
        bound: the point beyond which this rank does not go until it knows the outcome.
        outcome: None until it is known.
        told: the coordinator to which this rank has sent ``request``; -1 for none.
        asked_by: the latest coordinator that has asked; announcements of earlier ones are void.
        coordinates: whether this rank has got a ``request``.
        reports: on the coordinator, by rank; None while a rank's answer is awaited.
        informed: on the coordinator, the ranks to which it has announced the outcome.
    """

    number: int
    point: int = 0
    bound: int | None = None
    outcome: Outcome | None = None
    told: int = -1
    asked_by: int = -1
    coordinates: bool = False
    reports: dict[int, Mapping[str, Any] | None] = field(default_factory=dict)
    informed: set[int] = field(default_factory=set)

    def bind(self) -> None:
        """Name this rank's next point, beyond which it does not go from now on."""
        if self.bound is None:
            self.bound = self.point + 1


class StepAgreement:
    """One rank's part in all agreements of a job.

    Args:
        rank: in the world.
        mailbox: sends messages; ``hear`` is given those of ``KINDS``.
        nodes: returns the groups of ranks that take part now.

    Attributes:
        wishes: this rank's. It asks for an agreement as long as it has any; a signal handler may
            append one.
        require_job: raises if this rank has lost the job, so that no outcome will come.
    """

    KINDS = ("request", "report", "within", "until")

    def __init__(self, rank: int, mailbox: Mailbox, nodes: Callable[[], Nodes]) -> None:
        self.wishes: list[Wish] = []
        self.require_job: Callable[[], object] = lambda: None
        self._rank = rank
        self._mailbox = mailbox
        self._nodes = nodes
        self._ballot = _Ballot(0)
        self._ballots = {0: self._ballot}
        self._meeting_is_due = False
        self._lock = threading.RLock()

    @property
    def ranks(self) -> list[int]:
        """All that take part now, in order; the first one coordinates."""
        return sorted(rank for node in self._nodes() for rank in node)

    @property
    def outcome(self) -> Outcome | None:
        """That of the present agreement; None until it is known."""
        return self._ballot.outcome

    @property
    def undecided(self) -> bool:
        """Whether this rank has named its point, and does not know the outcome yet."""
        ballot = self._ballot
        return ballot.bound is not None and ballot.outcome is None

    def due(self, since: int = 0) -> Outcome | None:
        """Return the outcome if this rank is at least so many points past T, until ``restart``."""
        ballot = self._ballot
        outcome = ballot.outcome
        return outcome if outcome and ballot.point >= outcome.step + since else None

    # The training's thread ---------------------------------------------------------------------

    def reach_point(self, *, wanted: bool = False) -> None:
        """Count a point, ask for an agreement if ``wanted``, and wait for one that is under way."""
        with self._lock:
            if wanted or self.wishes:
                self._ballot.bind()
            self._ballot.point += 1
        if self.undecided:
            self._wait_for_outcome()
        outcome = self.due()
        if outcome and outcome.is_only_a_meeting:
            self.restart()
            self._meeting_is_due = True

    def meet(self, *, wanted: bool) -> bool:
        """Count a place at which a training loop decides, and return whether all ranks meet here.

        Args:
            wanted: whether this rank wants to meet. It must say so again until the result is True.
        """
        self.reach_point(wanted=wanted and not self._meeting_is_due)
        meets = self._meeting_is_due or self.due() is not None
        self._meeting_is_due = False
        return meets

    def restart(self, is_over: Callable[[Wish], bool] = lambda wish: False) -> None:
        """End the present agreement, decided or not; all ranks call this after the same point.

        Args:
            is_over: says which wishes are dropped. The others ask for the next agreement.
        """
        with self._lock:
            for wish in [*filter(is_over, self.wishes)]:  # A signal handler may append meanwhile.
                self.wishes.remove(wish)
            number = self._ballot.number + 1
            self._ballot = self._ballots.setdefault(number, _Ballot(number))
            self._ballots.pop(number - REMEMBERED - 1, None)
            self._meeting_is_due = False

    def _wait_for_outcome(self) -> None:
        text = f"rank {self._rank} waits for all ranks to say which step they are in"
        with waiting(Facts(text)) as wait:
            while True:
                self.look()
                for sender, message in self._mailbox.receive(self.KINDS):
                    self.hear(sender, message)
                if not self.undecided:
                    return
                self.require_job()
                wait.check()
                threading.Event().wait(POLL)

    @property
    def counters(self) -> dict[str, int]:
        """What a node that joins needs to take part in the present agreement."""
        ballot = self._ballot
        return {"agreement": ballot.number, "point": ballot.point, "bound": ballot.bound or 0}

    def take_over(self, counters: Mapping[str, int]) -> None:
        """On a node that joins: continue with the ``counters`` of the others."""
        ballot = _Ballot(counters["agreement"], counters["point"], counters["bound"] or None)
        with self._lock:
            self._ballot = ballot
            self._ballots = {ballot.number: ballot}

    # Messages ----------------------------------------------------------------------------------

    def look(self) -> None:
        """Tell the coordinator of a request, and on the coordinator continue the agreements."""
        with self._lock:
            ballot = self._ballot
            if self.wishes:
                ballot.bind()
            if self.undecided and (lowest := self.ranks[:1]) and ballot.told != lowest[0]:
                ballot.told = lowest[0]
                self._send(lowest, "request", {"number": ballot.number})
            for one in [*self._ballots.values()]:
                self._coordinate(one)

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Act on a message of one of the ``KINDS``."""
        with self._lock:
            number = message.get("number")
            if not isinstance(number, int):
                number = self._ballot.number
            if number < self._ballot.number - REMEMBERED:
                return
            ballot = self._ballots.setdefault(number, _Ballot(number))
            match message["kind"]:
                case "request":
                    ballot.coordinates = True
                    ballot.informed.discard(sender)
                    self._coordinate(ballot)
                case "report":
                    ballot.asked_by = max(ballot.asked_by, sender)
                    self._send([sender], "within", self._report(ballot))
                case "within":
                    ballot.reports[sender] = message
                    self._coordinate(ballot)
                case "until" if sender >= ballot.asked_by:
                    ballot.outcome = ballot.outcome or Outcome.read(message)

    def _coordinate(self, ballot: _Ballot) -> None:
        """On the coordinator: ask the ranks that it has not asked, and announce when all answer."""
        nodes = self._nodes() if ballot.coordinates else ()
        ranks = {rank for node in nodes for rank in node}
        if min(ranks, default=None) != self._rank:
            return
        if ballot.outcome is None and (new := sorted(ranks - ballot.reports.keys())):
            ballot.reports.update(dict.fromkeys(new))
            self._send(new, "report", {"number": ballot.number})
        answered = {rank: one for rank, one in ballot.reports.items() if one is not None}
        if ballot.outcome is None and ranks <= answered.keys():
            ballot.outcome = outcome_of(answered, nodes)
        if ballot.outcome is not None and (new := sorted(ranks - ballot.informed)):
            ballot.informed.update(new)
            self._send(new, "until", {"number": ballot.number, **vars(ballot.outcome)})

    def _report(self, ballot: _Ballot) -> dict[str, Any]:
        ballot.bind()
        wishes = [*self.wishes] if ballot is self._ballot else []
        return {
            "number": ballot.number,
            "step": ballot.bound,
            "outcome": ballot.outcome and vars(ballot.outcome),
            "reason": next((wish.reason for wish in wishes), ""),
            "save": any(wish.save for wish in wishes),
            "stop": any(wish.stop for wish in wishes),
            "leave": any(wish.leave for wish in wishes),
        }

    def _send(self, ranks: Iterable[int], kind: str, content: Mapping[str, Any]) -> None:
        ranks = list(ranks)
        self._mailbox.send([rank for rank in ranks if rank != self._rank], kind, **content)
        if self._rank in ranks:
            self.hear(self._rank, {"kind": kind, **content})
