"""``same_batch`` for trainers: the job is the training that one machine would do.

Every machine's program makes all batches of a step, as it would alone, and computes a part of them.
A trainer's adapter calls:

    same_batch.begin_epoch(source)          # all machines take one random state
    same_batch.read_from(iter(loader))
    while step := same_batch.next_step():
        for own in step.own:
            with step.noise(own):
                loss = ...                  # of own.batch, scaled as the trainer does
            (loss * step.gradient_weight(own)).backward()
        optimizer.step()

When step t begins, each rank loads its part of step t + 1, and sends all others a ``Report`` on it.
The reports travel while step t computes, so no step begins with a barrier, except the one after a
whole step: it waits for the times, since equal shares may be far from right. The reports are an
operation of all ranks, so that all survivors of a loss read the same ones, and divide later steps
alike. This file has that protocol; ``job/batches/step_planner.py`` chooses the shares,
``step_reader.py`` loads a step, and ``step_weights.py`` weighs its passes.
"""

from __future__ import annotations

import itertools
import statistics
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from gossip_hvd import messages
from gossip_hvd.anywhere.data.fingerprint import Fingerprint, is_same_data
from gossip_hvd.anywhere.data.random_state import RandomState, noise_key
from gossip_hvd.anywhere.data.row_check import SEED_ADVICE, RowCheck, RowHashes, sum_hashes
from gossip_hvd.anywhere.data.skipped_batches import REMOVE_ROWS, warn_of_partial_skip
from gossip_hvd.anywhere.data.step_reader import Source, StepReader
from gossip_hvd.anywhere.data.step_weights import (
    LoadedStep,
    Report,
    Step,
    own_passes,
    pairs_passes,
)
from gossip_hvd.errors import ConfigError, GossipError
from gossip_hvd.job import session
from gossip_hvd.job.batches import step_planner
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.batches.speeds import declared_speed
from gossip_hvd.job.batches.step_division import NAME, StepDivision, StepShape, require_same_step
from gossip_hvd.job.batches.step_planner import Gathering, StepPlanner
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.device.cuda import has_room_for


class Introduction(NamedTuple):
    """What a rank tells the others at the start of an epoch, and when a machine has joined.

    Attributes:
        machine: the number of its machine's first rank in the division of the data.
        shape, fingerprint: see ``Source``.
        declared_speed: by ``GOSSIP_HVD_SPEED``, or None.
        speeds: those by which it has divided steps so far, as pairs of machine and speed.
        random_state: with which its epoch begins.
        is_within_epoch: whether it has trained on a part of this epoch.
    """

    machine: int
    shape: list[Any]
    fingerprint: Fingerprint
    declared_speed: float | None
    speeds: list[tuple[int, float]]
    random_state: str
    is_within_epoch: bool


class _ReportedStep(NamedTuple):
    """A step whose reports are on their way, and the time that loading it took."""

    step: LoadedStep
    reports: Gathering
    seconds: float


class _Refusal(NamedTuple):
    machine: int


class _TestResult(NamedTuple):
    machine: int
    error: float


