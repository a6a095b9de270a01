"""Small agreements: which flights have arrived, whether a mean is valid, and largest numbers."""

from __future__ import annotations

from collections.abc import Generator, Sequence

import numpy as np

from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.stage import notes_to_receive, notes_to_send, rooms_for_notes
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.transport.exchange import Exchange, Message, tag_of


class Vote:
    """Every rank answers some questions with yes or no, and sends its answers to its siblings.

    Args:
        ctx: this rank's.
        sequence: of the flight to come, equal on all ranks.
        answers: this rank's; their number is equal on all ranks.
    """

    def __init__(self, ctx: RankContext, sequence: int, answers: Sequence[bool]) -> None:
        self._ctx = ctx
        self._rows = np.tile(np.array(answers, np.uint8), (ctx.ranks, 1))
        tag, siblings = tag_of("vote", sequence, 0), ctx.siblings
        mine, *theirs = self._rows
        self._exchange = Exchange(ctx.wire, sequence, 0, siblings, gated=False, record=ctx.record)
        pairs = zip(siblings, theirs, strict=True)
        self._exchange.receive(Message(rank, tag, row) for rank, row in pairs)
        self._exchange.send(Message(rank, tag, mine) for rank in siblings)

    @property
    def unanimous(self) -> list[bool]:
        """For each question, whether all have said yes; once ``poll`` has returned True."""
        return [all(column) for column in self._rows.T.tolist()]

    def poll(self) -> bool:
        """Poll the messages; True once all ranks have answered."""
        self._exchange.poll()
        return self._exchange.done

    def moved(self) -> int:
        """A number that changes with every event."""
        return self._ctx.record.count

    def facts(self) -> Facts:
        """Who waits for whom."""
        ctx = self._ctx
        peers = tuple(dict.fromkeys(m.peer for _, m in self._exchange.outstanding()))
        return Facts(
            f"rank {ctx.rank} (node {ctx.node}) waits for ranks {list(peers)} of its node to say "
            "which exchanges have arrived",
            peers,
            key=ctx.record.key,
        )


def intact_everywhere(flight: Flight) -> Generator[Subject, None, bool]:
    """Whether all ranks still have the gradients that they have copied; the flight goes on.

    The ranks of a node vote, and each tells its counterparts in all other nodes.
    """
    ctx, sequence, stage = flight.spec.ctx, flight.spec.sequence, flight.spec.plan.stages[0]
    vote = Vote(ctx, sequence, [flight.ready is None or flight.ready.source.intact])
    while not vote.poll():
        flight.poll()
        yield vote
    mine, tag = np.array(vote.unanimous, np.float64), tag_of("note", sequence, 1, 1)
    theirs = rooms_for_notes(stage, mine)
    exchange = Exchange(ctx.wire, sequence, 1, gated=False)
    for note in notes_to_receive(ctx, theirs, tag):
        exchange.hear(note)
    for message in notes_to_send(ctx, stage, mine, tag):
        exchange.tell(message)
    while not exchange.done:
        flight.poll()
        exchange.poll()
        yield flight
    return bool(np.all([mine, *theirs.values()]))


def largest_everywhere(
    ctx: RankContext, sequence: int, mine: Sequence[float], purpose: str
) -> Generator[Subject, None, list[float]]:
    """The largest of each number over all ranks: the lowest collects them, and answers."""
    tag = tag_of("vote", sequence, 1)
    root, *others = sorted(rank for node in ctx.nodes for rank in node)
    peers = tuple(others) if ctx.rank == root else (root,)
    rows = np.tile(np.array(mine, np.float64), (1 + len(peers), 1))
    exchange = Exchange(ctx.wire, sequence, 1, gated=False)
    waits = Facts(f"rank {ctx.rank} waits until all ranks {purpose}", peers)
    for sends in (ctx.rank != root, ctx.rank == root):
        for peer, row in zip(peers, rows[1:], strict=True):
            message = Message(peer, tag, (rows[0] if sends else row).view(np.uint8))
            (exchange.tell if sends else exchange.hear)(message)
        while not exchange.done:
            yield waits
            exchange.poll()
        rows[0] = rows.max(axis=0)
    return [float(number) for number in rows[0]]
