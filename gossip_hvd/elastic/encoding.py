"""Messages of the agreement as arrays of equal size, which any wire can carry."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.elastic.ballot import MAX_RANKS, BallotKind, BallotMessage
from gossip_hvd.elastic.view import Position, View

FIELDS = 18
"""Numbers before the list of nodes."""

MIN_ROOM = 16
"""Every job has room for at least this number of nodes."""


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
        message.averaged,
        message.leaving,
        message.halt,
        message.ready,
        message.accepted,
        message.moved,
    ]
    if view is not None:
        # One more than the number of nodes, since 0 means that there is no proposal.
        numbers += [1 + len(view.nodes), view.number, view.joined, *_numbers(view.start)]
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
    kind, view, ballot, rounds, averages, commit, averaged, leaving, halt, ready, accepted = (
        numbers[:11]
    )
    proposal = None
    moved, nodes_and_one = numbers[11:13]
    if nodes_and_one:
        number, joined, *start = numbers[13:FIELDS]
        pairs = [*zip(numbers[FIELDS::2], numbers[FIELDS + 1 :: 2], strict=True)]
        pairs = pairs[: nodes_and_one - 1]
        sizes = [size for _, size in pairs]
        if len(pairs) != nodes_and_one - 1 or min(sizes, default=1) < 1 or sum(sizes) > MAX_RANKS:
            raise ValueError(f"a view of {nodes_and_one - 1} nodes with {sum(sizes)} ranks")
        nodes = tuple(tuple(range(first, first + size)) for first, size in pairs)
        proposal = View(number, nodes, Position(*start), joined)
    elif kind in (BallotKind.PROPOSE, BallotKind.DECIDE):
        raise ValueError("a proposal without a view")
    return BallotMessage(
        BallotKind(kind),
        view,
        ballot,
        Position(rounds, averages, commit),
        averaged,
        bool(leaving),
        halt,
        bool(ready),
        accepted,
        proposal,
        moved,
    )


def _numbers(position: Position) -> tuple[int, int, int]:
    return position.rounds, position.averages, position.commit
