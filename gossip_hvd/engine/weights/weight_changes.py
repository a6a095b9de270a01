"""Keeps a method's state in step with weights that change from outside: edits, loads, broadcasts.

The rule is in ``methods/contract.py``. ``edits.py`` has the heuristics by which an edit is noticed,
and ``loads.py`` those for delayed and quantized rounds, which depend on earlier weights too.

The samples for ``loads.py`` cost a step on a GPU no wait of their own. The one behind the rounds is
read only when the next one is compared with it, and that one is queued before the host waits for
the end of backward.
"""

from __future__ import annotations

from collections.abc import Callable

from gossip_hvd import messages
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.arithmetic.chunks import narrow_slots
from gossip_hvd.engine.loop_checks import LoopChecks
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.weights.edits import Edits, clears_pruned, places_in, sample_of
from gossip_hvd.engine.weights.lead import Lead
from gossip_hvd.engine.weights.loads import LoadDetector, depends_on_earlier_weights
from gossip_hvd.methods.contract import StepFactors
from gossip_hvd.methods.plan import WEIGHTS

Sample = Callable[[], Array]
"""Returns the weights as they were when it was made; it may have to wait for a GPU."""


class WeightChanges:
    """Is told whenever the optimizer or the library changes the weights, and notices all else.

    Args:
        rounds: of the engine.
        checks: warns of frequent restarts.
        tuned: whether the library chooses timing and wire, so that the program cannot know them.

    Attributes:
        lead: of the weights over the replica; it does nothing for a method without one.
        edits: follows a sample of the weights; None if the method keeps only differences of nodes.
    """

    def __init__(self, rounds: RoundRunner, checks: LoopChecks, *, tuned: bool = False) -> None:
        self._rounds, self._checks, self._tuned = rounds, checks, tuned
        self.reset()

    def reset(self) -> None:
        """Forget all weights that have been seen."""
        rounds = self._rounds
        self._values = rounds.ctx.values
        self.edits = Edits.of(rounds.method, rounds.ctx.layout)
        self._overwritten: list[tuple[Chunk, Array]] = []
        self._shares_broadcast = False
        self.lead = Lead(self._values, rounds.method.needs.lead)
        self._places: list[Array] = []
        self.forget_history()

    def forget_history(self) -> None:
        """Recognise no load by the weights that have been seen so far."""
        self._loads: LoadDetector | None = None
        self._unnoted: tuple[Sample, bool] | None = None  # what ``mixed`` has seen, and ``or_back``
        self._of_reduction: Sample | None = None

    def replaced(self) -> None:
        """Forget how far apart the nodes' old weights were; the next round travels in full.

        A round that backward has begun keeps the distances with which it began.
        """
        ctx = self._rounds.ctx
        ctx.distances = ctx.distances.unknown()
        self._unnoted = self._of_reduction = None
        if self._loads:
            self._loads.note_replaced()

    @property
    def step_factors(self) -> StepFactors | None:
        """Those of the step that is under way; None if the method uses no lead now."""
        rounds = self._rounds
        if rounds.alone or not rounds.scheduler.begun:
            return None
        return rounds.method.step_factors(rounds.state, max(0, rounds.scheduler.reductions - 1))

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

    def before_reduced(self) -> None:
        """Start to take the sample that ``notice_edit`` needs when this reduction has ended."""
        self._of_reduction = self._sample_for_loads()

    def notice_edit(self, replaced: Callable[[], None], *, ends_reduction: bool = False) -> None:
        """Call ``replaced`` if the program has edited the weights: the method must start again."""
        self.lead.cancel()
        sample, self._of_reduction = self._of_reduction if ends_reduction else None, None
        self._notice_load(sample or self._sample_for_loads(), replaced)
        if not (self.edits and (now := self._sample()) is not None):
            return
        if self.edits.undid_average(now)[0] and self.step_factors:
            self.lead.merge_undone()
        if not self.edits.notice(now)[0]:
            return
        rounds = self._rounds
        messages.detail(
            f"rank {rounds.ctx.rank}: the program has changed the weights before round "
            f"{rounds.scheduler.reductions}, so method {rounds.method.name!r} starts again from "
            "them."
        )
        self._checks.note_restart()
        replaced()

    def _notice_load(self, sample: Sample | None, replaced: Callable[[], None]) -> None:
        """Keep earlier weights from affecting those that the program has loaded or pruned."""
        if sample is None or self._loads is None:
            return
        now = sample()  # The later one first, so that one wait is enough.
        self._note_mixed_weights()
        rounds, found = self._rounds, self._loads.check(now)
        if found == "load":
            messages.detail(
                f"rank {rounds.ctx.rank}: the program has loaded weights before round "
                f"{rounds.scheduler.reductions}, so the exchange in flight is left out."
            )
            replaced()
        elif found == "pruning" and rounds.flying:
            rounds.forget()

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
        changes, self._of_reduction = self._values.deferred is None, None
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
        self._note_mixed_weights()
        sample, self._of_reduction = self._sample_for_loads(), None
        self._unnoted = None if sample is None else (sample, or_back)
        if self.edits and (now := self._sample()) is not None:
            self.edits.mixed(now, or_back=or_back)

    def _note_mixed_weights(self) -> None:
        if self._unnoted and self._loads:
            sample, or_back = self._unnoted
            self._loads.note_weights(sample(), or_back=or_back)
        self._unnoted = None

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
        self.mixed()

    def _sample_for_loads(self) -> Sample | None:
        """Sample the weights for a detector that exists from now on; None if none is needed."""
        rounds, ctx, found = self._rounds, self._rounds.ctx, None
        how = {"delayed": rounds.scheduler.delayed, "quantized": bool(narrow_slots(ctx.wire_dtype))}
        if (
            depends_on_earlier_weights(rounds.method, **how)
            and ctx.layout.nbytes
            and not rounds.alone
        ):
            if not self._places:  # A memory keeps its indices for the list that it was given last.
                sizes = [field.size for field in ctx.layout.fields]
                self._places = self.edits.places if self.edits else [*map(places_in, sizes)]
            if ctx.values.device:
                found = ctx.values.device.start_sample(self._places)
            elif (now := sample_of(ctx.values.memory, ctx.layout, self._places)) is not None:
                found = now.copy
        if found is None:
            self._unnoted = None
        eager = self._tuned or how["quantized"]
        self._loads = None if found is None else self._loads or LoadDetector(eager=eager)
        return found

    def _sample(self) -> Array | None:
        """Of the program's weights, as one row; None if no edits are looked for now."""
        ctx, edits = self._rounds.ctx, self.edits
        if edits is None or self._rounds.alone:
            return None
        if (found := sample_of(ctx.values.memory, ctx.layout, edits.places)) is None:
            edits.restore({})
            return None
        return found[None]
