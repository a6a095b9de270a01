"""How all ranks agree on the step after which they stop, or after which a node leaves.

The lowest rank coordinates. Messages travel with the watchdog's, twice a second:

    terminate   a rank wants to stop, and tells the coordinator
    report      the coordinator asks every rank
    within      each names its present step and what it wants; it does not go beyond that step
    until       the coordinator announces the largest of these steps, and what happens after it

So no rank waits for one that has stopped. If the coordinator is lost, a rank that still waits
tells the next one, which asks again. A rank that knows the old announcement reports it, and it
stays valid. Agreements are numbered, since a job may train on after one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

Nodes = Sequence[Sequence[int]]
"""Groups of ranks that can leave the job only together."""

Send = Callable[[Iterable[int], str, Mapping[str, Any]], None]
"""Sends a message of a kind to some ranks, which may include the sender."""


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
        step: the count of steps after which it takes effect.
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
class StopAgreement:
    """One rank's part in one agreement.

    Attributes:
        number: counts the agreements of the job.
        bound: the step beyond which this rank does not go until it knows the outcome.
        outcome: None until it is known.
        told: the coordinator to which this rank has sent ``terminate``; -1 for none.
        asked_by: the latest coordinator that has asked; announcements of earlier ones are void.
        coordinates: whether this rank has been told ``terminate``.
        reports: on the coordinator, by rank; None while a rank's answer is awaited.
        informed: on the coordinator, the ranks to which it has announced the outcome.
    """

    number: int
    bound: int | None = None
    outcome: Outcome | None = None
    told: int = -1
    asked_by: int = -1
    coordinates: bool = False
    reports: dict[int, Mapping[str, Any] | None] = field(default_factory=dict)
    informed: set[int] = field(default_factory=set)

    @property
    def undecided(self) -> bool:
        """Whether this rank has named its step, and does not know the outcome yet."""
        return self.bound is not None and self.outcome is None

    def coordinate(self, nodes: Nodes, send: Send) -> None:
        """On the coordinator: ask the ranks that it has not asked, and announce when all answer."""
        ranks = {rank for node in nodes for rank in node}
        if self.outcome is None and (new := sorted(ranks - self.reports.keys())):
            self.reports.update(dict.fromkeys(new))
            send(new, "report", {"number": self.number})
        answered = {rank: one for rank, one in self.reports.items() if one is not None}
        if self.outcome is None and ranks <= answered.keys():
            self.outcome = outcome_of(answered, nodes)
        if self.outcome is not None and (new := sorted(ranks - self.informed)):
            self.informed.update(new)
            send(new, "until", {"number": self.number, **vars(self.outcome)})
