"""The agreement on the next view: Paxos as pure functions, and its messages as arrays.

Any rank that finds another one lost starts a *ballot*, which has a unique number:

    prepare   "Ignore all older ballots. At which round are you?"
    promise   "I ignore them. I am at this round, and begin no other one before the decision."
    propose   when every rank that can be reached has promised: a view with the nodes that have
    accept    "I accept this view."
    decide    when enough ranks have accepted

A node joins in the same way, while all ranks wait at the same commit (see ``joining``).

An older ballot may already have been decided when a new one begins. Then the new ballot finds the
older proposal among the promises, and proposes it again. So all ranks that continue have the same
view, whichever ranks are lost in the meantime, and however many ranks start ballots at once.

Paxos needs answers from a majority. Here a smaller group may also decide if all other nodes
have ended (see ``may_continue``); so a single node can continue. For this, a rank ignores the
decision of a ballot that is older than its last promise: since then, the sender of the decision may
have ended, and the others may have decided without it.

Reference: Lamport, "Paxos made simple", ACM SIGACT News 32 (4), 2001.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.anywhere.elastic.view import START, Position, View, may_continue
from gossip_hvd.buffer.memory import Bytes

MAX_RANKS = 1 << 20
"""Ballot numbers are a multiple of this plus the rank, so two ranks never use the same number."""

FIELDS = 19
"""Numbers before the list of nodes."""

MIN_ROOM = 16
"""Every job has room for at least this number of nodes."""


class BallotKind(IntEnum):
    """The kind of a message; see above."""

    HEARTBEAT = 0
    PREPARE = 1
    PROMISE = 2
    PROPOSE = 3
    ACCEPT = 4
    DECIDE = 5


@dataclass(frozen=True)
class BallotMessage:
    """A message of the agreement from one rank to another.

    Attributes:
        kind: see ``BallotKind``.
        view: the number of the sender's view.
        ballot: the ballot of this message; in a heartbeat, the last one that the sender has
            promised.
        position: the sender's.
        completed: the last transaction that is complete on the sender, committed or not.
        leaving: whether the sender's program has reached its end.
        halt: in a heartbeat, the commit at which all ranks are to wait for new nodes.
        ready: in a heartbeat of a new node, whether it could join now.
        accepted: the ballot in which the sender has accepted ``proposal``; 0 for none.
        proposal: the next view.
        moved: in a heartbeat, a number that grows while the sender receives a long message.
    """

    kind: BallotKind
    view: int
    ballot: int = 0
    position: Position = START
    completed: int = 0
    leaving: bool = False
    halt: int = 0
    ready: bool = False
    accepted: int = 0
    proposal: View | None = None
    moved: int = 0


@dataclass(frozen=True)
class Known:
    """What a rank knows about itself and others when it handles a message.

    Attributes:
        position: its own.
        ended: ranks whose processes have certainly ended.
        silent: ranks that have sent nothing for too long, or for which it has waited too long.
        new_node: a node that can join at the commit at which this rank waits; () for none.
    """

    position: Position
    ended: frozenset[int] = frozenset()
    silent: frozenset[int] = frozenset()
    new_node: tuple[int, ...] = ()


@dataclass(frozen=True)
class Voter:
    """The state of one rank in the agreement on the view after ``view``.

    Attributes:
        rank: in the world.
        view: the current one; it does not contain this rank if the others continue without it.
        promised: the highest ballot that it has promised; 0 for none.
        accepted: the ballot in which it has accepted ``proposal``; 0 for none.
        proposal: the last view that it has accepted.
        ballot: the last ballot that it has started itself; 0 for none.
        promises: the promises in this ballot, by rank.
        proposed: the view that it has proposed in this ballot; None before there are enough
            promises.
        accepts: the ranks that have accepted this view.
    """

    rank: int
    view: View
    promised: int = 0
    accepted: int = 0
    proposal: View | None = None
    ballot: int = 0
    promises: Mapping[int, BallotMessage] = field(default_factory=dict)
    proposed: View | None = None
    accepts: frozenset[int] = frozenset()

    @property
    def excluded(self) -> bool:
        """Whether the others continue without this rank."""
        return self.rank not in self.view.ranks


Outgoing = list[tuple[int, BallotMessage]]
"""Messages to send, each with its receiver, which may be the sender itself."""


def start(voter: Voter, known: Known) -> tuple[Voter, Outgoing]:
    """Start a ballot with a higher number than all that this rank has seen."""
    highest = max(voter.promised, voter.ballot)
    ballot = (highest // MAX_RANKS + 1) * MAX_RANKS + voter.rank
    after = replace(voter, ballot=ballot, promises={}, proposed=None, accepts=frozenset())
    return after, _to_all(
        after, known, BallotMessage(BallotKind.PREPARE, voter.view.number, ballot)
    )


def receive(
    voter: Voter, sender: int, message: BallotMessage, known: Known
) -> tuple[Voter, Outgoing]:
    """Handle a message; returns the new state and the answers."""
    if message.kind == BallotKind.DECIDE:
        return _after_decision(voter, message), []
    if message.view < voter.view.number:
        # The sender has missed a decision. This rank still works, so the decision is valid.
        return voter, [(sender, _decision(voter.view, message.ballot))]
    if message.view > voter.view.number or message.kind == BallotKind.HEARTBEAT:
        return voter, []
    if message.kind in (BallotKind.PREPARE, BallotKind.PROPOSE):
        return _answer(voter, sender, message, known)
    if message.ballot == voter.ballot:
        if message.kind == BallotKind.PROMISE:
            voter = replace(voter, promises={**voter.promises, sender: message})
        else:
            voter = replace(voter, accepts=voter.accepts | {sender})
    return voter, []


def advance(voter: Voter, known: Known) -> tuple[Voter, Outgoing]:
    """Continue this rank's own ballot, if there are enough answers."""
    if not voter.ballot or voter.ballot < voter.promised:
        return voter, []
    view = voter.view
    if voter.proposed is None:
        missing = view.ranks - voter.promises.keys() - known.ended - known.silent
        if missing or not may_continue(view, voter.promises.keys(), known.ended):
            return voter, []
        proposed = _proposal(voter, known)
        message = BallotMessage(BallotKind.PROPOSE, view.number, voter.ballot, proposal=proposed)
        return replace(voter, proposed=proposed), _to_all(voter, known, message)
    if not may_continue(view, voter.accepts, known.ended):
        return voter, []
    decision = _decision(voter.proposed, voter.ballot)
    receivers = (view.ranks | voter.proposed.ranks) - known.ended - {voter.rank}
    return Voter(voter.rank, voter.proposed), [(rank, decision) for rank in sorted(receivers)]


