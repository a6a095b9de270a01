"""Takes a node out of the job whose loop has run out of steps while the others train on.

Such a node waits in an operation of all ranks, such as the merge of the replicas or the end of the
program. The others wait for its next round, so neither wait can end. The watchdogs find that out:

    steps?   a rank that has waited for some seconds asks the ranks whose requests it lacks
    steps    such a rank answers with its count, if it is stuck too and has not made that request
    ran out  the first rank has fewer steps; it tells all ranks, and its node leaves the job

Unlike the sequence numbers of ``failures/deadlock.py``, step counts stay comparable when nodes are
lost or join.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, ClassVar

from gossip_hvd import messages
from gossip_hvd.anywhere.elastic.job import LastingJob
from gossip_hvd.collectives.named import Handle
from gossip_hvd.failures.waits import current_waits
from gossip_hvd.failures.watch import ASK, GONE, TICK, Watch
from gossip_hvd.transport.world import SHUTDOWN

STUCK = 1.0
"""Seconds without progress after which a rank answers."""

ADVICE = (
    "Give all machines equally many steps: look for another number of steps or epochs, less data, "
    "or a call that only some ranks make."
)


class OutOfSteps:
    """One rank's part; the watchdog's thread calls ``look`` and ``hear``.

    Args:
        job: this rank's connections and membership.
        watch: carries the messages.
        steps: returns the gradient reductions of each of this rank's models, by its number.
    """

    KINDS: ClassVar[tuple[str, ...]] = ("steps?", "steps", "ran out")

    def __init__(self, job: LastingJob, watch: Watch, steps: Callable[[], dict[int, int]]) -> None:
        self._job, self._watch, self._steps = job, watch, steps
        self._reported: set[tuple[int, ...]] = set()

    def look(self, now: float) -> None:
        """Ask the ranks for which an operation has waited for long."""
        for name, missing in self._blocked_operations(now).items():
            self._watch.mailbox.send(missing, "steps?", name=name)

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Handle a message of one of the ``KINDS``."""
        name, now = str(message.get("name")), time.monotonic()
        match message["kind"], message.get("steps"):
            case "steps?", _ if self._is_stuck(now) and not self._job.operations.has_pending(name):
                steps = [*self._steps().items()]
                self._watch.mailbox.send([sender], "steps", name=name, steps=steps)
            case "steps", list(theirs) if sender in self._blocked_operations(now).get(name, ()):
                mine = self._steps()
                ahead = [(mine[n], count) for n, count in theirs if count > mine.get(n, count)]
                if ahead:
                    self._leave(name, sender, *ahead[0])
            case "ran out", _:
                self._report(sender, str(message.get("text")))

    def _blocked_operations(self, now: float) -> dict[str, list[int]]:
        """By name, the missing ranks of the operations that only other ranks' steps hold up."""
        membership = self._job.membership
        # A program that has ended makes no further step. One that waits elsewhere might, if the
        # others are only held up by a rank that is busy or about to be lost.
        seconds = ASK if membership.leaving else GONE
        handles = [
            wait.subject
            for wait in current_waits()
            if isinstance(wait.subject, Handle) and now - wait.since > seconds
        ]
        if not handles or membership.agreeing or membership.failure:
            return {}
        if not (membership.leaving or self._watch.all_others_wait(now)):
            return {}
        missing_from = self._job.operations.missing_from
        return {handle.request.name: missing_from(handle.request) for handle in handles}

    def _is_stuck(self, now: float) -> bool:
        return any(now - wait.since > STUCK for wait in current_waits())

    def _leave(self, name: str, other: int, own_steps: int, their_step: int) -> None:
        membership, me = self._job.membership, self._job.links.rank
        call = name.removeprefix("world.").partition(".noname.")[0]
        place = "its program has ended" if call == SHUTDOWN else f"it waits in {call!r}"
        text = (
            f"rank {me} has run out of steps: {place} after {own_steps} "
            f"steps, while rank {other} is in step {their_step}. Its machine leaves the job. "
            f"{ADVICE}"
        )
        self._watch.mailbox.send(sorted(membership.view.ranks - {me}), "ran out", text=text)
        time.sleep(3 * TICK)  # The others may finish their program before their next check.
        membership.withdraw(text)

    def _report(self, sender: int, text: str) -> None:
        """Once on the first rank of every other node; the sender's siblings leave with it."""
        membership, me = self._job.membership, self._job.links.rank
        nodes = {rank: node for node in membership.view.nodes for rank in node}
        node = nodes.get(sender, (sender,))
        if me in node:
            membership.withdraw(text)
        elif nodes.get(me, ())[:1] == (me,) and node not in self._reported:
            self._reported.add(node)
            messages.warn("out of steps", text)
