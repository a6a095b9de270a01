"""The watch: a thread that warns of long waits, and ends the job where a wait is too long.

The thread checks all waits twice a second. A rank that has waited for two seconds asks its peers
what they are doing; their watches answer, so a warning says not only who waits for whom but why.
``decide`` says what becomes of a wait. Where a peer has left, or the limit is past, it fails
with ``StallError``; where ranks wait for each other in different models, with ``OrderError``. The
process ends soon after, also where the program catches that error. All other ranks are told, and
write their records.

A wait's clock stops while a debugger holds the rank, or a rank that it waits for directly or
through others, and while the whole process is stopped. A longer limit, or none, holds while any
rank is busy, for example with an evaluation or an upload: the ranks are in a deadlock only once all
of them wait.

In a fault-tolerant job a failure ends only this rank's node, and the membership decides what
becomes of a rank that has left.
"""

from __future__ import annotations

import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, ClassVar, Protocol

from gossip_hvd import messages
from gossip_hvd.errors import OrderError, StallError
from gossip_hvd.failures import deadlock
from gossip_hvd.failures.activity import Activity, in_debugger
from gossip_hvd.failures.deadlock import Waiter
from gossip_hvd.failures.exits import RAISED, STALLED, leave_out_of_tracebacks
from gossip_hvd.failures.graph_waits import GraphWaits
from gossip_hvd.failures.inquiry import NOBODY, Inquiry
from gossip_hvd.failures.messages import Mailbox, Transport
from gossip_hvd.failures.record import Recording
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import Facts, Wait, current_waits, facts_of

TICK = 0.5
"""Seconds between two checks of all waits."""

LEAST = 1e-3
"""The same where limits are very short."""

ASK = 2.0
"""Seconds after which a rank asks the ranks that it waits for."""

GRACE = 5.0
"""Seconds that a rank may take to end once its wait has failed, or another rank ends the job."""

PHRASES = 4
"""Answers of peers in one sentence, at most."""

GONE = 5.0
"""Seconds without progress after which a wait for a rank that has left fails."""

TRAVELS = 60.0
"""The same, at most, where what is waited for may still be on its way."""

POLITE = 1.0
"""Seconds more for a rank whose peers wait too, since their errors say more."""

WAITS_FOR_BUSY = (
    " Rank {} is alive and busy, so this one keeps waiting; GOSSIP_HVD_SHUTDOWN_TIMEOUT sets a "
    "limit for that."
)


