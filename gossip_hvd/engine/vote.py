"""The engine's one agreement: ranks tell each other a few numbers, and each keeps the largest.

A vote is the largest of the objections. Its uses differ only in who tells whom.

Settings, reports and SIGTERM have agreements of their own, since they block, are not awaited, or
run on the watchdog's thread.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.flights.stage import notes_to_receive, notes_to_send, rooms_for_notes
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.plan import Stage
from gossip_hvd.transport.exchange import Exchange, Message, tag_of


class Agreement:
    """One rank's part; ``sequence`` is a flight's, and ``purpose`` says what peers are to do."""

    def __init__(self, ctx: RankContext, sequence: int, purpose: str, *, in_node: bool) -> None:
        self._ctx, self._purpose = ctx, purpose
        self._record = ctx.record if in_node else None  # It counts these bytes as the node's.
        stage = int(not in_node)
        self._exchange = Exchange(ctx.wire, sequence, stage, gated=False, record=self._record)

    def largest(
        self, mine: Array, tag: int, sources: Sequence[int], destinations: Sequence[int]
    ) -> Generator[Subject, None, None]:
        """Send ``mine``, and then raise each of its numbers to the largest that has come."""
        mine[...] = (yield from self.rows(mine, tag, sources, destinations)).max(axis=0)

    def rows(
        self, mine: Array, tag: int, sources: Sequence[int], destinations: Sequence[int]
    ) -> Generator[Subject, None, Array]:
        """Send ``mine``, and return it with all that has come."""
        rows = np.tile(mine, (1 + len(sources), 1))
        for peer, row in zip(sources, rows[1:], strict=True):
            self._exchange.receive_direct(Message(peer, tag, row.view(np.uint8)))
        for peer in destinations:
            self._exchange.send_direct(Message(peer, tag, rows[0].view(np.uint8)))
        yield from self._until_done()
        return rows

    def all_gather(
        self, arrays: Mapping[int, Sequence[Bytes]], tag: int
    ) -> Generator[Subject, None, None]:
        """Send this rank's arrays to the other ranks that have some, and receive theirs."""
        for peer in arrays.keys() - {self._ctx.rank}:
            for theirs in filter(len, arrays[peer]):
                self._exchange.receive_direct(Message(peer, tag, theirs))
            for mine in filter(len, arrays[self._ctx.rank]):
                self._exchange.send_direct(Message(peer, tag, mine))
        yield from self._until_done()

    def _until_done(self) -> Generator[Subject, None, None]:
        self._exchange.poll()
        while not self._exchange.done:
            yield self
            self._exchange.poll()

    def moved(self) -> int:
        """A number that changes with every event."""
        return self._ctx.record.count

    def facts(self) -> Facts:
        """Who waits for whom."""
        ctx = self._ctx
        peers = tuple(dict.fromkeys(m.peer for _, m in self._exchange.outstanding()))
        text = f"rank {ctx.rank} (node {ctx.node}) waits for ranks {list(peers)} to {self._purpose}"
        return Facts(text, peers, key=ctx.record.key if self._record is not None else "")


def unanimous_in_node(
    ctx: RankContext, sequence: int, answers: Sequence[bool], poll: Callable[[], object]
) -> Generator[Subject, None, list[bool]]:
    """For each question, whether all ranks of the node say yes; ``poll`` is called meanwhile."""
    objections, tag = np.logical_not(answers), tag_of("vote", sequence, 0)
    vote = Agreement(ctx, sequence, "say which exchanges have arrived", in_node=True)
    for subject in vote.largest(objections, tag, ctx.siblings, ctx.siblings):
        poll()
        yield subject
    return [not one for one in objections]


def anywhere_in_node(ctx: RankContext, sequence: int, yes: bool) -> Generator[Subject, None, bool]:
    """Whether any rank of the node says yes, whichever shards of the model it holds."""
    answer = np.array([yes])
    if others := [rank for rank in ctx.nodes[ctx.node] if rank != ctx.rank]:
        vote = Agreement(ctx, sequence, "say whether steps have slowed", in_node=True)
        yield from vote.largest(answer, tag_of("vote", sequence, 0, 1), others, others)
    return bool(answer[0])


def rows_of_nodes(
    ctx: RankContext, sequence: int, stage: Stage, numbers: Array
) -> Generator[Subject, None, Array]:
    """Return numbers that are equal in a node, with those of each node that it meets in a stage."""
    tag = tag_of("note", sequence, 1, 1)
    sources = [note.peer for note in notes_to_receive(ctx, rooms_for_notes(stage, numbers), tag)]
    destinations = [note.peer for note in notes_to_send(ctx, stage, numbers, tag)]
    vote = Agreement(ctx, sequence, "end backward", in_node=False)
    return (yield from vote.rows(numbers, tag, sources, destinations))


def largest_everywhere(
    ctx: RankContext, sequence: int, mine: Sequence[float], purpose: str
) -> Generator[Subject, None, list[float]]:
    """The largest of each number over all ranks: the lowest collects them, and answers."""
    yield from ctx.late_sends.finish()  # It is a barrier, after which callers use old tags again.
    numbers, tag = np.array(mine, np.float64), tag_of("vote", sequence, 1)
    agreement = Agreement(ctx, sequence, purpose, in_node=False)
    yield from largest_by_root(ctx, agreement, numbers, tag)
    return [float(number) for number in numbers]


def largest_by_root(
    ctx: RankContext, agreement: Agreement, numbers: Array, tag: int
) -> Generator[Subject, None, None]:
    """Replace each number by the largest of any rank; the lowest rank collects and answers."""
    root, *others = sorted(rank for node in ctx.nodes for rank in node)
    children, parent = (others, []) if ctx.rank == root else ([], [root])
    yield from agreement.largest(numbers, tag, children, parent)
    yield from agreement.largest(numbers, tag, parent, children)
