"""One rank's part in the agreement: sends heartbeats, notices lost ranks, and votes; never blocks.

``poll`` must be called often, also while the rank computes; in a real job a thread does it. How
nodes join is in ``joining``.

A rank sends heartbeats as long as it lives, also while it computes. The gaps between them depend on
the machine: if it is busy, they are long and vary. So a rank counts as lost when it has been silent
for longer than

    max(minimum, median + 10 · standard deviation)

of the latest gaps of all ranks. A slow rank still sends heartbeats, so it does not count as lost.
Nor does a *busy* one, whose program holds Python's global interpreter lock: it sends none, but its
exit notifier says that it is running (see ``anywhere/sockets/liveness.py``).
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np

from gossip_hvd import messages
from gossip_hvd.anywhere.elastic.ballot import (
    MAX_RANKS,
    BallotKind,
    BallotMessage,
    Known,
    Outgoing,
    Voter,
    advance,
    decode,
    encode,
    receive,
    room_for,
    size_of,
    start,
)
from gossip_hvd.anywhere.elastic.joining import Halt
from gossip_hvd.anywhere.elastic.view import Position, View
from gossip_hvd.anywhere.rendezvous.run_folder import CUT_OFF, LEFT, mark_run
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import NodeLostError
from gossip_hvd.settings import setting
from gossip_hvd.transport import Wire

TAG = 0

MAX_BACKOFF = 8
"""Turns by which the time for a ballot grows at most, while one ballot after the other fails."""

KEPT_GAPS = 256
"""The newest gaps, from which the patience is computed."""

UPDATE_AFTER = 16
"""The patience is computed again after this number of new gaps."""

DEVIATIONS = 10.0
"""A gap may exceed the median by this number of standard deviations."""


class WatchfulWire(Wire, Protocol):
    """A wire that learns when the process at its other end has ended."""

    def ended(self) -> Collection[int]:
        """The ranks that have certainly ended, and whose messages have all been received."""

    def take_running(self) -> Collection[int]:
        """The ranks of which it has learned since the last call that their processes run."""

    def exclude(self, peer: int) -> None:
        """Note that this rank continues without another, which must never learn of its end.

        Otherwise the other one could take over later, and the job would have two results.
        """


@dataclass(frozen=True)
class Pace:
    """The times of the agreement, in the unit of the clock.

    Attributes:
        heartbeat: between two messages to every other rank.
        patience: a rank may always be silent for this time; see ``Silence``.
        turn: how long a rank lets each lower rank start a ballot first. Each ballot has one
            turn more than the one before, so that ballots also succeed over slow links.
        isolation: a rank gives up after this time without a decision.
    """

    heartbeat: float = 0.25
    patience: float = 5.0
    turn: float = 0.5
    isolation: float = 30.0


DEFAULT = Pace()


class Membership:
    """Keeps the view of one rank up to date when ranks are lost or nodes join.

    Args:
        link: to the other ranks; used for nothing else.
        view: the first one; for a node that joins, the newest one of the others.
        clock: tells the time.
        pace: see ``Pace``.
        room: the largest number of nodes in the job; by default ``room_for`` the first view.
        own: on a node that joins, the ranks of this node; ``add_rank`` adds all others.

    Attributes:
        clock: as given.
        position: a function that returns how far this rank is.
        after_poll: functions that every ``poll`` calls at its end, with the lock.
        leaving: whether this rank's program has reached its end.
        lock: held while this rank votes. Hold it to change what ``position`` returns.
        room: as given.
        halt: the commit at which this rank waits for new nodes.
        failure: why this rank cannot continue; empty if it can.
        closed_by: the feature because of which no node can join; empty if nodes can.
    """

    def __init__(
        self,
        link: WatchfulWire,
        view: View,
        clock: Callable[[], float] = time.monotonic,
        pace: Pace = DEFAULT,
        room: int = 0,
        own: tuple[int, ...] = (),
    ) -> None:
        self.lock = threading.RLock()
        self.position: Callable[[], Position] = Position
        self.after_poll: list[Callable[[], None]] = []
        self._link, self.room = link, room or room_for(len(view.nodes))
        # Until this node has joined, its view contains only itself.
        self._before_joining = View(-1, (own,)) if own else None
        self._own_node = own or next((node for node in view.nodes if link.rank in node), ())
        self.halt = Halt()
        self.clock, self._pace = clock, pace
        self.leaving, self.failure = False, ""
        self.closed_by = self._withdrawn = self._fixed_by = ""
        self._needed: frozenset[int] = frozenset()
        self._left: set[int] = set()  # ranks whose programs have reached their end
        self._not_awaited: frozenset[int] = frozenset()
        self._voter = Voter(link.rank, view)
        now = clock()
        self._silence = Silence(pace.patience)
        self._handles: list[Any] = []
        # For each handle the other rank, and the buffer if it is a receive.
        self._transfers: list[tuple[int, Bytes | None]] = []
        for rank in sorted({*(own or view.ranks)} - {link.rank}):
            self.add_rank(rank)
        self._to_itself: deque[BallotMessage] = deque()
        self._completed_by: dict[int, int] = {}  # see ``report_complete``
        self._next_heartbeat = self._last_poll = now
        self._resumed = float("-inf")
        self._pauses = Pauses(pace.patience, now)
        self._next_ballot: float | None = None
        self._undecided_since: float | None = None
        self._completed = 0
        self._moved: dict[int, int] = {}  # by rank; see ``report_moved``
        self._moved_at = float("-inf")

    @property
    def view(self) -> View:
        """The newest view of this rank; before its node has joined, only this node."""
        return self._before_joining or self._voter.view

    def require_view(self) -> View:
        """Return ``view`` to a caller that goes on in it, and so needs this rank to be in it.

        Raises:
            NodeLostError: if this rank cannot continue.
        """
        with self.lock:
            if self.failure:
                raise NodeLostError(self.failure)
            return self.view

    @property
    def others(self) -> View:
        """The newest view of the job, also before this rank's node has joined."""
        return self._voter.view

    @property
    def joining(self) -> bool:
        """Whether this rank's node has not joined yet."""
        return self._before_joining is not None

    @property
    def connected(self) -> Set[int]:
        """The ranks to which this one is, or was, connected."""
        return self._silence.ranks

    @property
    def new_ranks(self) -> frozenset[int]:
        """The ranks of nodes that want to join, and are connected to this rank."""
        with self.lock:
            return frozenset().union(*self.halt.new_nodes)

    @property
    def busy(self) -> bool:
        """Whether other ranks wait for answers of this one now."""
        return self.agreeing or self.halt.waits_at > 0

    @property
    def agreeing(self) -> bool:
        """Whether a ballot is under way; until its decision this rank begins no round."""
        return self._voter.promised > 0

    def not_complete(self, transaction: int) -> tuple[int, ...]:
        """The other ranks of the view that have not said that this transaction is complete."""
        others = sorted(self.view.ranks - {self._link.rank})
        return tuple(rank for rank in others if self._completed_by.get(rank, 0) < transaction)

    def report_complete(self, transaction: int) -> None:
        """Tell all ranks, with the next poll, that this transaction is complete on this one."""
        if transaction != self._completed:
            self._completed, self._next_heartbeat = transaction, self.clock()

    def awaited_in_ballot(self) -> tuple[int, ...]:
        """The ranks because of which this one waits for a view: the lost ones, or else all."""
        others = self.view.ranks - {self._link.rank}
        return tuple(sorted(others & self._lost(self.clock()) or others))

    def report_moved(self, count: int) -> None:
        """Report a number that grows while this rank receives a long message that others await."""
        with self.lock:
            self._note_moved(self._link.rank, count)

    def moved(self) -> int:
        """A number that grows while any rank receives such a message; it holds off timeouts."""
        return sum(self._moved.copy().values())

    def _note_moved(self, rank: int, count: int) -> None:
        if count != self._moved.get(rank, 0):
            self._moved[rank], self._moved_at = count, self.clock()

    def waited(self, since: float) -> None:
        """Report that this rank has waited for others since this time.

        After a long wait without progress, ranks whose programs have reached their end count as
        lost: they will never do what this rank waits for.
        """
        since = max(since, self._moved_at)
        if self.clock() - since > self._pace.patience and not self.leaving:
            self._not_awaited = frozenset(self._left)

    def withdraw(self, reason: str) -> None:
        """Let the others continue without this rank's node; ``failure`` becomes the reason.

        This rank votes until they have decided, so they need no confirmation of its end.
        """
        mark_run(LEFT)
        with self.lock:
            self.leaving, self._withdrawn = True, self._withdrawn or reason
            self._not_awaited = self._not_awaited.union(self._own_node)

    def close(self, what: str) -> None:
        """Let no node join from now on, because of this feature of the program."""
        self.closed_by, self.halt.paused = self.closed_by or what, True

    def fix(self, ranks: frozenset[int], what: str) -> None:
        """Fail as soon as one of these ranks is lost, since this feature needs them all."""
        self.close(what)
        self._fixed_by, self._needed = what, ranks
        if failure := self._lacks_needed_ranks():
            self.failure = self.failure or failure

    @property
    def fixed(self) -> bool:
        """Whether the loss of any rank ends the job."""
        return bool(self._needed)

    def _lacks_needed_ranks(self) -> str:
        lost = sorted(self._needed - self.view.ranks)
        if not lost:
            return ""
        return (
            f"rank {self._link.rank}: ranks {lost} are lost or have left, and with "
            f"{self._fixed_by} the job cannot continue without them. Start all machines again, "
            "from the last checkpoint."
        )

    def add_rank(self, rank: int, node: tuple[int, ...] = ()) -> None:
        """Exchange messages with one more rank.

        Args:
            rank: connected to this one.
            node: the ranks of its node, if this node wants to join.
        """
        with self.lock:
            if rank not in self._silence.ranks:
                self._silence.observe(rank, self.clock())
                self._post_receive(rank)
            if node:
                self.halt.new_nodes.add(node)

    def prepare(self, view: int, commit: int = 0) -> None:
        """On a node that joins: tell the others whether this rank is ready.

        Args:
            view: the number of the view whose ranks it can all reach; -1 if it is not ready.
            commit: the commit whose state it has received; 0 if it has received no new state.
        """
        with self.lock:
            before = self.halt.ready_in, self.halt.waits_at
            self.halt.ready_in = view
            if commit:
                self.halt.waits_at = self.halt.commits = commit
            if before != (self.halt.ready_in, self.halt.waits_at):
                self._next_heartbeat = self.clock()

    def commit(self) -> None:
        """Report that the program has reached a commit, where nodes may join."""
        with self.lock:
            self.halt.commits += 1
            self.must_wait()

    def must_wait(self) -> bool:
        """Whether this rank must still wait at its last commit, for new nodes."""
        with self.lock:
            if not (self.halt.new_nodes or self.halt.waits_at):
                return False
            # A rank that has promised a ballot while it waits must wait until the decision.
            if not (self.agreeing and self.halt.waits_at):
                before = self.halt.waits_at
                self.halt.update(self._lost(self.clock()))
                if self.halt.waits_at != before:
                    self._next_heartbeat = self.clock()
            return self.halt.waits_at > 0

    def poll(self) -> None:
        """Receive and answer messages, and start a ballot if a rank is lost."""
        with self.lock:
            if self._before_joining is not None or not self._voter.excluded:
                self._poll(self.clock())
                for function in self.after_poll:
                    function()

    def _poll(self, now: float) -> None:
        before = self.others
        if self._was_stopped(now):
            # In the meantime the others may have continued without this rank.
            self._resumed, self._undecided_since = now, None
            self._silence.restart(now)
        self._last_poll = now
        self._pauses.note(now)
        self._receive(now, self._known(now))
        self._silence.are_running(self._link.take_running(), now)
        known = self._known(now)
        self.halt.forget(known.ended)
        if self._before_joining is None:
            if self.halt.postpone(known.ended | known.silent):
                self._next_heartbeat = now
            self._start_ballot_if_due(now, known)
            self._apply(advance(self._voter, known))
            self._answer_itself(known)
        if self.others is not before:
            self._enter(before, known)
        if now >= self._next_heartbeat:
            self._next_heartbeat = now + self._pace.heartbeat
            receivers = self.others.ranks.union(self.view.ranks, *self.halt.new_nodes)
            heartbeat = self._heartbeat(known)
            self._send((r, heartbeat) for r in receivers & self.connected - known.ended)
        if not self.failure and (failure := self._failure(now, known)):
            if not (self.leaving or self.fixed or known.ended.intersection(self._own_node)):
                mark_run(CUT_OFF)  # Before the program can see the failure, and exit.
            self.failure = failure

    def _failure(self, now: float, known: Known) -> str:
        """Why this rank cannot continue; empty if it can."""
        me = self._link.rank
        if self._before_joining is not None:
            # A rank that still starts, and so holds Python's lock, may be silent for some seconds.
            given_up = known.ended | self._silence.silent(now - self._pace.isolation)
            if own := sorted(self.view.ranks & given_up):
                return (
                    f"rank {me} cannot join: rank {own[0]} of its node has ended or is silent. "
                    "Look for that rank's error in the output, and then start this node again."
                )
            reached = self.others.ranks & self.connected
            if reached and reached <= known.ended | known.silent:
                return (
                    f"rank {me} reaches no rank of the job that this node was to join. If the job "
                    "still runs, check the network and start this node again. If it has ended, "
                    "start all nodes again."
                )
        elif self._voter.excluded:
            if setting("RUN_DIR") and not self._withdrawn:  # ``run`` says what follows.
                return f"the other nodes have lost contact with this one. {self._cause(now)}"
            return self._withdrawn or (
                f"rank {me}: the other nodes have lost contact with a rank of this node, and "
                f"continue without this node. {self._cause_and_remedy(now)}"
            )
        elif (
            self._undecided_since is not None and now - self._undecided_since > self._pace.isolation
        ):
            if setting("MEET"):
                pause = self._pauses.described(since=now - 2 * self._pace.isolation)
                remedy = "Start the same command again on each machine that has ended. "
                return (
                    "this machine reaches too few of the others to continue. Either they have gone "
                    "down, or the network has failed and they continue without it. "
                    f"{'' if setting('RUN_DIR') else remedy}{pause}"
                ).rstrip()
            return (
                f"rank {me} reaches too few of the {len(self.view.ranks)} ranks of the job to "
                f"continue. The others may continue without it. {self._cause_and_remedy(now)}"
            )
        return self._lacks_needed_ranks()

    def _cause(self, now: float) -> str:
        """Why the others may have lost this node."""
        return self._pauses.described(since=now - 2 * self._pace.isolation) or (
            "This process has been running, so the network has failed, or another rank was stopped."
        )

    def _cause_and_remedy(self, now: float) -> str:
        """Why the others may have lost this node, and how it can return."""
        cause = self._cause(now)
        again = (
            "start the same command on this machine again"
            if setting("MEET")
            else "start this node by `launch --join`, or let `launch --restart` do so"
        )
        return (
            f"{cause} To return to a job that is still running, {again}. To let a job wait longer "
            f"than {self._pace.patience:g} s for a silent node, raise GOSSIP_HVD_LOSS_PATIENCE on "
            "all machines."
        )

    def _known(self, now: float) -> Known:
        # While this process was stopped, another rank may have continued without it, and then
        # ended. So after a stop, only ranks that have sent a message since count as ended.
        ended = self._silence.heard_since(self._resumed) & frozenset(self._link.ended())
        silent = frozenset() if self._was_stopped(now) else self._silence.silent(now)
        silent |= self._not_awaited
        position = replace(self.position(), commit=self.halt.waits_at)
        return Known(position, ended, silent - ended, self.halt.can_join(ended | silent))

    def _was_stopped(self, now: float) -> bool:
        """Whether this process was stopped, and has not yet read the messages since then."""
        return now - self._last_poll > self._pace.patience

    def _lost(self, now: float) -> frozenset[int]:
        known = self._known(now)
        return known.ended | known.silent

    def _heartbeat(self, known: Known) -> BallotMessage:
        voter = self._voter
        reaches_all = not voter.view.ranks & (known.ended | known.silent)
        return BallotMessage(
            BallotKind.HEARTBEAT,
            voter.view.number,
            voter.promised,
            Position(commit=self.halt.waits_at),
            completed=self._completed,
            leaving=self.leaving,
            halt=self.halt.planned,
            ready=reaches_all and self.joining and self.halt.ready_in == voter.view.number,
            moved=self._moved.get(self._link.rank, 0),
        )

    # Messages --------------------------------------------------------------------------------

    def _post_receive(self, rank: int) -> None:
        buffer = np.empty(size_of(self.room), np.uint8)
        self._handles.append(self._link.receive(rank, TAG, buffer))
        self._transfers.append((rank, buffer))

    def _receive(self, now: float, known: Known) -> None:
        """Handle all messages that have arrived."""
        while done := sorted(self._link.test(self._handles)):
            complete = [self._transfers[i] for i in done]
            for i in reversed(done):
                del self._handles[i], self._transfers[i]
            for sender, buffer in complete:
                # A send is complete: nothing to read.
                if buffer is None:
                    continue
                self._post_receive(sender)
                try:
                    message = decode(buffer)
                except ValueError as error:
                    messages.warn(
                        "invalid message",
                        f"an invalid message of rank {sender} is dropped: {error}",
                    )
                    continue
                self._silence.message_from(sender, now)
                if message.kind == BallotKind.HEARTBEAT:
                    self._note_moved(sender, message.moved)
                if message.kind == BallotKind.HEARTBEAT and message.view == self.others.number:
                    self._completed_by[sender] = message.completed
                    self.halt.receive(sender, message)
                    if message.leaving:
                        self._left.add(sender)
                elif message.kind == BallotKind.PREPARE and message.ballot > self._voter.promised:
                    self._next_ballot = (
                        now + self._delay_of_ballot() + self._backoff(message.ballot)
                    )
                # The ballot hears every message.
                self._apply(receive(self._voter, sender, message, known))

    def _apply(self, reaction: tuple[Voter, Outgoing]) -> None:
        self._voter, outgoing = reaction
        self._to_itself.extend(m for rank, m in outgoing if rank == self._link.rank)
        self._send(outgoing)

    def _answer_itself(self, known: Known) -> None:
        """Handle the messages that this rank has sent to itself."""
        me = self._link.rank
        while self._to_itself:
            self._apply(receive(self._voter, me, self._to_itself.popleft(), known))
            self._apply(advance(self._voter, known))

    def _send(self, outgoing: Iterable[tuple[int, BallotMessage]]) -> None:
        for rank, message in outgoing:
            if rank != self._link.rank:
                data = encode(message, self.room)
                self._handles.append(self._link.send(rank, TAG, data))
                self._transfers.append((rank, None))

    # Ballots ---------------------------------------------------------------------------------

    def _start_ballot_if_due(self, now: float, known: Known) -> None:
        """Start a ballot if a rank is lost, nodes can join, or the last ballot has failed."""
        lost = self.view.ranks & (known.ended | known.silent)
        can_join = bool(known.new_node) and self.halt.all_wait(self.view.ranks - {self._link.rank})
        if not lost and not self.agreeing and not can_join:
            self._next_ballot = self._undecided_since = None
            return
        # The vote of a busy rank will come, so the wait for it is no sign of isolation.
        if self._undecided_since is None or self._silence.busy(now) & self.view.ranks:
            self._undecided_since = now
        if self._next_ballot is None:
            self._next_ballot = now + self._delay_of_ballot(lost, can_join)
        if now >= self._next_ballot:
            self._apply(start(self._voter, known))
            turns = self._pace.turn * len(self.view.ranks)
            self._next_ballot = now + turns + self._backoff(self._voter.ballot)

    def _backoff(self, ballot: int) -> float:
        """The additional time for a ballot: a turn for itself, and one for each before it."""
        return self._pace.turn * min(ballot // MAX_RANKS, MAX_BACKOFF)

    def _delay_of_ballot(self, lost: Collection[int] = (), can_join: bool = False) -> float:
        """How long this rank waits for lower ranks to start a ballot, before it starts its own."""
        lower = [r for r in self.view.ranks if r < self._link.rank and r not in lost]
        return self._pace.turn * (len(lower) + (not lost and not can_join))

    def _enter(self, before: View, known: Known) -> None:
        """Start with a new view, and tell the excluded ranks, which may only have been stopped."""
        self._next_ballot = self._undecided_since = None
        view = self._voter.view
        # What was complete here but not committed may be dropped, and its number be used again.
        self._completed_by, self._completed = {}, known.position.transactions
        self.halt.enter(view)
        if not self._voter.excluded:
            for rank in before.ranks - view.ranks:
                self._link.exclude(rank)  # Before the program can see the view.
            self._before_joining = None
        # Forget sends to lost ranks, since they may never be complete.
        kept = [rank in view.ranks or buffer is not None for rank, buffer in self._transfers]
        self._handles = [*itertools.compress(self._handles, kept)]
        self._transfers = [*itertools.compress(self._transfers, kept)]
        excluded = before.ranks - view.ranks - known.ended
        if not self._voter.excluded:
            decision = BallotMessage(BallotKind.DECIDE, view.number, proposal=view)
            self._send((rank, decision) for rank in excluded)


def patience_of(gaps: Sequence[float], minimum: float) -> float:
    """How long a rank may be silent.

    Args:
        gaps: times between two successive messages of one rank, from all ranks.
        minimum: the result is at least this; in the unit of the gaps.

    Example:
        >>> patience_of([0.5, 0.5, 0.5], minimum=5.0)
        5.0
        >>> patience_of([2.0, 4.0], minimum=5.0)
        13.0
    """
    if not gaps:
        return minimum
    return max(minimum, float(np.median(gaps) + DEVIATIONS * np.std(gaps)))


class Pauses:
    """Remembers the last long time in which this process did not run, to name it in an error.

    Args:
        shortest: seconds from which a pause is long.
        now: by a monotonic clock, which stands still while a machine sleeps.
    """

    def __init__(self, shortest: float, now: float) -> None:
        self._shortest, self._now, self._wall_time = shortest, now, time.time()
        self._ended_at, self._sentence = float("-inf"), ""

    def note(self, now: float) -> None:
        """Note that this process runs now."""
        wall_time, stopped = time.time(), now - self._now
        slept = wall_time - self._wall_time - stopped
        self._now, self._wall_time = now, wall_time
        if slept > self._shortest:
            self._ended_at, self._sentence = now, f"This machine was asleep for {slept:.0f} s."
        elif stopped > self._shortest:
            self._ended_at = now
            self._sentence = f"This process was stopped or paused for {stopped:.0f} s."

    def described(self, since: float) -> str:
        """A sentence on the last pause; empty if none has ended after this time."""
        return self._sentence if self._ended_at > since else ""


class Silence:
    """Remembers when the last message of each rank came.

    Args:
        minimum: see ``patience_of``.

    Attributes:
        patience: how long a rank may be silent now.
    """

    def __init__(self, minimum: float) -> None:
        self.patience = self._minimum = minimum
        self._heard: dict[int, float] = {}
        self._running: dict[int, float] = {}  # by rank, when its notifier has last said so
        self._gaps: deque[float] = deque(maxlen=KEPT_GAPS)
        self._count = 0

    @property
    def ranks(self) -> Set[int]:
        """The ranks that are observed."""
        return self._heard.keys()

    def observe(self, rank: int, now: float) -> None:
        """Observe a rank from now on."""
        self._heard[rank] = now

    def message_from(self, rank: int, now: float) -> None:
        """Note that a message of this rank has come."""
        gap, self._heard[rank] = now - self._heard[rank], now
        if gap > self.patience:
            return  # This rank was lost for some time, so its gap does not show what is usual.
        self._gaps.append(gap)
        self._count += 1
        if self._count % UPDATE_AFTER == 0:
            self.patience = patience_of(self._gaps, self._minimum)

    def are_running(self, ranks: Iterable[int], now: float) -> None:
        """Note that the processes of these ranks run, whether or not they send messages."""
        self._running.update(dict.fromkeys(ranks, now))

    def restart(self, now: float) -> None:
        """Measure all silences from now on; for a rank that was stopped and could not listen."""
        self._heard = dict.fromkeys(self._heard, now)

    def heard_since(self, since: float) -> frozenset[int]:
        """The ranks of which a message has come after this time."""
        return frozenset(rank for rank, heard in self._heard.items() if heard > since)

    def silent(self, now: float) -> frozenset[int]:
        """The ranks that have sent nothing for too long, and are not known to be running."""
        unheard = self._unheard(now)
        return unheard and unheard - self.busy(now)

    def busy(self, now: float) -> frozenset[int]:
        """The ranks that have sent nothing for too long, but are known to be running."""
        latest = now - self.patience
        return frozenset(r for r in self._unheard(now) if self._running.get(r, latest) > latest)

    def _unheard(self, now: float) -> frozenset[int]:
        latest = now - self.patience
        return frozenset(rank for rank, heard in self._heard.items() if heard < latest)