def _answer(
    voter: Voter, sender: int, message: BallotMessage, known: Known
) -> tuple[Voter, Outgoing]:
    """Promise a ballot or accept its proposal, unless this rank has promised a higher one."""
    number, ballot = voter.view.number, message.ballot
    if ballot < voter.promised:
        return voter, []  # Heartbeats tell the sender, which then starts a higher ballot.
    if message.kind == BallotKind.PREPARE:
        promise = BallotMessage(
            BallotKind.PROMISE,
            number,
            ballot,
            known.position,
            accepted=voter.accepted,
            proposal=voter.proposal,
        )
        return replace(voter, promised=ballot), [(sender, promise)]
    after = replace(voter, promised=ballot, accepted=ballot, proposal=message.proposal)
    return after, [(sender, BallotMessage(BallotKind.ACCEPT, number, ballot))]


def _after_decision(voter: Voter, message: BallotMessage) -> Voter:
    """The state after a decision; unchanged if the decision is too old for this rank."""
    view = message.proposal
    assert view is not None, "a decision has a view"
    if view.number <= voter.view.number:
        return voter
    if voter.rank in view.ranks:
        another = voter.proposal is not None and voter.proposal != view
        if message.ballot < voter.promised or (another and voter.accepted >= message.ballot):
            return voter
    return Voter(voter.rank, view)