class Listener(Protocol):
    """Takes part in the watchdog's checks, and exchanges messages of its own kinds."""

    KINDS: ClassVar[tuple[str, ...]]

    def look(self, now: float) -> None:
        """Called at every check, with the time of the monotonic clock."""

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Called with every message of its ``KINDS``."""


class Watch:
    """The watch of one rank.

    Args:
        rank: in the world.
        size: of the world.
        host: name of this machine.
        patience: limits of waits; may be changed later.
        end: ends the whole job at once, with an exit code.
        folder: where the record is written; None to write none.

    Attributes:
        activity: what this rank is doing, which other ranks may ask.
        recording: this rank's record.
        graph_waits: the operations that graphs of TensorFlow wait for.
        mailbox: for messages to other ranks.
        clock: seconds that count: without those in which this process was stopped, or a debugger
            held it or an awaited rank, also through others.
        awaited: ranks for whom others wait through this one, which coordinates operations.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        host: str,
        patience: Patience,
        end: Callable[[int], None],
        folder: Path | None = None,
    ) -> None:
        self.rank, self.size, self.patience, self._end = rank, size, patience, end
        self.activity = Activity(rank, size, host)
        self.recording = Recording(self.activity, folder)
        self.mailbox = Mailbox()
        self._inquiry = Inquiry(self.mailbox, rank, size)
        self._members: Callable[[], Sequence[int]] | None = None
        self._listeners: list[weakref.ref[Listener]] = []
        self.graph_waits = GraphWaits()
        self._holder = NOBODY
        self._over_at: float | None = None
        self._code = STALLED
        self._closed = threading.Event()
        self._tick = max(LEAST, min(TICK, patience.warn_after / 4, patience.stop_after / 4))
        self.clock = 0.0
        self.awaited: tuple[int, ...] = ()
        self._thread = start_thread("watch", self._run)

    @property
    def ask_after(self) -> float:
        """Seconds after which a rank that is waited for is asked."""
        return min(ASK, self.patience.warn_after, self.patience.stop_after / 2)

    def connect(self, transport: Transport) -> None:
        """From now on other ranks can be asked, over this transport."""
        self.mailbox.connect(transport)

    def outlive_others(self, rank: int, members: Callable[[], Sequence[int]]) -> None:
        """Watch a rank of a fault-tolerant job; call it before ``connect``.

        Args:
            rank: the number with which this rank sends messages.
            members: returns those of all ranks that take part now.
        """
        self.rank, self._members = rank, members
        self._inquiry = Inquiry(self.mailbox, rank, sys.maxsize)

    @property
    def _others(self) -> list[int]:
        ranks = self._members() if self._members else range(self.size)
        return [rank for rank in ranks if rank != self.rank]

    def all_others_wait(self, now: float) -> bool:
        """Whether all other ranks say that they wait; for listeners."""
        return self._inquiry.all_blocked(self._others, now)

    @property
    def listeners(self) -> list[Listener]:
        """The listeners that still exist."""
        return [one for found in self._listeners if (one := found()) is not None]

    def add_listener(self, listener: Listener) -> None:
        """Call a listener from the watchdog's thread, for as long as the listener exists."""
        self._listeners = [weakref.ref(one) for one in (*self.listeners, listener)]

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._thread.join(timeout=10.0)

    def ending(self, why: str, cause: str) -> None:
        """Write this rank's record and let all others write theirs; the job is about to end."""
        self.recording.write(why, cause)
        if self.mailbox.connected and self.recording.wanted and not self._members:
            self._tell_all(why)
            time.sleep(2 * TICK)

    def known(self, ranks: Sequence[int]) -> str:
        """What these ranks have answered, for a sentence; empty where nothing is known."""
        return " ".join(self._inquiry.phrases(ranks, time.monotonic())[:PHRASES])

    # The clock -------------------------------------------------------------------------------

    def _run(self) -> None:
        before = time.monotonic()
        while not self._closed.wait(self._tick):
            now = time.monotonic()
            # A process that was stopped must not count the time in which it was.
            passed, before = now - before, now
            try:
                self._look(now, max(0.0, passed - self._tick))
                held = self._holder == self.rank or self._is_held(self.awaited, now)
                if self.awaited and self.patience.busy_for and not held:
                    held = self.activity.is_busy() or self._busy_rank(now) != NOBODY
                self.clock += 0.0 if held else min(passed, self._tick)
            except Exception:
                trace = traceback.format_exc()
                messages.warn(
                    "watchdog failed", f"rank {self.rank}: its watch failed once\n{trace}"
                )
        self.graph_waits.withdraw_all()

    def _look(self, now: float, stopped: float) -> None:
        self.graph_waits.look(now)
        self._read(now)
        # Ranks that were told of the last holder ask it themselves.
        self._holder = self.rank if in_debugger() else NOBODY
        for listener in self.listeners if self._holder == NOBODY else ():
            listener.look(now)
        for wait in current_waits() if self._over_at is None else ():
            moved = wait.subject.moved()
            if wait.progress is not None and moved != wait.progress:
                wait.since, wait.excused, wait.warned = now, 0.0, False
            wait.progress = moved
            own = self._tick if self._holder == self.rank else 0.0
            wait.since = min(now, wait.since + stopped + own)
            if now - wait.since > self.ask_after:
                self._judge(wait, now)
        if self._over_at is not None and now - self._over_at > GRACE:
            self._end(self._code)

    def _is_held(self, ranks: Sequence[int], now: float) -> bool:
        """Whether a debugger holds one of these ranks, or one that they wait for, and so on."""
        holder = self._inquiry.held_among(ranks, now)
        if holder != NOBODY:
            self._holder = holder
        return holder != NOBODY

    def _busy_rank(self, now: float) -> int:
        """Another rank that is busy, if this job waits for such ranks; otherwise ``NOBODY``."""
        return self._inquiry.busy_among(self._others, now) if self.patience.busy_for else NOBODY

    # Long waits ------------------------------------------------------------------------------

    def _judge(self, wait: Wait, now: float) -> None:
        """Ask the ranks that are waited for, and do what is decided."""
        facts = facts_of(wait)
        if facts is None:
            return
        seconds = now - wait.since
        if self._is_held((*facts.peers, *facts.known_by), now):
            wait.since += self._tick
        if (busy := self._busy_rank(now)) != NOBODY:
            wait.warned &= bool(wait.excused)  # An earlier warning has not named that rank.
            wait.excused = seconds
        # In a fault-tolerant job, ranks count their exchanges differently after a loss.
        waiters = {} if self._members else self._deadlock(wait, facts, now)
        left = [self._inquiry.has_left(peer, facts, now) for peer in facts.peers]
        left += [self._inquiry.has_left_before(peer, facts, now) for peer in facts.partners]
        known = LongWait(
            seconds,
            wait.margin,
            facts.travels,
            wait.warned,
            peer_left=not self._members and any(left),
            peers_wait=self._inquiry.all_wait(facts.peers, now),
            deadlock=bool(waiters),
            excused=wait.excused,
        )
        match decide(known, self.patience):
            case Decision.FAIL_DEADLOCK:
                self._fail_together(waiters, now)
            case Decision.FAIL_TOO_LONG | Decision.FAIL_PEER_LEFT:
                cause = f" {deadlock.OWN_DECISION}" if known.peer_left and facts.key else ""
                limit = "STALL_TIMEOUT" if busy == NOBODY else "SHUTDOWN_TIMEOUT"
                self._fail(wait, self._sentence(facts, now, seconds) + cause, now, limit)
            case Decision.WARN:
                wait.warned = True
                about_busy = "" if busy == NOBODY else WAITS_FOR_BUSY.format(busy)
                messages.warn("long wait", self._sentence(facts, now, seconds) + about_busy)

    def _deadlock(self, wait: Wait, facts: Facts, now: float) -> dict[int, Waiter]:
        """The ranks that wait for each other in different calls, this one among them; or none."""
        if not facts.key:
            return {}
        begun = self.activity.begun(wait, facts)
        mine = Waiter(facts.key, facts.sequence, facts.peers or facts.partners, begun, facts.text)
        return self._inquiry.deadlock(mine, now)

    def _sentence(self, facts: Facts, now: float, seconds: float) -> str:
        busy = [rank for rank in [self._busy_rank(now)] if rank != NOBODY]
        # A fault-tolerant job has no coordinator that would know who is waited for.
        peers = facts.peers or (self._others if self._members else ())
        gone = [rank for rank in facts.partners if self._inquiry.has_left_before(rank, facts, now)]
        # One stopped rank halts Horovod's cycles, and so also the operations of other nodes.
        silent = [rank for rank in self._others if self._inquiry.is_silent(rank, now)]
        host = self.activity.host
        phrases = self._inquiry.phrases(dict.fromkeys((*gone, *busy, *peers, *silent)), now)
        start = f"no progress for {seconds:.0f} s on host {host}: {facts.text}."
        return " ".join([start, *phrases[:PHRASES]])

    # The end of the job ----------------------------------------------------------------------

    def _fail(self, wait: Wait, sentence: str, now: float, limit: str) -> None:
        if self._over_at is None:
            self._over_at = now
            self._tell_all(sentence)
            self.recording.write(sentence, "stalled")
            # The thread may be inside MPI or Horovod, where it cannot raise.
            messages.fail(f"{sentence} The job ends.")
        wait.over = StallError(f"{sentence} The limit is GOSSIP_HVD_{limit} seconds.")

    def _fail_together(self, waiters: dict[int, Waiter], now: float) -> None:
        """Fail the waits of all ranks of a deadlock."""
        if self._over_at is not None:
            return
        sentence = deadlock.sentence(list(waiters), waiters)
        self._tell_all(sentence, cycle=list(waiters))
        _explain_deadlock(sentence)
        self._stop_waiting(sentence, [*waiters], now)

    def _stop_waiting(self, sentence: str, cycle: list[int], now: float) -> None:
        """Fail all waits of a known order; other ranks have time to do so too."""
        self._over_at, self._code = now, RAISED
        self.recording.write(f"{OrderError.__name__}: {sentence}", "raised")
        self._closed.wait(2 * TICK)
        others = [rank for rank in cycle if rank != self.rank]
        for wait in current_waits():
            facts = facts_of(wait)
            if facts is not None and facts.key:
                wait.over = OrderError(
                    f"{sentence} Rank {self.rank} has waited for ranks {others}."
                )

    # Other ranks -----------------------------------------------------------------------------

    def _tell_all(self, why: str, **more: Any) -> None:
        if not self._members:
            self.mailbox.send(self._others, "ending", why=why, **more)

    def _read(self, now: float) -> None:
        askers = []
        for sender, message in self.mailbox.receive():
            if message["kind"] == "ask":
                askers.append(sender)
            elif message["kind"] == "answer":
                self._inquiry.hear(sender, message, now)
            elif message["kind"] == "ending":
                self._hear_of_the_end(sender, message, now)
            for listener in self.listeners:
                if message["kind"] in listener.KINDS:
                    listener.hear(sender, message)
        if askers:
            self.mailbox.send(askers, "answer", **self.activity.answer(self._holder))

    def _hear_of_the_end(self, sender: int, message: dict[str, Any], now: float) -> None:
        why, cycle = message.get("why", ""), message.get("cycle")
        if self._over_at is None and isinstance(cycle, list):
            _explain_deadlock(str(why))
            if self.rank in cycle:
                self._stop_waiting(str(why), cycle, now)
        self._over_at = self._over_at or now
        self.recording.write(f"rank {sender} ended the job: {why}", "told")