class SameBatch:
    """One rank's part during one training; create it after the optimizer has been attached.

    Attributes:
        random_state: with which the present epoch has begun, as a text for a checkpoint.
        may_skip: whether the adapter expects the program to skip batches; then all machines vote.
        backward_passes: those since the last report, if the adapter counts them for a comparison.
    """

    _source: Source
    _planner: StepPlanner
    _reader: StepReader

    def __init__(self) -> None:
        self._session = session.current()
        weight = sample_weight_of(self._session)
        self._machine, self._local_rank = weight.place_of(self._session.roster.data_shard[0])
        self._noise_key = noise_key(self._local_rank)
        self.random_state = ""
        self.may_skip = False
        self.backward_passes = 0
        self._joins: int | None = None  # at the last meeting
        self._names: dict[int, str] = {}
        self._newcomers: set[int] = set()
        self._is_tested = False
        self._check = RowCheck()
        self._running: tuple[StepDivision, float | None] | None = None  # a step, and when it began
        self._next: _ReportedStep | None = None
        if weight.user:
            raise ConfigError(
                f"{NAME} divides the batches of one machine by itself, so the program must not "
                f"use {weight.user} as well. Give the trainer an ordinary loader."
            )
        weight.divides_data = True
        weight.same_batch = True
        weight.timers.add(self)  # Backward waits for the GPU, so that steps can be timed.

    def close(self) -> None:
        """End the training."""
        weight = sample_weight_of(self._session)
        weight.same_batch = False
        weight.follows_speeds = False
        weight.step = None
        weight.timers.discard(self)

    @property
    def division(self) -> StepDivision:
        """How the machines divide a usual step now."""
        return self._planner.newest

    def describe(self) -> str:
        """Say how the machines divide a step, for the lines at the start."""
        return self.division.describe(self._machine)

    # Epochs ------------------------------------------------------------------------------------

    def begin_epoch(self, source: Source, resumed_state: str = "") -> None:
        """Compare the machines' steps and data, and take one random state; all ranks must call.

        Args:
            source: the epoch's data.
            resumed_state: ``random_state`` of a checkpoint that was saved within this epoch.

        Raises:
            ConfigError: if the machines differ, or the step cannot be divided among them.
        """
        self._end_step()
        if self._next is not None:
            self._planner.hear(self._read_reports(self._next), self._planner.steps)
            self._next = None
            if self._source.rows is not None:
                self._source.rows.end_epoch()
        self._source = source
        self.random_state = resumed_state or RandomState.current(source.generators).to_text()
        self.random_state = self._meet(is_within_epoch=bool(resumed_state))
        RandomState.from_text(self.random_state).restore(source.generators)

    def read_from(self, batches: Iterator[Any]) -> None:
        """Take the steps of the epoch from this iterator of the program's loader."""
        self._reader = StepReader(batches, self._source, self._machine)

    def _meet(self, *, is_within_epoch: bool) -> str:
        """Find out which machines take part; returns the epoch's random state."""
        source = self._source
        mine = Introduction(
            self._machine,
            [*source.shape],
            source.fingerprint,
            declared_speed(),
            [] if self._joins is None else [*self.division.speeds.items()],
            self.random_state,
            is_within_epoch,
        )
        with self._session.patient():  # Another machine may validate or save for longer.
            machines = Gathering(mine).wait()
        firsts = {machine: ranks[0] for machine, ranks in machines.items()}
        first = next(iter(firsts.values()))
        known = sorted({*self._names, *machines})
        self._names = {machine: f"machine {number}" for number, machine in enumerate(known)}
        self._newcomers = {m for m, one in firsts.items() if first.speeds and not one.speeds}
        refused = self._refuse(_differences_of(firsts, self._names, source.accumulation_name))
        self._plan({machine: one for machine, one in firsts.items() if machine not in refused})
        within = (ranks for ranks in machines.values() if ranks[0].is_within_epoch)
        ranks = next(within, machines[first.machine])
        return str(ranks[self._local_rank if self.division.has_equal_shapes else 0].random_state)

    def _plan(self, machines: Mapping[int, Introduction]) -> None:
        """Divide among these machines; measure anew if one is new, or has another step now."""
        source = self._source
        shapes = {machine: StepShape(*one.shape) for machine, one in machines.items()}
        is_declared = any(one.declared_speed for one in machines.values())
        division = StepDivision(
            shapes,
            _first_speeds(machines),
            source.interleaved,
            has_declared_speeds=is_declared,
            is_aligned=setting("SHARES") == "aligned",
        ).with_rows_for_all_gpus()
        if self._joins != self._session.roster.joins or shapes != self.division.shapes:
            self._joins = self._session.roster.joins
            self._check = RowCheck()
            self._planner = StepPlanner(
                division, self._machine, follows_speeds=not is_declared, has_room_for=has_room_for
            )
            self._planner.measure_whole_steps(after=0)
        division.require_divisible(f"set {source.accumulation_name} to at least {{}}")

    def _require_independent_rows(self) -> None:
        """Test the loss before rows are first divided; all ranks must call.

        Raises:
            ConfigError: on all ranks, unless the parts of a batch are shown to give its gradient.
        """
        source, division = self._source, self.division
        machines = len(division.shapes)
        if self._is_tested or division.divides_passes or division.is_whole or machines == 1:
            return
        self._is_tested = True
        is_known = (
            source.allows_dividing_rows and not sample_weight_of(self._session).has_batch_norm
        )
        if is_known or self._session.roster.joins or setting("DIVIDE_ROWS") == "always":
            return
        remedy = "Leave the option out."
        finding = "the program steps its optimizers itself, so that cannot be tested"
        if source.loss is not None:
            mine = _TestResult(self._machine, self._reader.error_of_division(source.loss, division))
            with self._session.patient():
                error = max(one.error for ranks in Gathering(mine).wait().values() for one in ranks)
            if not error:
                return
            remedy = (
                f"Set {source.accumulation_name} to at least {machines}, so that machines take "
                "whole batches, and divide the batch size by the same factor if the loss allows."
            )
            finding = (
                f"here the halves of a batch are off by {error:.0%}, as with a summed loss, class "
                "weights, ignored labels, in-batch negatives, batch norm or noise in the loss"
            )
        raise ConfigError(
            f"{NAME} would divide the rows of each batch, which is right only if the parts give "
            f"the whole batch's gradient. But {finding}. {remedy} If you know that the loss is a "
            "mean over independent rows, set GOSSIP_HVD_DIVIDE_ROWS=always on all machines."
        )

    def _refuse(self, differences: Mapping[int, str]) -> set[int]:
        """End the job, or only the machines that differ if they have just joined; returns them."""
        for machine, text in differences.items():
            if machine not in self._newcomers:
                with suppress(GossipError):  # A rank that saw a loss first would train on.
                    Gathering(_Refusal(self._machine)).wait()
                raise ConfigError(text)
        if self._machine in differences:
            raise ConfigError(differences[self._machine])
        for machine, text in differences.items():
            messages.show(f"{self._names[machine]} cannot take part: {text}", where="machine")
        return set(differences)

    # Steps -------------------------------------------------------------------------------------

    @property
    def has_step(self) -> bool:
        """Whether the epoch has another step."""
        return bool(self._reader.passes(self._reader.position))

    def next_step(self, number: int) -> Step | None:
        """Return this rank's part of the next step, or None after the last; all ranks must call.

        Args:
            number: the steps that are done, in all epochs; it seeds the step's noise.

        Raises:
            ConfigError: if the machines have made different batches, or must not divide them.
        """
        reader = self._reader
        if reader.has_ended:
            return None
        was_whole = self._end_step()
        if self._joins != self._session.roster.joins:
            self._next = None
            self._meet(is_within_epoch=True)
        if was_whole and self._next is not None and not self._next.step.division.is_whole:
            self._planner.hear(self._read_reports(self._next), self._planner.steps)
            self._next = self._report(self._next.step, self._next.seconds)
        self._require_independent_rows()
        loaded, reports = self._agreed_step()
        passes = len(reader.passes(reader.position))
        if not passes:
            reader.has_ended = True
            return None
        reader.advance()
        self._next = self._load_step(self._planner.steps + 1)
        has_all_passes = self.division.divides_passes and passes == self._source.shape.passes
        is_usual = self.has_step or has_all_passes or reader.position == 1  # Else it may be short.
        began = step_planner.working_seconds() - loaded.seconds
        self._running = loaded.step.division, began if is_usual else None
        self._planner.publish(loaded.step.division)
        total = sum(ranks[0].part for ranks in reports.values())
        division = loaded.step.division
        divides_rows = len(reports) > 1 and not division.divides_passes
        may_skip = any(ranks[0].may_skip for ranks in reports.values())
        return Step(
            passes,
            own_passes(loaded.step, reports, self._local_rank, self._source.sums_items),
            {machine: ranks[0].part / total for machine, ranks in reports.items()},
            self._machine,
            is_last=not self.has_step,
            seed=(zlib.crc32(self.random_state.encode()), number),
            noise_key=self._noise_key,
            divides_rows=divides_rows,
            votes_on_skips=divides_rows and may_skip and pairs_passes(division),
        )

    def _end_step(self) -> bool:
        """Time the step that is running, if there is one; return whether it was whole."""
        if self._running is None:
            return False
        division, began = self._running
        self._running = None
        seconds = None if began is None else step_planner.working_seconds() - began
        self._planner.end_step(division, seconds)
        return division.is_whole

    def _agreed_step(self) -> tuple[_ReportedStep, dict[int, list[Report]]]:
        """Return the next step; it is loaded again if its reports change the machines or shares."""
        planner = self._planner
        loaded = self._next
        self._next = None
        while True:
            with self._session.patient():  # A machine that has joined skips the finished batches.
                # A start of the loader's workers is no part of a step.
                loaded = loaded or self._load_step(planner.steps)._replace(seconds=0.0)
                reports = self._read_reports(loaded)
            planner.hear(reports, planner.steps)
            if planner.newest.shares == loaded.step.division.shares:
                return loaded, reports
            loaded = None

    def _load_step(self, number: int) -> _ReportedStep:
        """Load this rank's part of the reader's step, and begin to exchange the reports on it."""
        began = step_planner.working_seconds()
        divisions = map(self._planner.division, itertools.count(number))
        step = self._reader.load(divisions, (self.random_state, self._noise_key))
        return self._report(step, step_planner.working_seconds() - began)

    def _report(self, step: LoadedStep, seconds: float) -> _ReportedStep:
        planner = self._planner
        report = self._reader.report_on(step, planner.take_timings(), planner.fits_whole)
        report = report._replace(may_skip=self.may_skip, backward_passes=self.backward_passes)
        self.backward_passes = 0
        return _ReportedStep(step, Gathering(report), seconds)

    def _read_reports(self, loaded: _ReportedStep) -> dict[int, list[Report]]:
        """Return the reports of the machines that take part, which have made the same batches."""
        every = loaded.reports.wait()
        if len(sample_weight_of(self._session).nodes) == 1:  # Nobody else has to agree.
            return {self._machine: every[self._machine]}
        reports = {m: ranks for m, ranks in every.items() if m in self.division.shapes}
        hashes = {
            machine: sum_hashes(RowHashes(*one.hashes) for one in ranks)
            for machine, ranks in reports.items()
        }
        is_padded = not loaded.step.division.has_equal_shapes and loaded.step.is_whole
        compares = setting("CHECKS") == "on" and not is_padded
        differences = self._check.differences(hashes, self._names, compares=compares)
        if warning := self._check.take_warning():
            messages.warn("same batch", f"Warning: {warning}", where="machine")
        counts = {
            ranks[0].backward_passes for m, ranks in reports.items() if m not in self._newcomers
        }
        if len(counts) > 1 and pairs_passes(loaded.step.division):
            warn_of_partial_skip(
                "training_step has called manual_backward on some machines only",
                REMOVE_ROWS,
            )
        start = f"with {NAME}, all machines must make the same batches, but in this step"
        refused = self._refuse(
            {m: f"{start} {how}. {SEED_ADVICE}" for m, how in differences.items()}
        )
        return {machine: ranks for machine, ranks in reports.items() if machine not in refused}


