"""Keeps a method's state in step with weights that change from outside: edits, loads, broadcasts.

The rule is in ``methods/contract.py``; ``edits.py`` has the heuristics by which an edit is noticed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.edits import Edits, clears_pruned, sample_of
from gossip_hvd.engine.lead import Lead
from gossip_hvd.engine.notices import Notices
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.methods.contract import StepFactors
from gossip_hvd.methods.plan import WEIGHTS

log = logging.getLogger("gossip_hvd")


class WeightChanges:
    """Is told whenever the optimizer or the library changes the weights, and notices all else.

    Attributes:
        lead: of the weights over the replica; it does nothing for a method without one.
    """

    def __init__(self, rounds: RoundRunner, notices: Notices) -> None:
        self._rounds, self._notices = rounds, notices
        self.reset()

    def reset(self) -> None:
        """Forget all weights that have been seen."""
        rounds = self._rounds
        self._values, self._vectors = rounds.ctx.values, rounds.vectors
        self._edits = Edits.of(rounds.method, rounds.ctx.layout, reducer=rounds.vectors is not None)
        self._overwritten: list[tuple[Chunk, Array]] = []
        self._shares_broadcast = False
        self.lead = Lead(self._values, rounds.method.needs.lead)

    @property
    def step_factors(self) -> StepFactors | None:
        """Those of the step that is under way; None if the method uses no lead now."""
        rounds = self._rounds
        if rounds.alone or not rounds.scheduler.begun:
            return None
        return rounds.method.step_factors(rounds.state, max(0, rounds.scheduler.reductions - 1))

    @property
    def edits(self) -> Edits | None:
        """Follows a sample of the weights; None if the method keeps only differences of nodes."""
        if self._vectors is not self._rounds.vectors:  # The tuner has chosen another method.
            self.reset()
        return self._edits

    @property
    def edited(self) -> bool:
        """Whether the method's state may belong to other weights than this rank has now."""
        if self.edits is None or not self._rounds.scheduler.begun:
            return True
        now = self._sample()
        if now is None or not self.edits.known:
            return self._rounds.method.anchored
        return bool(self.edits.found(now, surely=False)[0])

    def changed_suddenly(self) -> bool:
        """Return whether the program has just edited the weights, however little."""
        now = self._sample() if self.step_factors else None
        return bool(self.edits and now is not None and self.edits.changed_suddenly(now)[0])

    def notice_edit(self, replaced: Callable[[], None]) -> None:
        """Call ``replaced`` if the program has edited the weights: the method must start again."""
        self.lead.cancel()
        if not (self.edits and (now := self._sample()) is not None):
            return
        if self.edits.undid_average(now)[0] and self.step_factors:
            self.lead.merge_undone()
        if not self.edits.notice(now)[0]:
            return
        rounds = self._rounds
        log.info(
            "gossip_hvd: rank %d: the program has changed the weights before round %d, so "
            "method %r starts again from them.",
            *(rounds.ctx.rank, rounds.scheduler.reductions, rounds.method.name),
        )
        self._notices.note_restart()
        replaced()

    def begun(self) -> None:
        """The method's state has begun with the present weights."""
        self.lead.clear()
        if self.edits and (now := self._sample()) is not None:
            self.edits.begins(now)
        if self._rounds.method.needs.shared and not self._rounds.alone:
            self._rounds.origin = self._values.checksum()

    def before_step(self) -> None:
        """The step's first exchange is to clear the method's arrays where weights are zero."""
        self._rounds.unpruned = clears_pruned(self._rounds.method)

    def after_update(self) -> None:
        """Add the lead to the weights that the optimizer has changed, unless that is done."""
        if self._rounds.scheduler.current_step is not None and (factors := self.step_factors):
            self.lead.add(factors)

    def after_step(self, rounds: Steps) -> Steps:
        """The optimizer has changed the weights; run the rounds of its step."""
        # Rounds on a copy change nothing: the next reduction looks for an edit.
        changes = self._values.deferred is None
        self.after_update()
        self.lead.cancel()
        if changes and self.edits and (now := self._sample()) is not None:
            self.edits.stepped(now, measures=not self.lead.shows_merge)
        self.lead.shows_merge &= self._rounds.scheduler.current_step is None
        yield from rounds
        if changes and WEIGHTS in self._rounds.method.writes:
            self.mixed()

    def between_steps(self, rounds: Steps, replaced: Callable[[], None]) -> Steps:
        """Run rounds that mix weights which the program may have edited; see ``notice_edit``."""
        self.notice_edit(replaced)
        yield from rounds
        self.mixed()

    def mixed(self, *, or_back: bool = False) -> None:
        """Rounds have changed them; ``or_back`` if the program may put the old ones back."""
        if self.edits and (now := self._sample()) is not None:
            self.edits.mixed(now, or_back=or_back)

    def made_equal(self, *, or_back: bool = False) -> None:
        """An average or a broadcast has given all nodes the same weights."""
        self.mixed(or_back=or_back)
        self._notices.note_equal_weights()

    def before_broadcast(self, *, goes_on: bool) -> None:
        """Keep the old weights for a method whose arrays go on; a shared model needs none."""
        values, method = self._values, self._rounds.method
        self._overwritten = []
        self._shares_broadcast = goes_on and bool(method.needs.shared)
        if goes_on and method.arrays and not self._shares_broadcast:
            values.memory.load([WEIGHTS])
            self._overwritten = [(c, values.of(WEIGHTS, c).copy()) for c in values.shard_chunks()]

    def after_broadcast(self) -> None:
        """Show the method old and new weights, as an average does."""
        rounds, old, self._overwritten = self._rounds, self._overwritten, []
        self.lead.clear()
        if self._shares_broadcast:
            self._shares_broadcast = False
            self._values.begin(rounds.method, rounds.state, rounds.number, alone=False)
        elif old:
            self._values.memory.load([WEIGHTS])
            self._values.overwritten(old, rounds.method, rounds.state, rounds.number)
        self.made_equal()

    def _sample(self) -> Array | None:
        """Of the program's weights, as one row; None if no edits are looked for now."""
        ctx, edits = self._rounds.ctx, self.edits
        if edits is None or self._rounds.alone:
            return None
        if (found := sample_of(ctx.values.memory, ctx.layout, edits.places)) is None:
            edits.restore({})
            return None
        return found[None]