def _explain_deadlock(sentence: str) -> None:
    """Say once on each terminal why the job ends; every rank calls this when it learns of it."""
    leave_out_of_tracebacks(sentence)
    if messages.speaks("machine"):
        messages.fail(f"{OrderError.__name__}: {sentence} The job ends.")


@dataclass(frozen=True)
class Patience:
    """How long a wait may be.

    Attributes:
        warn_after: seconds without progress after which a warning names a wait; may be infinite.
        stop_after: seconds after which the job ends; may be infinite.
        busy_for: the same while another rank is alive and busy; 0 if that is no excuse.
    """

    warn_after: float
    stop_after: float
    busy_for: float = 0.0


@dataclass(frozen=True)
class LongWait:
    """What is known of one long wait.

    Attributes:
        seconds: without progress.
        margin: seconds that it may last longer than other waits.
        travels: whether what is waited for may still be on its way from a rank that has left.
        warned: whether a warning has named it.
        peer_left: whether a rank has left for good without sending what is waited for.
        peers_wait: whether all ranks that are waited for wait too.
        deadlock: whether ranks wait for each other in different calls.
        excused: the seconds after which another rank was last seen to be alive and busy.
    """

    seconds: float
    margin: float = 0.0
    travels: bool = False
    warned: bool = False
    peer_left: bool = False
    peers_wait: bool = False
    deadlock: bool = False
    excused: float = 0.0


class Decision(Enum):
    """What becomes of a wait, and why."""

    GO_ON = "it is within all limits, or a warning has named it"
    WARN = "it is past the limit of a warning"
    FAIL_TOO_LONG = "it is past the limit of the job"
    FAIL_PEER_LEFT = "a rank has left without sending what is waited for"
    FAIL_DEADLOCK = "ranks wait for each other in different calls"


def decide(wait: LongWait, patience: Patience) -> Decision:
    """What becomes of a wait."""
    given_up = GONE
    if wait.travels:
        given_up = max(GONE, min(TRAVELS, patience.warn_after))
    if wait.deadlock:
        return Decision.FAIL_DEADLOCK
    limit = max(patience.stop_after, min(wait.excused + patience.stop_after, patience.busy_for))
    if wait.seconds > limit + wait.margin + POLITE * wait.peers_wait:
        return Decision.FAIL_TOO_LONG
    if wait.peer_left and wait.seconds > given_up:
        return Decision.FAIL_PEER_LEFT
    if wait.seconds > patience.warn_after and not wait.warned:
        return Decision.WARN
    return Decision.GO_ON