def _proposal(voter: Voter, known: Known) -> View:
    """The view that an older ballot may have decided; otherwise the nodes that have promised.

    A new node is added if all these ranks wait at the same commit. A rank whose program has ended
    early votes too, but is not in the next view.
    """
    promises = voter.promises.values()
    latest = max(promises, key=lambda promise: promise.accepted)
    if latest.proposal is not None:
        return latest.proposal
    commits = {promise.position.commit for promise in promises}
    commit = commits.pop() if len(commits) == 1 else 0
    begun = Position(
        max(promise.position.rounds for promise in promises),
        max(promise.position.transactions for promise in promises),
        commit,
    )
    new_node = known.new_node if commit else ()
    return voter.view.followed_by(voter.promises.keys() - known.silent, begun, new_node)


def _decision(view: View, ballot: int) -> BallotMessage:
    return BallotMessage(BallotKind.DECIDE, view.number, ballot, proposal=view)


def _to_all(voter: Voter, known: Known, message: BallotMessage) -> Outgoing:
    """The message to every rank of the view that has not ended, including this one."""
    return [(rank, message) for rank in sorted(voter.view.ranks - known.ended)]


def room_for(nodes: int) -> int:
    """The largest number of nodes in a job that starts with ``nodes``."""
    return max(MIN_ROOM, 2 * nodes)


def size_of(room: int) -> int:
    """Bytes of every message, in a job of at most ``room`` nodes."""
    return 8 * (FIELDS + 2 * room)


def encode(message: BallotMessage, room: int) -> Bytes:
    """The message as bytes. A proposal is stored as the first rank and the size of each node."""
    view = message.proposal
    numbers = [
        message.kind,
        message.view,
        message.ballot,
        *_numbers(message.position),
        message.completed,
        message.leaving,
        message.halt,
        message.ready,
        message.accepted,
        message.moved,
    ]
    if view is not None:
        # One more than the number of nodes, since 0 means that there is no proposal.
        numbers += [1 + len(view.nodes), view.number, view.joined, view.tie_breaker]
        numbers += _numbers(view.start)
        numbers += [number for node in view.nodes for number in (node[0], len(node))]
    data = np.zeros(FIELDS + 2 * room, np.int64)
    data[: len(numbers)] = numbers
    return data.view(np.uint8)


def decode(data: Bytes) -> BallotMessage:
    """The message that ``encode`` has turned into these bytes.

    Raises:
        ValueError: if they are no such message.
    """
    fields: NDArray[np.int64] = data.view(np.int64)
    numbers = fields.tolist()
    kind, view, ballot, *position = numbers[:6]
    completed, leaving, halt, ready, accepted = numbers[6:11]
    proposal = None
    moved, nodes_and_one = numbers[11:13]
    if nodes_and_one:
        number, joined, tie_breaker, *start = numbers[13:FIELDS]
        pairs = [*zip(numbers[FIELDS::2], numbers[FIELDS + 1 :: 2], strict=True)]
        pairs = pairs[: nodes_and_one - 1]
        sizes = [size for _, size in pairs]
        if len(pairs) != nodes_and_one - 1 or min(sizes, default=1) < 1 or sum(sizes) > MAX_RANKS:
            raise ValueError(f"a view of {nodes_and_one - 1} nodes with {sum(sizes)} ranks")
        nodes = tuple(tuple(range(first, first + size)) for first, size in pairs)
        proposal = View(number, nodes, Position(*start), joined, tie_breaker)
    elif kind in (BallotKind.PROPOSE, BallotKind.DECIDE):
        raise ValueError("a proposal without a view")
    return BallotMessage(
        BallotKind(kind),
        view,
        ballot,
        Position(*position),
        completed,
        bool(leaving),
        halt,
        bool(ready),
        accepted,
        proposal,
        moved,
    )


def _numbers(position: Position) -> tuple[int, int, int]:
    return position.rounds, position.transactions, position.commit
