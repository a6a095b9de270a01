"""Asks other ranks what they are doing, for a rank that waits for them, and keeps their answers.

A rank that waits for many asks a few of them at each look, in turn: so a rank that all others wait
for is not asked by all at once, and every answer still comes in time. A rank that a debugger holds,
or that has left, is asked at every look, since a clock, or the job's end, depends on its answer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Any

from gossip_hvd.failures.deadlock import Waiter, find_cycle
from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.waits import Facts

NOBODY = -1
"""Stands for "no rank" where a rank that a debugger holds is meant."""

AGAIN = 2.0
"""Seconds between two questions to one rank; an answer counts for twice as long."""

FORGOTTEN = 60 * AGAIN
"""Seconds after which an unanswered question of an earlier wait no longer counts."""

FEW = 8
"""Ranks that are asked at one look, at most."""


@dataclass
class _Peer:
    """A rank that has been asked.

    Attributes:
        asked: time of the last question.
        silent: time of the first unanswered question; None where the last one was answered.
        heard: time of the last answer.
        said: the last answer.
    """

    asked: float = float("-inf")
    silent: float | None = None
    heard: float = float("-inf")
    said: dict[str, Any] = field(default_factory=dict)


class Inquiry:
    """Asks ranks what they are doing, and keeps their answers while they are fresh.

    Args:
        mailbox: sends questions.
        rank: in the world; ranks that wait for the same many ask different ones first.
        size: of the world.
    """

    def __init__(self, mailbox: Mailbox, rank: int, size: int) -> None:
        self._mailbox, self._rank, self._size = mailbox, rank, size
        self._turn = rank
        self._looked = float("-inf")
        self._peers: dict[int, _Peer] = {}

    def ask(self, ranks: Sequence[int], now: float) -> None:
        """Ask these ranks, of many only those whose turn it is, unless they have just been asked.

        Args:
            ranks: that are waited for.
            now: time of this look; with each new time it is the next ranks' turn.
        """
        if not self._mailbox.connected:
            return
        if now != self._looked:
            self._looked, self._turn = now, self._turn + FEW
        chosen = list(ranks)
        if len(chosen) > FEW:
            start = self._turn % len(chosen)
            telling = [rank for rank in ranks if self._is_telling(rank, now)]
            chosen = [*chosen, *chosen][start : start + FEW] + telling[:FEW]
        for rank in chosen:
            peer = self._peers.setdefault(rank, _Peer())
            if now - peer.asked < AGAIN:
                continue
            if peer.silent is None or now - peer.asked > FORGOTTEN:
                peer.silent = now
            peer.asked = now
            self._mailbox.send([rank], "ask")

    def hear(self, rank: int, said: dict[str, Any], now: float) -> None:
        """Store an answer."""
        peer = self._peers.setdefault(rank, _Peer())
        peer.heard, peer.said, peer.silent = now, said, None

    def held_among(self, ranks: Iterable[int], now: float) -> int:
        """A rank that a debugger holds: one of these, or one that they wait for, and so on.

        A rank that others say is held must confirm it: two ranks that wait for each other would
        repeat for ever what each has heard from the other.

        Returns:
            The rank; ``NOBODY`` where there is none.
        """
        others = [rank for rank in ranks if rank != self._rank]
        if not others:
            return NOBODY
        self.ask(others, now)
        said = {self.holder(peer, now) for peer in others} - {self._rank}
        holders = [rank for rank in said if 0 <= rank < self._size]
        self.ask(holders, now)
        return next((rank for rank in holders if self.paused(rank, now)), NOBODY)

    def busy_among(self, ranks: Sequence[int], now: float) -> int:
        """One of these ranks that says it is busy with work of its own, or ``NOBODY``."""
        self.ask(ranks, now)
        return next((rank for rank in ranks if self._said(rank, now).get("busy") is True), NOBODY)

    def all_blocked(self, ranks: Sequence[int], now: float) -> bool:
        """Whether all these ranks answer, and each waits for others, in whichever library."""
        if self.busy_among(ranks, now) != NOBODY:
            return False
        return all(self._said(rank, now).get("state") not in (None, "paused") for rank in ranks)

    def holder(self, rank: int, now: float) -> int:
        """The rank, perhaps itself, that this rank says a debugger holds, or ``NOBODY``."""
        found = self._said(rank, now).get("holder")
        return found if isinstance(found, int) else NOBODY

    def paused(self, rank: int, now: float) -> bool:
        """Whether this rank says that a debugger holds itself."""
        return bool(self._said(rank, now).get("state") == "paused")

    def all_wait(self, ranks: Iterable[int], now: float) -> bool:
        """Whether each of these ranks says that it waits too."""
        states = [self._said(rank, now).get("state") for rank in ranks]
        return bool(states) and all(state == "waiting" for state in states)

    def deadlock(self, mine: Waiter, now: float) -> dict[int, Waiter]:
        """The ranks, from this one on, that wait for each other in different calls; or none.

        Args:
            mine: what this rank waits in.
            now: time of this look.
        """
        waiters, new = {self._rank: mine}, [self._rank]
        while new:
            asked = {peer for rank in new for peer in waiters[rank].peers} - waiters.keys()
            asked = {peer for peer in asked if 0 <= peer < self._size}
            self.ask(sorted(asked), now)
            found = {peer: Waiter.read(self._said(peer, now)) for peer in asked}
            new = [peer for peer, waiter in found.items() if waiter is not None]
            waiters |= {peer: waiter for peer, waiter in found.items() if waiter is not None}
        return {rank: waiters[rank] for rank in find_cycle(self._rank, waiters)}

    def has_left(self, rank: int, facts: Facts, now: float) -> bool:
        """Whether this rank has left for good without sending what is waited for."""
        said = self._said(rank, now)
        if said.get("state") != "left":
            return False
        flown = said.get("sequences")
        last = flown.get(facts.key, 0) if facts.key and isinstance(flown, dict) else 0
        # Messages that it sent before it left may still be under way.
        return not facts.key or not isinstance(last, int) or facts.sequence > last

    def has_left_before(self, rank: int, facts: Facts, now: float) -> bool:
        """Whether this rank has left, and counts fewer named operations than the awaited one."""
        counts = self._said(rank, now).get("sequences")
        return isinstance(counts, dict) and facts.key in counts and self.has_left(rank, facts, now)

    def phrases(self, ranks: Iterable[int], now: float) -> list[str]:
        """A sentence on each of these ranks of which something is known; those that wait come last.

        Nothing of a rank that had no time to answer, or that was asked too long ago.
        """
        known = [
            (self._said(rank, now).get("state") == "waiting", phrase)
            for rank in ranks
            if (phrase := self._phrase(rank, now))
        ]
        return [phrase for _, phrase in sorted(known, key=itemgetter(0))]

    def _phrase(self, rank: int, now: float) -> str:
        said = self._said(rank, now)
        name = f"Rank {rank} on host {said.get('host')}"
        match said.get("state"):
            case "left":
                return f"{name} has left: its program ended, or called sys.exit or shutdown."
            case "paused":
                return f"{name} is held by a debugger."
            case "waiting":
                return f"{name} waits too: {said.get('text')}."
            case "computing" if said.get("busy") is False:
                return f"{name} waits in a collective of another library, at {said.get('where')}."
            case "computing":
                return f"{name} waits for nobody: it is at {said.get('where')}."
        if not self.is_silent(rank, now):
            return ""
        return f"Rank {rank} does not answer: it is stopped, or its host or link is gone."

    def is_silent(self, rank: int, now: float) -> bool:
        """Whether this rank has had the time to answer a question, and has not."""
        silent = self._peers.get(rank, _Peer()).silent
        return silent is not None and now - silent >= AGAIN

    def _is_telling(self, rank: int, now: float) -> bool:
        """Whether a clock, or the job's end, depends on this rank's next answer."""
        said = self._said(rank, now)
        return self.holder(rank, now) >= 0 or said.get("state") == "left" or bool(said.get("busy"))

    def _said(self, rank: int, now: float) -> dict[str, Any]:
        peer = self._peers.get(rank)
        return peer.said if peer is not None and now - peer.heard < 2 * AGAIN else {}
