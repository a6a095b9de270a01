"""``same_batch`` for a program's own loop: a batch sampler that divides one machine's batches.

The sampler runs ahead of the loop when workers prefetch. So it keeps the plan of each pass that it
has yielded, and counts backward passes to know which of them the program is working on. In the
first pass, and when a machine has joined, the ranks meet to find the first step that none of them
has prefetched. A machine that has joined computes stand-in rows with the weight 0 until then.

If an accumulating loop has a single row for a GPU, its first pass also shows whether batch norm can
train on that. If not, the ranks meet again, give what they have yielded the weight 0, and repeat
the step in whole passes.
"""

from __future__ import annotations

import math
import random
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from gossip_hvd import messages
from gossip_hvd.anywhere.data.batch_norms import BatchNorms
from gossip_hvd.anywhere.data.batch_sampler import DividedBatchSampler
from gossip_hvd.anywhere.data.random_state import noise_key, seed_noise
from gossip_hvd.anywhere.data.same_batch_option import wants_same_batch
from gossip_hvd.anywhere.data.short_step import divide_among_ranks, exceeds_shares
from gossip_hvd.anywhere.data.skipped_batches import REMOVE_ROWS, warn_of_partial_skip
from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.job import session
from gossip_hvd.job.batches import step_planner
from gossip_hvd.job.batches.sample_weight import SAMPLER, CountedPosition
from gossip_hvd.job.batches.shares import Batching, Division, Nodes
from gossip_hvd.job.batches.speeds import declared_speed, gather_settings, mistake_in
from gossip_hvd.job.batches.step_division import (
    NAME,
    StepDivision,
    StepShape,
    gradient_weight,
    require_same_step,
)
from gossip_hvd.job.batches.step_planner import Gathering, PrefetchPlanner
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.data.epochs import Order, micro_batches
from gossip_hvd.torch.core.device.cuda import has_room_for
from gossip_hvd.torch.core.hooks.wrapped import weakly

TO_DIVIDE_PASSES = (
    "accumulate at least {} batches under a trainer, or by accelerator.accumulate in a plain loop "
    "over prepare_divided with divide_passes=True"
)

TO_OPT_IN = "call prepare_divided with divide_passes=True"

SAME_PLACES = (
    f"With {NAME}, all machines must take the same batches from the batch sampler. Call set_epoch "
    "and begin_at alike on all machines, and skip no batch on one of them only."
)


class PlannedPass(NamedTuple):
    """A pass that the sampler has planned for this rank.

    Attributes:
        step: the number of its step among those of this loop.
        division: of that step.
        parts: by machine, the fraction of the step that counts; see ``gradient_weight``.
        share: with this factor, the losses of all machines add up to one machine's.
        place: describes the step's rows and shares; equal on all ranks.
        ends_step, is_short: whether it is the step's last pass, and the step has fewer rows.
        rows: how many this rank computes in it.
    """

    step: int
    division: StepDivision
    parts: dict[int, float]
    share: float
    place: str
    ends_step: bool
    is_short: bool
    rows: int


class Prefetched(NamedTuple):
    """What a rank says at a meeting.

    Attributes:
        machine: the number of its machine's first rank.
        has_met: whether it has been at a meeting before.
        steps, skipped: the unfinished steps that it has yielded, and how many the loop has skipped.
        counts_batches: whether its loop ends a step by its own count, and so needs all passes.
        needs_two_rows: whether its batch norm layers fail on a single row; None if that is unknown.
        can_repeat: whether it can still take back the step of its first pass.
    """

    machine: int
    has_met: bool
    steps: int
    skipped: int
    counts_batches: bool
    needs_two_rows: bool | None
    can_repeat: bool


