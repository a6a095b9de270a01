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
The reports travel while step t computes, so no step begins with a barrier, except the second: it
waits for the times of the first, since equal shares may be far from right. The reports are an
operation of all ranks, so that all survivors of a loss read the same ones, and divide later steps
alike. This file has that protocol; ``step_reader.py`` loads a step, and ``step_weights.py`` weighs
its passes.
"""

from __future__ import annotations

import json
import statistics
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.adapter.speeds import declare_shares, is_speed, working_seconds
from gossip_hvd.collectives.named import Handle
from gossip_hvd.errors import ConfigError, GossipError
from gossip_hvd.job import screen, session
from gossip_hvd.job.step_division import (
    NAME,
    MeasuredSpeeds,
    StepDivision,
    StepShape,
    require_same_step,
)
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.data.fingerprint import Fingerprint, is_same_data
from gossip_hvd.torch.core.data.random_state import RandomState
from gossip_hvd.torch.core.data.row_check import SEED_ADVICE, RowCheck, RowHashes, sum_hashes
from gossip_hvd.torch.core.data.step_reader import Source, StepReader
from gossip_hvd.torch.core.data.step_weights import LoadedStep, Report, Step, own_passes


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
    """A step whose reports are on their way."""

    step: LoadedStep
    reports: Handle


class SameBatch:
    """One rank's part during one training; create it after the optimizer has been attached.

    Attributes:
        random_state: with which the present epoch has begun, as a text for a checkpoint.
    """

    _source: Source
    _division: StepDivision
    _reader: StepReader

    def __init__(self) -> None:
        self._session = session.current()
        rank = self._session.data_shard[0]
        node = next(node for node in self._session.sample_weight.nodes if rank in node)
        self._machine = min(node)
        self._local_rank = sorted(node).index(rank)
        self.random_state = ""
        self._joins = self._session.joins
        self._speeds: dict[int, float] = {}
        self._measured: MeasuredSpeeds | None = None
        self._names: dict[int, str] = {}
        self._newcomers: set[int] = set()
        self._check = RowCheck()
        self._clock = 0.0
        self._steps_together = 0  # of the present machines
        self._timed_shares: list[int] = []
        self._next: _ReportedStep | None = None
        weight = self._session.sample_weight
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
        weight = self._session.sample_weight
        weight.same_batch = False
        weight.follows_speeds = False
        weight.declared = None
        weight.timers.discard(self)

    # Epochs ------------------------------------------------------------------------------------

    def begin_epoch(self, source: Source, resumed_state: str = "") -> None:
        """Compare the machines' steps and data, and take one random state; all ranks must call.

        Args:
            source: the epoch's data.
            resumed_state: ``random_state`` of a checkpoint that was saved within this epoch.

        Raises:
            ConfigError: if the machines differ, or the step cannot be divided among them.
        """
        self.end_epoch()
        self._source = source
        self.random_state = resumed_state or RandomState.current(source.generators).to_text()
        self.random_state = self._meet(is_within_epoch=bool(resumed_state))
        RandomState.from_text(self.random_state).restore(source.generators)

    def read_from(self, batches: Iterator[Any]) -> None:
        """Take the steps of the epoch from this iterator of the program's loader."""
        self._reader = StepReader(batches, self._source, self._machine)

    def end_epoch(self) -> None:
        """Check the last reports of an epoch; further calls do nothing."""
        if self._next is not None:
            loaded = self._next
            self._next = None
            self._read_reports(loaded)
            if self._source.rows is not None:
                self._source.rows.end_epoch()

    def _meet(self, *, is_within_epoch: bool) -> str:
        """Find out which machines take part; returns the epoch's random state."""
        source = self._source
        speed = setting("SPEED")
        mine = Introduction(
            self._machine,
            [*source.shape],
            source.fingerprint,
            speed if is_speed(speed) else None,
            [*self._speeds.items()],
            self.random_state,
            is_within_epoch,
        )
        with self._session.patient():  # Another machine may validate or save for longer.
            machines = _by_machine(Introduction, self._gather(mine))
        first = next(iter(machines.values()))[0]
        known = sorted({*self._names, *machines})
        self._names = {machine: f"machine {number}" for number, machine in enumerate(known)}
        if set(machines) != set(self._speeds) or self._joins != self._session.joins:
            self._joins = self._session.joins
            self._check = RowCheck()
            is_declared = any(ranks[0].declared_speed for ranks in machines.values())
            self._measured = None if is_declared else MeasuredSpeeds()
            self._steps_together = 0
        self._newcomers = {
            m for m, ranks in machines.items() if first.speeds and not ranks[0].speeds
        }
        firsts = {machine: ranks[0] for machine, ranks in machines.items()}
        refused = self._refuse(_differences_of(firsts, self._names, source.accumulation_name))
        firsts = {machine: one for machine, one in firsts.items() if machine not in refused}
        shapes = {machine: StepShape(*one.shape) for machine, one in firsts.items()}
        self._divide(StepDivision(shapes, _first_speeds(firsts), source.interleaved))
        self._division.require_divisible()
        within = (ranks for ranks in machines.values() if ranks[0].is_within_epoch)
        ranks = next(within, machines[first.machine])
        return str(ranks[self._local_rank if self._division.has_equal_shapes else 0].random_state)

    def _refuse(self, differences: Mapping[int, str]) -> set[int]:
        """End the job, or only the machines that differ if they have just joined; returns them."""
        for machine, text in differences.items():
            if machine not in self._newcomers:
                with suppress(GossipError):  # A rank that saw a loss first would train on.
                    self._gather([])
                raise ConfigError(text)
        if self._machine in differences:
            raise ConfigError(differences[self._machine])
        for machine, text in differences.items():
            screen.say_on_each_machine(f"{self._names[machine]} cannot take part: {text}")
        return set(differences)

    def _divide(self, division: StepDivision) -> None:
        self._division = division
        self._speeds = dict(division.speeds)

    def describe(self) -> str:
        """Say how the machines divide a step, for the lines at the start."""
        division = self._division
        shape = self._source.shape
        step = f"{shape.rows} rows" if shape.batch_size else "the loader's batches"
        if len(division.shapes) == 1:
            return f"A step has {step}."
        text = f"A step has {step}, as on one machine, and the machines divide"
        if division.divides_passes:
            return f"{text} its {shape.passes} passes."
        return f"{text} the rows of each batch, so batch norm and in-batch negatives see fewer."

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
            ConfigError: if the machines have made different batches.
        """
        reader = self._reader
        if reader.has_ended:
            return None
        seconds = working_seconds() - self._clock
        if self._joins != self._session.joins:
            self._next = None
            self._meet(is_within_epoch=True)
        if self._next is not None and self._measured is not None and self._steps_together == 1:
            self._next = self._report(self._next.step, seconds)
            seconds = 0.0  # They have been reported.
        self._steps_together += 1
        loaded, reports = self._agreed_step()
        self._clock = working_seconds()  # A start of the loader's workers is no part of a step.
        passes = len(reader.passes(reader.position))
        if not passes:
            reader.has_ended = True
            return None
        reader.advance()
        self._next = self._load_step(seconds)
        self._timed_shares = [*loaded.step.division.shares.values()]
        self._declare(loaded.step.division)
        total = sum(ranks[0].part for ranks in reports.values())
        return Step(
            passes,
            own_passes(loaded.step, reports, self._local_rank, self._source.sums_items),
            {machine: ranks[0].part / total for machine, ranks in reports.items()},
            self._machine,
            is_last=not self.has_step,
            seed=(zlib.crc32(self.random_state.encode()), number),
        )

    def _agreed_step(self) -> tuple[_ReportedStep, dict[int, list[Report]]]:
        """Return the next step; it is loaded again if its reports change the machines or shares."""
        loaded = self._next
        self._next = None
        while True:
            with self._session.patient():  # A machine that has joined skips the finished batches.
                loaded = loaded or self._load_step(0.0)
                reports = self._read_reports(loaded)
            if len(self._session.sample_weight.nodes) == 1:  # Nobody else has to agree.
                reports = {self._machine: reports[self._machine]}
            if reports.keys() != loaded.step.division.shapes.keys():
                shapes = {machine: loaded.step.division.shapes[machine] for machine in reports}
                self._divide(replace(self._division, shapes=shapes))
            elif self.has_step and (faster := self._faster_division(reports)):
                self._divide(faster)
            else:
                return loaded, reports
            loaded = None

    def _load_step(self, seconds: float) -> _ReportedStep:
        """Load this rank's part of the reader's step, and begin to exchange the reports on it."""
        return self._report(self._reader.load(self._division, self.random_state), seconds)

    def _report(self, step: LoadedStep, seconds: float) -> _ReportedStep:
        report = self._reader.report_on(step, seconds, self._timed_shares if seconds else [])
        return _ReportedStep(step, self._send(report))

    def _read_reports(self, loaded: _ReportedStep) -> dict[int, list[Report]]:
        """Return the reports of the machines that take part, which have made the same batches."""
        every = _by_machine(Report, self._received(loaded.reports))
        reports = {m: ranks for m, ranks in every.items() if m in loaded.step.division.shapes}
        hashes = {
            machine: sum_hashes(RowHashes(*one.hashes) for one in ranks)
            for machine, ranks in reports.items()
        }
        is_padded = not loaded.step.division.has_equal_shapes and loaded.step.is_whole
        compares = setting("CHECKS") == "on" and not is_padded
        differences = self._check.differences(hashes, self._names, compares=compares)
        start = f"with {NAME}, all machines must make the same batches, but in this step"
        refused = self._refuse(
            {m: f"{start} {how}. {SEED_ADVICE}" for m, how in differences.items()}
        )
        return {machine: ranks for machine, ranks in reports.items() if machine not in refused}

    # Speeds ------------------------------------------------------------------------------------

    def _faster_division(self, reports: Mapping[int, list[Report]]) -> StepDivision | None:
        """Note the machines' times, and return other shares if those are clearly faster."""
        shares = [*self._division.shares.values()]
        is_timed = all(one.timed_shares == shares for ranks in reports.values() for one in ranks)
        if self._measured is None or not is_timed:
            return None
        self._measured.add({m: max(one.seconds for one in ranks) for m, ranks in reports.items()})
        return self._measured.better_division(self._division)

    def _declare(self, division: StepDivision) -> None:
        """Tell the method and the job's status how many rows each rank has."""
        samples = [0] * self._session.data_shard[1]
        shares = division.shares
        for node in self._session.sample_weight.nodes:
            if shape := division.shapes.get(min(node)):
                rows = shape.rows * shares[min(node)] // division.units
                for rank in node:
                    samples[rank] = max(1, rows // len(node))
        declare_shares(samples)
        may_shrink = self._measured is not None and not division.has_smallest_share
        self._session.sample_weight.follows_speeds = may_shrink
        if (status := self._session.status) is not None:
            status.samples = samples[self._session.data_shard[0]]

    # Messages ----------------------------------------------------------------------------------

    def _gather(self, mine: Sequence[Any]) -> list[list[Any]]:
        return self._received(self._send(mine))

    def _send(self, mine: Sequence[Any]) -> Handle:
        line = np.frombuffer(f"{json.dumps(mine)}\n".encode(), np.uint8)
        operations = self._session.operations
        name = operations.next_name("the rows of a step")
        return operations.submit("allgather", name, [line], [line.shape])

    def _received(self, handle: Handle) -> list[list[Any]]:
        if not handle.done:  # Peers may wait for the round of a step that a loss scaler skipped.
            run_all_pending()
        return [json.loads(line) for line in handle.wait()[0].tobytes().splitlines()]


def _by_machine(kind: Callable[..., Any], values: list[list[Any]]) -> dict[int, list[Any]]:
    """Group the ranks' messages; the machine that has been in the job for longest is first."""
    machines: dict[int, list[Any]] = {}
    for fields in values:
        message = kind(*fields)
        machines.setdefault(message.machine, []).append(message)
    return machines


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
