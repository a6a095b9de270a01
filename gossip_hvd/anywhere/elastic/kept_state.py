"""The membership of an engine whose method keeps its state when nodes change.

Whatever changes that state is a transaction (``transactions.py``), so all survivors keep the same
bits of the shared model θ.

    a sparse round   A node applies it as soon as all its ranks have their messages. It waits for no
                     commit, and copies only those messages. After a loss, survivors that lack them
                     fetch them from one that has applied the round. If none has, the round is
                     dropped, as are those that only some nodes had sent: its progress stays unsent.
    a dense round    An exact mean, such as DiLoCo's outer step, changes the weights while it
                     travels, so each rank copies what it will change. It commits as soon as it has
                     the mean. After a loss, survivors that lack the mean fetch it from one that has
                     committed. If none has, all put their copy back and repeat the round.
    a node joins     It trains at once, from the weights that it has fetched. Beside each round the
                     oldest node sends it a piece of ``Method.surviving`` (``catch_up.py``). A node
                     sends a round only after it has taken all earlier pieces, so the commit of that
                     round confirms them. After a loss, pieces that are not confirmed are sent
                     again. All wait for the rest at an exact mean.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.anywhere.elastic.catch_up import Piece
from gossip_hvd.anywhere.elastic.engine import ContextInView, ElasticNodes
from gossip_hvd.anywhere.elastic.service import Membership
from gossip_hvd.anywhere.elastic.transactions import Missing
from gossip_hvd.buffer.layout import ALIGN
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.scheduler import Action
from gossip_hvd.engine.update import Update
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.contract import State, restored
from gossip_hvd.methods.plan import WEIGHTS, Round, exact_mean
from gossip_hvd.transport import Wire

ROUNDS, AT_ONCE = 100, 10
"""The most pieces in which a new node gets the state: beside rounds, and if all wait for it."""

SMALLEST_PIECE = 1 << 14
"""Bytes."""

COPYING = "copying the shared model for a new machine"
"""What the user reads while the pieces travel."""


@dataclass(frozen=True)
class Progressing:
    """A wait whose progress is measured elsewhere."""

    facts: Callable[[], Facts]
    moved: Callable[[], int]


class Copied(NamedTuple):
    """How far new nodes have got the method's state.

    Attributes:
        holders: the ranks that have all of it.
        nbytes: how much of it the others have.
    """

    holders: frozenset[int]
    nbytes: int = 0


class Undo:
    """Copies, on the host, of all that a dense round may change; the weights must be loaded."""

    def __init__(self, engine: Engine, control: EngineControl, plan: Round, state: State) -> None:
        self._engine, self._control = engine, control
        self._state, self._origin, ctx = state, control.origin, control.ctx
        stages = {(s.grid, t.unit): s for s in plan.stages for t in (*s.sends, *s.receives)}
        own = [f.place for (_, i), s in stages.items() for f in ctx.carried(s, i, WEIGHTS)]
        every = (chunk for grid, i in stages for chunk in ctx.grid(grid).by_unit[i])
        self._snapshot = control.values.snapshot(WEIGHTS, every, own)

    def apply(self) -> None:
        """Put them back, also in a later view."""
        engine, memory = self._engine, self._control.values.memory
        memory.load([WEIGHTS])
        self._snapshot.restore()
        memory.save([WEIGHTS])
        engine.state = engine.method.regrouped(self._state, len(engine.cluster.nodes))
        self._control.origin = self._origin or self._control.origin


class KeepingNodes(ElasticNodes):
    """The membership for a method with ``surviving`` arrays; see ``ElasticNodes``."""

    keeps_state = True

    def __init__(
        self, membership: Membership, context_in: ContextInView, lasting_wire: Wire
    ) -> None:
        super().__init__(membership, context_in, lasting_wire)
        # All ranks that enter a view have the same ``_confirmed``, and go on from there.
        self._confirmed = Copied(frozenset() if membership.joining else self._view.ranks)
        self._copied = self._copied_before_round = self._confirmed
        self._awaited: Update | None = None
        self._piece: Piece | None = None
        self._joined, self._rounds_left = 0, ROUNDS

    def attach(self, engine: Engine, control: EngineControl) -> None:
        """No transaction can have been completed without this rank."""
        self.engine, self._control, self._state_before_round = engine, control, engine.state
        control.skip_to(self._view.start.rounds)
        self._membership.position = self._position

    @property
    def counters(self) -> tuple[Any, ...]:
        """With the method's state."""
        return *super().counters, asdict(self.engine.state)

    def join_at(self, reductions: int, *more: Any) -> None:
        """See ``counters``."""
        super().join_at(reductions)
        self.engine.state = restored(self.engine.state, *more)

    def _regroup(self, ctx: RankContext, *, together: bool) -> None:
        control = self._control
        control.set_context(ctx, keep_state=True)
        control.skip_to(self._view.start.rounds)
        self._awaited, self._piece, self._rounds_left = None, None, ROUNDS
        if self._joined != self._view.joined:
            self._joined, self._confirmed = self._view.joined, Copied(self._confirmed.holders)
            # New ranks have no pending rounds. A view without them may be missed, and drops none.
            self.engine.continue_at(self.reductions, begun=control.method_has_begun)
        self._copied = self._copied_before_round = self._confirmed
        ctx.report_transfer(COPYING, 0, 0)  # The new machine may have been lost.

    # The points of a round ---------------------------------------------------------------------

    def may_start(self, number: int) -> bool:
        """A transaction begins after the step."""
        return False

    def begin_round(self, number: int) -> Steps:
        """An exact mean needs the whole state on new nodes."""
        yield from self._take_piece()
        skipped = number < self._view.start.rounds
        if self.catching_up and not skipped and self.engine.plan(number).blocking:
            yield from self._catch_up()
        yield from super().begin_round(number)
        self._state_before_round, self._copied_before_round = self.engine.state, self._copied

    def apply_update(self, update: Update, steps: Steps) -> Steps:
        """Apply a round on all survivors, or on none."""
        yield from self._take_piece()
        if update.plan.sparse:
            yield from self._commit_messages(update)
            yield from self._within_node(steps)
        elif update.plan.stages:
            yield from self._apply_mean(update.plan, steps)
        else:
            yield from steps

    def end_round(self, number: int) -> Steps:
        """Let the next piece for new nodes travel during the step."""
        if self.catching_up and number >= self._view.start.rounds:
            ahead = range(1, self._rounds_left)
            means = (i for i in ahead if self.engine.plan(number + i).blocking)
            self._send_piece(next(means, self._rounds_left))
        yield from ()

    def after_drain(self) -> Steps:
        """Afterwards all nodes have the same state."""
        yield from self._take_piece()
        yield from self._catch_up()
        if self._copied != self._confirmed:  # No round may follow that would confirm it.
            yield from self.transaction(())
            self._confirmed = self._copied_before_round = self._copied

    def before_mean(self) -> None:
        """Copy all weights and arrays."""
        ctx = self._control.ctx
        everything = exact_mean(0, ctx.node, len(ctx.cluster.nodes))
        self._if_dropped.append(
            Undo(self.engine, self._control, everything, self.engine.state).apply
        )

    # Sparse rounds -----------------------------------------------------------------------------

    def _commit_messages(self, update: Update) -> Steps:
        """Commit once the whole node has its messages, so that it can pass them all on."""
        self._awaited = update
        yield from update.wait_for_messages()
        self._awaited = None
        self._transactions.keep(update.copy_result())
        yield from update.wait_for_siblings()
        yield from self._transactions.wait_for_decision()
        self._transactions.commit()
        self._confirmed = self._copied_before_round

    def _missing_result(self) -> Missing | None:
        update = self._awaited or self._control.delayed_update
        if update is None or update.arrived or not update.plan.sparse:
            return super()._missing_result()
        return Missing(update.sizes_from, update.supply)

    # Dense rounds ------------------------------------------------------------------------------

    def _apply_mean(self, plan: Round, steps: Steps) -> Steps:
        """Run an exact mean, which is never delayed, and commit it without waiting for others."""
        engine, control, ctx = self.engine, self._control, self._control.ctx
        self._repeat_if_dropped(plan.number, engine.pending + 1)
        self._if_dropped.append(Undo(engine, control, plan, self._state_before_round).apply)

        def take(results: Mapping[int, Bytes]) -> None:
            # The survivor has the mean of this rank's part too, so only copies are missing here.
            self._take_mean(WEIGHTS, results)
            self._confirmed = self._copied_before_round
            engine.state = engine.method.finish(engine.state, plan, np.empty(0), {})
            self._if_dropped += [partial(self._replicate, ctx, plan), forget_origin]

        def forget_origin() -> None:
            control.origin = 0.0

        self._await_mean(take)
        yield from steps
        yield from self._commit_mean(WEIGHTS)
        self._confirmed = self._copied_before_round
        self._replicate(ctx, plan)

    def _replicate(self, ctx: RankContext, plan: Round) -> None:
        """Let the method bring its arrays up to date where other nodes have computed the mean."""
        last = plan.stages[-1]
        for transfer in last.receives if last.rule == "copy" else ():
            for chunk in ctx.chunks(last.grid, transfer.unit):
                with ctx.values.opened(chunk) as slots:
                    self.engine.method.replicate(slots)

    # New nodes ---------------------------------------------------------------------------------

    def average_with_new_nodes(self) -> Steps:
        """No mean: a new node begins with the weights that it has fetched, as does a lonely one."""
        if self._transactions.behind and self._membership.view.joined != self._view.joined:
            yield from self.engine.finish_in_flight()  # ``staleness`` has let this node lag.
        self._enter_newest_view()
        if not (self._trained or self.engine.alone):
            if edits := self.engine.edits:  # Steps that were taken alone are no edit.
                edits.restore({})
            self._control.apply_action(Action("begin", self.engine.number))
            self._control.origin, self._trained = 0.0, True

    def reduced_alone(self) -> None:
        """Without rounds, the arrays fall behind the weights."""
        super().reduced_alone()
        self._trained = False

    @property
    def _new(self) -> list[int]:
        """The nodes that do not have all of the state yet; the oldest one has what there is."""
        holders = self._copied.holders
        return [i for i, node in enumerate(self._view.nodes) if i and node[0] not in holders]

    @property
    def catching_up(self) -> bool:
        """Whether there are such nodes."""
        return bool(self._new)

    def _send_piece(self, rounds: int) -> None:
        """Start the next piece, of a size with which all is sent in so many rounds."""
        nbytes, start = self.engine.layout.nbytes, self._copied.nbytes
        self._control.ctx.report_transfer(COPYING, start, nbytes)
        size = max(SMALLEST_PIECE, -(-(nbytes - start) // rounds))
        stop = min(nbytes, start + -(-size // ALIGN) * ALIGN)
        self._piece = Piece(self._control, self.engine.method.surviving, self._new, start, stop)
        self._rounds_left = max(1, rounds - 1)

    def _take_piece(self) -> Steps:
        piece, self._piece = self._piece, None
        if piece is None:
            return
        # A rank that is behind must get on to its round, and the other end may have been lost.
        yield from piece.wait(give_up=lambda: self._transactions.behind)
        yield from self._within_node(piece.apply())
        if piece.is_applied:
            is_last = piece.stop == self.engine.layout.nbytes
            self._copied = Copied(self._view.ranks if is_last else self._copied.holders, piece.stop)
            if is_last:
                self._control.ctx.report_transfer(COPYING, piece.stop, piece.stop)

    def _catch_up(self) -> Steps:
        """Send all that is left now; the stall timeout counts from the last piece."""
        while self.catching_up:
            yield from self._transactions.wait_for_decision()  # A sibling may be in a new view.
            self._send_piece(min(self._rounds_left, AT_ONCE))
            for subject in self._take_piece():
                yield Progressing(subject.facts, lambda: self._copied.nbytes)
