"""Says which round runs when: events come in, actions come out; no I/O, no clock.

``Scheduler.actions`` is the life of a step, from top to bottom. The engine, the simulation, and
jobs that lose nodes carry its actions out, each in its own way.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import DELAYED, Round, damped, damping, plain_name, weighted

Event = Literal["reduced", "before_step", "after_step", "replaced"]
"""What may happen; ``Scheduler.actions`` explains each."""

Kind = Literal[
    "count", "begin", "before_step", "after_step", "end_step", "post", "skip", "level", "forget"
]
"""What may follow; ``Action`` explains each."""

ROUNDS = ("post", "skip", "level")
"""The actions by which a round is over for the scheduler; ranks may have to wait for each other."""


class Action(NamedTuple):
    """One thing to do for one round.

    Attributes:
        kind: ``"count"``: count a reduction, whose round is still to be posted; ``"begin"``,
            ``"before_step"``, ``"after_step"``, ``"end_step"``: call this function of the method;
            ``"post"``: merge the exchanges under way, except those that may stay late, and send the
            round; ``"level"``: give all nodes the mean of their weights in its place; ``"skip"``:
            only count it; ``"forget"``: merge nothing of the exchanges under way.
        number: of the round.
        patient: whether it waits for another step while an older exchange has not arrived.
    """

    kind: Kind
    number: int
    patient: bool = False


@dataclass(frozen=True, slots=True)
class Scheduler:
    """How far the rounds of one model are on one rank.

    Rounds count reductions, not steps, since peers also wait for a node that skips a step.

    Attributes:
        method: says before which rounds it begins, and which rounds the local step needs.
        delayed: whether a round travels during the next step; otherwise its step waits for it.
        beside: how many older exchanges may be under way when a round is posted.
        credit: how many rounds may be pending when a step is over.
        posted: rounds so far; the next one has this number.
        pending: reductions whose round has not been posted.
        begun: whether the method's own arrays have their first values.
        stepping: the round of the step that the optimizer takes now; None between steps.
        start: the first round of these nodes.
        level: whether these nodes have begun together; otherwise their first round is a mean.
    """

    method: Method
    delayed: bool = False
    beside: int = 0
    credit: int = 0
    posted: int = 0
    pending: int = 0
    begun: bool = False
    stepping: int | None = None
    start: int = 0
    level: bool = True

    @classmethod
    def of(cls, method: Method, timing: str, staleness: int) -> Scheduler:
        """Create the initial state. Linear methods may keep ``staleness`` rounds in flight."""
        beside = staleness if method.linear else 0
        return cls(method, beside=beside, credit=staleness - beside).timed(timing)

    @property
    def reductions(self) -> int:
        """Reductions so far; the next one belongs to the round of this number."""
        return self.posted + self.pending

    @property
    def overdue(self) -> bool:
        """Whether a round can wait no longer: between two steps, the last one was skipped."""
        return self.pending > self.credit

    def adjusted(self, plan: Round, shares: tuple[float, ...], node: int) -> Round:
        """A method's plan as it is run: weighted by the sites' shares, and damped for staleness."""
        if not self.method.needs.replicated:  # Otherwise the adapter has scaled the gradient.
            plan = weighted(plan, shares, node)
        return damped(plan, damping(self.beside))

    def flies_late(self, plan: Round) -> bool:
        """Whether a round travels during the next step; else it merges now, after older ones."""
        return self.delayed and self.method.overlaps(plan)

    def must_merge(self, number: int) -> bool:
        """Whether this round is too old to stay under way when the next one is posted."""
        return number < self.posted - self.beside

    def actions(self, event: Event) -> Iterator[Action]:
        """What follows from an event; a step has the first three, in this order.

        Gradients are averaged, and a round is pending. The optimizer steps. Then each round that is
        due is posted: what is under way is merged, and the new weights are sent. They are merged at
        once, or under delayed timing by the next post.
        """
        number = self.reductions
        match event:
            case "reduced":  # The node has averaged its gradients.
                if not self.begun or self.method.begins(number):
                    yield Action("begin", number)
                yield Action("count", number)
                if self.method.when(number) == "reduction":  # The local step needs its result.
                    yield from replace(self, pending=self.pending + 1).due()
            case "before_step":  # The optimizer is about to change the weights.
                yield Action("before_step", max(0, number - 1))
            case "after_step" if self.stepping is not None:  # It has changed them.
                rounds = tuple(self.due())
                yield Action("after_step", self.stepping)
                yield from rounds  # What is due is sent, and what has arrived is merged.
                if all(action.kind != "level" for action in rounds):
                    yield Action("end_step", self.stepping)
            case "after_step":  # The step was left out.
                yield from self.due()
            case "replaced":  # The program has set other weights.
                yield Action("forget", self.posted)
                if self.pending:  # This round comes before the next reduction.
                    yield Action("begin", self.posted)

    def due(self, *, awaited: bool = False) -> Iterator[Action]:
        """The rounds to run now, the oldest first: all, if others may wait for them."""
        numbers = range(self.posted, self.reductions)
        needed = max((n for n in numbers if self.method.when(n) == "reduction"), default=-1)
        level = self.level
        for number in numbers:
            patient = not awaited and number > needed and self.reductions - number <= self.credit
            if level:
                yield Action("post", number, patient)
            elif number < self.start:  # The others are further.
                yield Action("skip", number)
            elif patient:
                # The ranks of a node may learn of these nodes in different steps, but must take the
                # mean in the same one: later they vote on which rounds have arrived. None has begun
                # this round before, so none has taken the step in which it can wait no longer.
                return
            else:
                yield Action("level", number)
                level = True

    def done(self, action: Action) -> Scheduler:
        """The scheduler after an action."""
        match action.kind:
            case "count":
                return replace(self, pending=self.pending + 1)
            case "post" | "skip":
                return replace(self, pending=self.pending - 1, posted=self.posted + 1)
            case "begin" | "forget":
                return replace(self, begun=action.kind == "begin")
            case "before_step":
                return replace(self, stepping=action.number)
            case "end_step":
                return self.between_steps()
            case "level":
                return self.done(Action("skip", action.number)).levelled()
        return self

    def between_steps(self) -> Scheduler:
        """The scheduler after a step, also one that has failed."""
        return replace(self, stepping=None)

    def levelled(self) -> Scheduler:
        """The scheduler after all nodes have taken the mean of their weights."""
        return replace(self.between_steps(), level=True)

    def timed(self, timing: str) -> Scheduler:
        """The scheduler with another timing; nothing may be under way."""
        return replace(self, delayed=plain_name(timing) == DELAYED)

    def at(self, number: int, *, pending: int = 0, begun: bool = False) -> Scheduler:
        """The scheduler of a run that goes on with this round."""
        return replace(self, posted=number, pending=pending, begun=begun)

    def among(self, start: int, *, together: bool) -> Scheduler:
        """The scheduler among other nodes, whose first round is ``start``.

        Args:
            start: no rank has begun this round before.
            together: whether all ranks are at the same commit. Some have pending rounds, but new
                ranks have none, so all leave these rounds out.
        """
        now = self.at(self.reductions) if together else self
        level = self.method.needs.replicated  # Under all-reduce, nodes have never differed.
        return replace(now, begun=False, stepping=None, start=start, level=level)