def _first_speeds(machines: Mapping[int, Introduction]) -> dict[int, float]:
    """Return the declared speeds, or those measured so far, or else equal ones for all ranks."""
    ranks = {machine: StepShape(*one.shape).ranks for machine, one in machines.items()}
    if any(one.declared_speed for one in machines.values()):
        return {m: ranks[m] * (one.declared_speed or 1.0) for m, one in machines.items()}
    known = dict(next(iter(machines.values())).speeds)
    of_rank = statistics.mean([known[m] / ranks[m] for m in machines if m in known] or [1.0])
    return {machine: known.get(machine, of_rank * ranks[machine]) for machine in machines}


def _differences_of(
    machines: Mapping[int, Introduction], name_of: Mapping[int, str], accumulation_name: str
) -> dict[int, str]:
    """Return why each machine cannot make the batches of the first one, if it cannot."""
    (reference, first), *others = machines.items()
    found = {}
    for machine, other in others:
        names = name_of[reference], name_of[machine]
        shapes = StepShape(*first.shape), StepShape(*other.shape)
        lengths = first.fingerprint["length"], other.fingerprint["length"]
        start = f"with {NAME}, all machines need the same training data, but"
        try:
            require_same_step(dict(zip(names, shapes, strict=True)), accumulation_name)
        except ConfigError as error:
            found[machine] = f"{error}"
        if lengths[0] != lengths[1]:
            counts = f"{names[0]} has {lengths[0]} rows, and {names[1]} has {lengths[1]}"
            found[machine] = f"{start} {counts}. {SEED_ADVICE}"
        elif setting("CHECKS") == "on" and not is_same_data([first.fingerprint, other.fingerprint]):
            found[machine] = (
                f"{start} {' and '.join(names)} have different rows. {SEED_ADVICE} If the "
                'difference is harmless, add --data shared (data="shared").'
            )
    return found