class SameBatchSampler(DividedBatchSampler):
    """Yields this rank's part of the batches that it would have on one machine.

    It has the arguments of ``DividedBatchSampler``, and its ``division`` is that of one machine.

    Args:
        passes: the batches of an optimizer step, if the caller can end a step after any of them.
        divide_passes: whether the machines then divide these also where they could divide rows.
            The loop gets fewer batches than the sampler's length.

    Raises:
        ConfigError: on every rank, if the machines' steps differ in size or cannot be divided.
    """

    _position: _PlannedPosition | None

    def __init__(
        self, *arguments: Any, passes: int = 0, divide_passes: bool = False, **options: Any
    ) -> None:
        self._passes = passes
        self._can_end_steps = bool(passes)
        self._prefers_passes = bool(divide_passes)
        self._has_begun = False
        self._has_met = False
        self._counts_batches = not passes
        self._newcomers: set[int] = set()
        self._first_common_step = 0
        self._history = 0  # a hash of the rows and shares of all steps since then
        self._clock = math.inf
        self._watched: tuple[_PlannedPosition, PlannedPass] | None = None  # until the next meeting
        self._needed_two_rows = False  # before the first common step
        super().__init__(*arguments, **options)
        self._weight.before_step = weakly(self.count_batches), self._planner.begin_step

    def _agree(
        self, length: int, limit: Batching, common: dict[str, Any], speed: Any, **_: Any
    ) -> Division:
        current = session.current()
        ranks = len(current.node_ranks)
        self._machine, self._rank = self._weight.place_of(self._rank)
        self._noise_key: tuple[int, int] | None = noise_key(self._rank)
        self._passes = self._passes or limit.accumulation
        own = {
            "shape": [ranks, limit.batch_size, self._passes],
            "GPUs": torch.cuda.device_count() if ranks == 1 else 1,
            "machine": self._machine,
            "speed": declared_speed(speed),
            "joins": current.roster.joins,
        }
        common = {"the length of the data set": length, "drop_last": self.drop_last, **common}
        common["divide_passes"] = self._prefers_passes
        what = f"the batch sampler with {NAME}"
        every = gather_settings(what, common, own, mistake_in(limit, speed))
        self._machines = {one["machine"]: one for one in every}
        first = self._choose_division()
        first.require_divisible(TO_DIVIDE_PASSES)
        self._first = first
        self._planner = PrefetchPlanner(
            first,
            self._machine,
            follows_speeds=not any(one["speed"] for one in every),
            window=1,
            advice=SAME_PLACES,
            has_room_for=has_room_for,
        )
        self._planner.joins = every[0]["joins"]  # A machine that has returned knows of its join.
        self._weight.accumulation_differs |= len({one.passes for one in first.shapes.values()}) > 1
        self._weight.divides_data = True
        self._weight.same_batch = True
        self._weight.timers.add(self)  # Backward waits for the GPU, so that steps can be timed.
        self._weight.use(SAMPLER, is_uneven=len(every) > 1)
        alone = Division(length, (limit,) * ranks, self.drop_last, borrows=False)
        self._last_rows = 0 if self.drop_last else length % alone.step_size
        return alone

    @property
    def _norms(self) -> BatchNorms:
        return self._weight.batch_norms or BatchNorms()

    def _choose_division(self, *, needs_two_rows: bool = False) -> StepDivision:
        """Divide rows wherever that is possible, since only then does the loop get every batch."""
        by_rows = _first_division(self._machines, may_divide_passes=False)
        if not self._can_end_steps:
            return by_rows
        by_passes = _first_division(self._machines, may_divide_passes=True)
        has_enough_rows = _has_rows_for_all_ranks(by_rows.shapes)
        has_enough_rows &= not (needs_two_rows and by_rows.has_single_rows)
        return by_passes if self._prefers_passes or not has_enough_rows else by_rows

    def _begin(self) -> None:
        """Plan the first steps, once; the model is known only when the loop begins."""
        if self._has_begun:
            return
        self._has_begun = True
        norms = self._norms
        first = self._choose_division(needs_two_rows=norms.are_known and norms.need_two_rows)
        self._first = first
        # Only the first pass shows whether the loop lets the caller end its steps.
        self._planner.plan(replace(first, is_whole=first.is_whole or first.divides_passes), 0)
        if not first.divides_passes:
            self._announce(first)

    def _announce(self, division: StepDivision) -> None:
        division.require_divisible(TO_DIVIDE_PASSES)
        text = division.describe(self._machine)
        if division.divides_passes and len(division.shapes) > 1:
            text += " The loop gets only this machine's batches, fewer than len(loader)."
        if self._last_rows:
            text += f" Without drop_last=True, an epoch ends with {self._last_rows} rows."
        screen.tell_at_start("batch", text)
        could_opt_in = replace(division, may_divide_passes=not self._counts_batches).divides_passes
        advice = TO_OPT_IN if could_opt_in else TO_DIVIDE_PASSES
        if warning := division.assumption(advice, self._weight.has_batch_norm):
            messages.warn("assumed batch", f"Warning: {warning}", where="machine")

    # Batch norm --------------------------------------------------------------------------------

    def _depends_on_batch_norm(self) -> bool:
        """Return whether the plan depends on what is not yet known of the batch norm layers."""
        if self._norms.are_known or not (self._norms.exist and self.steps):
            return False
        last_step = range(self.steps - 1, self.steps)
        splits_last_step = exceeds_shares(self._first, self.division, last_step)
        return splits_last_step or self._can_avoid_single_rows()

    def _can_avoid_single_rows(self) -> bool:
        if self._counts_batches or not self._first.has_single_rows:
            return False
        return self._choose_division(needs_two_rows=True).divides_passes

    def _watch_batch_norm(self, planned: PlannedPass) -> None:
        """Watch the pass that begins, if it is the first, or if its single rows are given up."""
        if self._watched:
            self._norms.watch(tolerate_one_value=self._can_avoid_single_rows())
        elif planned.division.has_single_rows and self._planner.newest.divides_passes:
            self._norms.watch(tolerate_one_value=True)
        else:
            self._norms.stop()

    def _report_on_batch_norm(self) -> tuple[bool | None, bool]:
        """Return ``needs_two_rows`` and ``can_repeat`` of ``Prefetched``."""
        if self._watched is None:
            return self._norms.need_two_rows if self._norms.are_known else None, False
        position, first = self._watched
        self._watched = None
        is_open = position is self._position and not (position.is_exhausted or first.ends_step)
        return self._norms.would_fail(first.rows), is_open

    def _agree_on_batch_norm(self, ranks: Sequence[Prefetched]) -> None:
        norms = self._norms
        self._needed_two_rows = norms.need_two_rows
        if seen := [one.needs_two_rows for one in ranks if one.needs_two_rows is not None]:
            norms.need_two_rows = any(seen)
            norms.are_known = True
            self._first = self._choose_division(needs_two_rows=norms.need_two_rows)

    def _announce_whole_passes(self, division: StepDivision, *, repeats: bool) -> None:
        messages.show(
            "A batch norm layer cannot train on a single row, so the machines take whole batches, "
            "which is right for any loss.",
            where="machine",
        )
        if not repeats:
            messages.warn(
                "batch normalization",
                "Warning: that layer uses its running statistics for the batches that are already "
                f"loaded. To avoid that, {TO_OPT_IN}.",
                where="machine",
            )
        self._announce(division)

    # Meetings ----------------------------------------------------------------------------------

    def count_batches(self) -> None:
        """Note that the loop counts batches, and needs all passes; all ranks call between steps."""
        self._counts_batches = True
        self._meet_newcomers()

    def _meet_newcomers(self) -> None:
        current = session.current()
        if self._planner.joins != current.roster.joins and not current.roster.is_joining:
            self._meet()

    def _meet(self, *, skipped: int = 0) -> bool:
        """Divide among the machines that take part, from the first step that none has yielded.

        Returns:
            Whether the present step begins again instead, so that its gradients must be dropped.
        """
        self._begin()
        planner = self._planner
        position = self._position
        ahead = position.unfinished_steps if position else 0
        on_norms = self._report_on_batch_norm()
        mine = Prefetched(
            self._machine, self._has_met, ahead, skipped, self._counts_batches, *on_norms
        )
        with session.current().patient():
            machines = Gathering(mine).wait()
        every = [one for ranks in machines.values() for one in ranks]
        older = [one for one in every if one.has_met] or every
        if position and (skipped := max(one.skipped for one in every)):
            position.move_to(position.done + skipped * self._passes)
        first = planner.steps + max(one.steps for one in older) - skipped
        self._history = 0
        self._newcomers = machines.keys() - {one.machine for one in older}
        for planned in position.planned.values() if position else ():
            planned.parts.update(dict.fromkeys(self._newcomers, 0.0))
        if self._newcomers:
            random.seed(repr(machines) + f"{session.current().roster.joins}")
        self._counts_batches = any(one.counts_batches for one in older)
        divided_rows = not self._first.divides_passes
        self._agree_on_batch_norm(older)
        division = self._first.among(machines)
        if self._counts_batches:
            division = replace(division, may_divide_passes=False)
        gives_up_rows = divided_rows and self._first.divides_passes and division.divides_passes
        repeats = gives_up_rows and all(one.can_repeat for one in every)
        if repeats and position:
            position.repeat_step()
            first = planner.steps
        if gives_up_rows:
            self._announce_whole_passes(division, repeats=repeats)
        elif not (divided_rows or self._has_met):
            self._announce(division)
        self._has_met = True
        self._first_common_step = first
        planner.plan(division, first)
        planner.begin_windows(first)
        planner.measure_whole_steps(after=max(planner.steps, first - 1))
        return repeats

    # Yielding ----------------------------------------------------------------------------------

    def _new_position(self, index: int) -> CountedPosition:
        self._begin()
        planner = self._planner
        if self._has_met and self._counts_batches and planner.newest.may_divide_passes:
            divided_passes = planner.newest.divides_passes
            planner.plan(replace(planner.newest, may_divide_passes=False), planner.steps)
            if divided_passes:
                self._announce(planner.newest)
        if self._noise_key and (self._machine or self._noise_key[1]):
            seed_noise(int(torch.randint(2**31, (), device="cpu")), self._machine, self._noise_key)
        self._noise_key = None
        if self._weight.step is None and self._depends_on_batch_norm():
            self._norms.watch()
        return _PlannedPosition(self.division, self._machine, index, self._end_pass)

    def _rows_of(self, position: Any, order: Order, steps: range) -> Iterator[list[int]]:
        width = self._passes // self.accumulation  # Accelerate's batches each count as a step.
        starts = range(steps.start - steps.start % width, steps.stop, width)
        earlier = position.steps
        while position.steps - earlier < len(starts):
            self._meet_newcomers()
            start = starts[position.steps - earlier]
            together = range(max(start, steps.start), min(start + width, steps.stop))
            for batch in self._plan_step(position, order, together):
                if position.fetched not in position.planned:  # The step has been taken back.
                    break
                yield batch

    def _plan_step(self, position: _PlannedPosition, order: Order, steps: range) -> list[list[int]]:
        """Return this rank's batches in an optimizer step, which has these steps of the sampler."""
        alone = self.division
        number = self._planner.steps + position.unfinished_steps
        division = self._planner.division(number)
        is_common = number >= self._first_common_step
        absent = set() if is_common else self._newcomers
        if len(self._weight.nodes) == 1:  # Nobody else has to agree.
            division = division.among([self._machine])
        rows = order[alone.span(steps[0]).start : alone.span(steps[-1]).stop]
        is_short = len(rows) < division.rows
        by_ranks = division.divides_by_ranks and not division.is_whole
        if is_short:
            needs_two_rows = self._norms.need_two_rows if is_common else self._needed_two_rows
            by_ranks = not needs_two_rows and exceeds_shares(division, alone, steps)
        if by_ranks:
            own = divide_among_ranks(division, alone, order, steps, (self._machine, self._rank))
        else:
            own = self._own_passes(division, order, steps, rows)
        equal = dict.fromkeys(division.parts, 1 / len(division.parts))
        parts = (equal if division.is_whole else division.parts) | dict.fromkeys(absent, 0.0)
        place = f"{zlib.crc32(rows.tobytes())} {parts}"
        for nth, (batch, share) in enumerate(own):
            ends_step = nth == len(own) - 1
            planned = PlannedPass(
                position.steps, division, parts, share, place, ends_step, is_short, len(batch)
            )
            position.planned[position.fetched + nth] = planned
        position.steps += 1
        return [batch for batch, _ in own]

    def _own_passes(
        self, division: StepDivision, order: Order, steps: range, rows: Order
    ) -> list[tuple[list[int], float]]:
        """Return this rank's batches of a step's rows, each with ``PlannedPass.share``."""
        alone = self.division
        is_short = len(rows) < division.rows
        if is_short:
            batches = [*micro_batches(order, steps, lambda _: alone, self._rank, self.batch_size)]
        else:
            batches = rows.reshape(self._passes, -1, self.batch_size)[:, self._rank].tolist()
        everyone = [range(len(alone.ranks))]
        weights = [weight for step in steps for weight in alone.weights(step, self._rank, everyone)]
        pieces = division.pieces(self._machine, [*map(len, batches)], is_last=is_short)
        return [(one.select(batches[one.number]), weights[one.number] * one.part) for one in pieces]

    # Training ----------------------------------------------------------------------------------

    def begin_pass(
        self, lookahead: int, *, is_usual: bool, zero_grad: Callable[[], None]
    ) -> bool | None:
        """Return whether the caller must end a step with this pass; None if it counts by itself.

        Args:
            lookahead: how many batches the loader has taken when it yields its first one. If it
                has taken more before the first pass, the program has resumed by skipping them.
            is_usual: whether there is one optimizer, which steps at the end of an epoch.
            zero_grad: drops the gradients that this optimizer has accumulated.
        """
        position = self._position
        if position is None or position is not self._weight.position:
            return None
        if position.batch == position.done:
            self._warn_of_skip(position.planned[position.done])
        position.leave_batch()
        if position.done not in position.planned:
            return None
        if not self._has_met:
            self._counts_batches |= not is_usual
            skipped = position.fetched - position.done - lookahead
            self._meet(skipped=skipped // self._passes if skipped > 1 else 0)
            if self._depends_on_batch_norm() and not self._newcomers:
                self._watched = position, position.planned[position.done]
        elif self._watched and self._meet():
            zero_grad()
        self._watch_batch_norm(position.planned[position.done])
        may_divide_passes = self._planner.newest.may_divide_passes
        if self._passes == 1 or (self._counts_batches and not may_divide_passes):
            return None
        position.batch = position.done
        if not may_divide_passes:
            return None
        self._planner.ahead = max(self._planner.ahead, lookahead)  # A share may become one pass.
        return position.planned[position.done].ends_step

    def _warn_of_skip(self, planned: PlannedPass) -> None:
        if len(planned.division.shapes) > 1 and not planned.division.divides_passes:
            warn_of_partial_skip(
                "this machine's loop has taken a batch without a backward pass, as if to skip it",
                REMOVE_ROWS,
            )

    def _end_pass(self, position: _PlannedPosition, planned: PlannedPass) -> None:
        """Time each step; all ranks are at the same point of their programs."""
        planner = self._planner
        if position.batch is None:  # Otherwise the batch may have further passes.
            self._norms.stop()
            if position.has_fallen_behind():
                self._warn_of_skip(planned)
        if not self._has_met:
            self._counts_batches = True
            self._watched = position, planned
            self._meet()
        elif planner.steps and self._weight.step is None:  # Another model has been attached.
            self._meet()
        self._meet_newcomers()
        planner.publish(planned.division)
        if not planned.ends_step:
            return
        now = step_planner.working_seconds()
        if is_common := planner.steps >= self._first_common_step:
            self._history = zlib.crc32(planned.place.encode(), self._history)
        is_usual = is_common and not planned.is_short
        planner.end_step(planned.division, now - self._clock if is_usual else None)
        self._clock = now
        planner.ahead = max(planner.ahead, position.unfinished_steps - 1)
        planner.report(f"rows and shares with the hash {self._history}")


class _PlannedPosition(CountedPosition):
    """A counted position in passes that each have a plan.

    Args:
        division, index: see ``Position``.
        machine: this rank's.
        end_pass: is called after each backward pass of the first optimizer.

    Attributes:
        planned: by their index, the passes that are not long over.
        steps: how many have been planned.
        batch: the index of the program's batch, if a caller tells it; any number of backward
            passes then count as one.
    """

    def __init__(
        self,
        division: Division,
        machine: int,
        index: int,
        end_pass: Callable[[_PlannedPosition, PlannedPass], None],
    ) -> None:
        super().__init__(division, machine, index, "micro-batch")
        self.planned: dict[int, PlannedPass] = {}
        self.steps = 0
        self.batch: int | None = None
        self._end_pass = end_pass
        self._first_optimizer: object = None
        self._prefetched: int | None = None

    @property
    def shares(self) -> tuple[int, ...]:
        """None, since the planner publishes them."""
        return ()

    @property
    def done(self) -> int:
        """The index of the first pass that is not complete."""
        return self._index + self._passes[self._first_optimizer]

    @property
    def unfinished_steps(self) -> int:
        """How many steps are planned and not complete."""
        return self.steps - self.planned[self.done].step if self.done in self.planned else 0

    def weight(self, nodes: Nodes, optimizer: object = None) -> float:
        """See ``Position.weight``."""
        if self.batch is None and self._is_over(optimizer):
            return 1.0
        planned = self._pass_of(optimizer)
        return planned.share * gradient_weight(planned.parts, self._rank, nodes)

    def backward_ended(self, optimizer: object) -> str:
        """Count the pass."""
        if self.batch is not None and self.done > self.batch:
            return ""
        if self._first_optimizer is None:
            self._first_optimizer = optimizer
        if optimizer == self._first_optimizer and not self._is_over(optimizer):
            self._end_pass(self, self._pass_of(optimizer))
            self.planned.pop(min(self.done, self.fetched - 1) - 1, None)
        return super().backward_ended(optimizer)

    def has_fallen_behind(self) -> bool:
        """Return whether more batches await a backward pass than were prefetched at first."""
        waiting = self.fetched - self.done
        self._prefetched = self._prefetched or waiting
        return waiting > self._prefetched

    def leave_batch(self) -> None:
        """Count ``batch`` as done, also if it has had no backward pass."""
        if self.batch == self.done:
            self._end_pass(self, self.planned[self.done])
            self.move_to(self.done + 1)
        self.batch = None

    def repeat_step(self) -> None:
        """Plan again from the start of the present step; what has been yielded gets no weight."""
        self.steps = self.planned[self.done].step
        self.planned = {
            index: one._replace(step=self.steps, share=0.0, ends_step=False)
            for index, one in self.planned.items()
            if index < self.fetched
        }

    def _pass_of(self, optimizer: object) -> PlannedPass:
        index = self.index(optimizer) if self.batch is None else self.batch
        return self.planned.get(index) or self.planned[self.fetched - 1]


def _has_rows_for_all_ranks(shapes: Mapping[int, StepShape]) -> bool:
    """Return whether every rank of the job can have rows of every batch, in one proportion."""
    passes = math.lcm(*(shape.passes for shape in shapes.values()))
    ranks = sum(shape.ranks for shape in shapes.values())
    return all(
        shape.rows >= passes * ranks and shape.rows % (passes * shape.ranks) == 0
        for shape in shapes.values()
    )


def _first_division(machines: Mapping[int, Any], *, may_divide_passes: bool) -> StepDivision:
    """Return the division by the settings that the machines have gathered."""
    shapes = {machine: StepShape(*one["shape"]) for machine, one in machines.items()}
    names = [f"machine {number}" for number in range(len(shapes))]
    require_same_step(dict(zip(names, shapes.values(), strict=True)), "the accumulation")
    speeds = {m: shapes[m].ranks * (one["speed"] or 1.0) for m, one in machines.items()}
    plain = StepDivision(
        shapes,
        speeds,
        may_divide_passes=may_divide_passes,
        has_declared_speeds=any(one["speed"] for one in machines.values()),
        is_aligned=setting("SHARES") == "aligned",
    )
    by_ranks = replace(plain, by_ranks=True)
    if by_ranks.divides_by_ranks and _has_rows_for_all_ranks(shapes) and not plain.is_aligned:
        # Units that are common to all batch sizes may be missing, or give a rank a larger batch.
        is_larger = (max(plain.batch_sizes(m)) > max(by_ranks.batch_sizes(m)) for m in shapes)
        if plain.units < len(shapes) or any(is_larger):
            return by_ranks
    # A single process may use DataParallel; respect that if the batch has room, and no share grows.
    spread = {m: shapes[m]._replace(devices=one["GPUs"] or 1) for m, one in machines.items()}
    division = replace(plain, shapes=spread)
    if division.units >= 2 * len(shapes) and (plain.is_aligned or division.parts == plain.parts):
        return division
    if plain.units >= len(shapes):
        return plain
    # Batch sizes without a common divisor train, but gain nothing.
    passes = math.lcm(*(shape.passes for shape in shapes.values()))
    return replace(plain, is_whole=plain.rows >= passes * sum(s.ranks for s in shapes.values()))


def batch_sampler_class(same_batch: bool | None) -> type[DividedBatchSampler]:
    """Return the batch sampler for a script's option ``same_batch``, or for that of ``run``."""
    return SameBatchSampler if wants_same_batch(same_batch) else DividedBatchSampler
