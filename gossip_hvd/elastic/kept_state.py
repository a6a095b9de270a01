"""The membership of an engine whose method keeps its state when nodes change.

Whatever changes that state is a transaction: a blocking round, the merge of a delayed one, an
average. Each rank copies the chunks that will change, and goes on only when all ranks are done.

    a node is lost   all others have completed the transaction, or all take it back. A blocking
                     round is then repeated. A delayed one is dropped, as are those that only some
                     nodes had posted: its progress is still unsent. Nothing else travels.
    a node joins     it trains at once, from the weights that it has fetched. Beside each round the
                     oldest node sends it a piece of ``Method.surviving`` (``catch_up.py``). All
                     wait only for what is left at an exact mean.

Cost: a one-way trip and a copy of the chunks of each round that exchanges something.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import asdict, dataclass
from typing import Any

from gossip_hvd.buffer.layout import ALIGN
from gossip_hvd.elastic.catch_up import Piece
from gossip_hvd.elastic.engine import ContextInView, ElasticNodes
from gossip_hvd.elastic.service import Membership
from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.scheduler import Action
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods.contract import restored
from gossip_hvd.methods.plan import WEIGHTS, Round, exact_mean
from gossip_hvd.transport import Wire

ROUNDS, AT_ONCE = 100, 10
"""The most pieces in which a new node gets the state: beside rounds, and if all wait for it."""

SMALLEST_PIECE = 1 << 14
"""Bytes."""


@dataclass(frozen=True)
class Progressing:
    """A wait whose progress is measured elsewhere."""

    facts: Callable[[], Facts]
    moved: Callable[[], int]


class Undo:
    """Copies of all that a round may change on this rank.

    Those of a sparse round stay on a GPU. A dense one is rare, and its copies might not fit there.
    """

    def __init__(self, engine: Engine, control: EngineControl, plan: Round) -> None:
        self._engine, self._control = engine, control
        ctx, values = control.ctx, control.values
        self._state, self._origin = engine.state, control.origin
        values.memory.load([WEIGHTS])
        units = {(s.grid, t.unit): s for s in plan.stages for t in (*s.sends, *s.receives)}
        own = [f.place for (_, u), s in units.items() for f in ctx.carried(s, u, WEIGHTS)]
        every = (chunk for grid, unit in units for chunk in ctx.grid(grid).by_unit[unit])
        of_siblings = sorted({*every} - {*own}, key=lambda chunk: chunk.start)
        on_device = bool(plan.sparse)
        self._restores = (
            values.snapshot(WEIGHTS, own, on_device=on_device, with_arrays=True),
            values.snapshot(WEIGHTS, of_siblings, on_device=on_device),
        )

    def apply(self) -> None:
        """Put them back, also in a later view."""
        engine, memory = self._engine, self._control.values.memory
        memory.load([WEIGHTS])
        for restore in self._restores:
            restore()
        memory.save([WEIGHTS])
        engine.state = engine.method.regrouped(self._state, len(engine.cluster.nodes))
        self._control.origin = self._origin or self._control.origin


class KeepingNodes(ElasticNodes):
    """See ``ElasticNodes`` for the arguments."""

    def __init__(self, membership: Membership, context_in: ContextInView, node_wire: Wire) -> None:
        super().__init__(membership, context_in, node_wire)
        self._holders = frozenset() if membership.joining else self._view.ranks  # of the state
        self._origin_in_flight = 0.0
        self._piece: Piece | None = None
        self._joined, self._copied, self._rounds_left = 0, 0, ROUNDS

    def attach(self, engine: Engine, control: EngineControl) -> None:
        """No transaction can have been completed without this rank."""
        self.engine, self._control = engine, control
        self._membership.position = self._position

    @property
    def counters(self) -> tuple[Any, ...]:
        """With the method's state."""
        return *super().counters, asdict(self.engine.state)

    def join_at(self, reductions: int, averages: int, *more: Any) -> None:
        """See ``counters``."""
        super().join_at(reductions, averages)
        self.engine.state = restored(self.engine.state, *more)

    def may_start(self, number: int) -> bool:
        """A transaction begins after the step."""
        return False

    def _regroup(self, ctx: RankContext, *, together: bool) -> None:
        control = self._control
        # The nodes must still compare the weights with which they have begun.
        origin = control.origin or (self._origin_in_flight if self.engine.in_flight else 0.0)
        control.set_context(ctx, keep_state=True)
        control.origin, self._piece, self._rounds_left = origin, None, ROUNDS
        if self._joined != self._view.joined:
            self._joined, self._copied = self._view.joined, 0
            # New ranks have no pending rounds. A view without them may be missed, and drops none.
            self.engine.continue_at(self.reductions, begun=control.method_has_begun)

    # Transactions ------------------------------------------------------------------------------

    def _transaction(self, plan: Round, steps: Steps) -> Generator[Subject, None, bool]:
        """Complete an operation on the chunks of a plan, or change nothing; returns which."""
        undo = Undo(self.engine, self._control, plan)
        if not (complete := (yield from self._run_with_commit(steps))):
            undo.apply()
        return complete

    def settle(self) -> Steps:
        """Afterwards all nodes have the same state."""
        yield from self._merge()
        yield from self._catch_up()

    def _merge(self) -> Steps:
        """Take the piece and the round that are in flight, each on all nodes or on none."""
        control = self._control
        yield from self._take_piece()
        if (plan := control.plan_in_flight) and plan.stages:
            complete = yield from self._transaction(plan, control.merge_all())
            control.origin = control.origin or (0.0 if complete else self._origin_in_flight)

    def run(self, action: Action, round_: Callable[[], Steps]) -> Steps:
        """Run a round, unless another node has posted it in an earlier view."""
        engine, number, membership = self.engine, action.number, self._membership
        yield from self._merge()
        while engine.number == number:
            if membership.agreeing or membership.view is not self._view:
                yield from self._run_in_this_view(self._wait_for_agreement())
            elif number < self._view.start.rounds:
                self._control.apply_action(Action("skip", number))
            elif (plan := engine.plan(number)).blocking and self.catching_up:
                yield from self._catch_up()
            elif self._blocks(plan):
                pending, self._uncommitted = engine.pending, number
                if not (yield from self._transaction(plan, self._replicated(plan, round_()))):
                    engine.continue_at(
                        number, pending=pending, begun=self._control.method_has_begun
                    )
                self._uncommitted = None
            else:
                self._rounds_begun, self._origin_in_flight = number + 1, self._control.origin
                yield from self._run_in_this_view(round_())
        if self.catching_up and number >= self._view.start.rounds:
            ahead = range(1, self._rounds_left)
            means = (i for i in ahead if engine.plan(number + i).blocking)
            self._send_piece(next(means, self._rounds_left))

    def _blocks(self, plan: Round) -> bool:
        engine = self.engine
        is_late = self._control.is_delayed(plan) and not engine.method.tunes(engine.state)
        return bool(plan.stages) and not is_late

    def _replicated(self, plan: Round, round_: Steps) -> Steps:
        """The round; then the method brings up to date what other nodes have computed."""
        ctx, last = self._control.ctx, plan.stages[-1]
        yield from round_
        for transfer in last.receives if last.rule == "copy" else ():
            for chunk in ctx.chunks(last.grid, transfer.unit):
                with ctx.values.opened(chunk) as slots:
                    self.engine.method.replicate(slots)

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Drain, and repeat the operation until it is complete in one view."""
        engine, complete = self.engine, False
        yield from self.guard(engine.drain(), engine.drain)
        while not complete:
            everything = exact_mean(0, self._control.ctx.node, len(self._control.ctx.cluster.nodes))
            complete = yield from self._transaction(everything, operation())

    # New nodes ---------------------------------------------------------------------------------

    def average_with_new_nodes(self) -> Steps:
        """No mean: a new node begins with the weights that it has fetched, as does a lonely one."""
        self._enter_newest_view()
        if not (self._trained or self.engine.alone):
            if edits := self.engine.edits:  # Steps that were taken alone are no edit.
                edits.restore({})
            self._control.apply_action(Action("begin", self.engine.number))
            self._control.origin, self._trained = 0.0, True
        yield from ()

    def reduced_alone(self) -> None:
        """Without rounds, the arrays fall behind the weights."""
        super().reduced_alone()
        self._trained = False

    @property
    def _new(self) -> list[int]:
        """The nodes that do not have all of the state yet; the oldest one has what there is."""
        return [i for i, node in enumerate(self._view.nodes) if i and node[0] not in self._holders]

    @property
    def catching_up(self) -> bool:
        """Whether there are such nodes."""
        return bool(self._new)

    def _send_piece(self, rounds: int) -> None:
        """Start the next piece, of a size with which all is sent in so many rounds."""
        nbytes = self.engine.layout.nbytes
        size = max(SMALLEST_PIECE, -(-(nbytes - self._copied) // rounds))
        stop = min(nbytes, self._copied + -(-size // ALIGN) * ALIGN)
        self._piece = Piece(
            self._control, self.engine.method.surviving, self._new, self._copied, stop
        )
        self._rounds_left = max(1, rounds - 1)

    def _take_piece(self) -> Steps:
        piece, self._piece = self._piece, None
        if piece and (yield from self._run_with_commit(piece.complete())):
            piece.apply()
            self._copied = piece.stop
            if piece.stop == self.engine.layout.nbytes:
                self._holders = self._view.ranks

    def _catch_up(self) -> Steps:
        """Send all that is left now; the stall timeout counts from the last piece."""
        while self.catching_up:
            self._send_piece(min(self._rounds_left, AT_ONCE))
            for subject in self._take_piece():
                yield Progressing(subject.facts, lambda: self._copied)
