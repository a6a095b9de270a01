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
The reports travel while step t computes, so no step begins with a barrier. They are an operation of
all ranks, so that all survivors of a loss read the same ones, and divide later steps alike.
"""

from __future__ import annotations

import itertools
import json
import random
import statistics
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.adapter.speeds import declare_shares, is_speed, working_seconds
from gossip_hvd.collectives.named import Handle
from gossip_hvd.errors import ConfigError, GossipError
from gossip_hvd.job import screen, session
from gossip_hvd.job.step_division import (
    NAME,
    MeasuredSpeeds,
    Piece,
    StepDivision,
    StepShape,
    require_same_step,
)
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.data.batches import is_time_first, rows_in, select_rows, tokens_in
from gossip_hvd.torch.core.data.deferred import Indices, RowLoader
from gossip_hvd.torch.core.data.fingerprint import Fingerprint, is_same_data
from gossip_hvd.torch.core.data.random_state import LoaderRandomness, RandomState, seeded
from gossip_hvd.torch.core.data.row_check import (
    SEED_ADVICE,
    RowCheck,
    RowHashes,
    hash_rows,
    sum_hashes,
)


@dataclass(frozen=True)
class Source:
    """What a trainer knows of its training data in an epoch.

    Attributes:
        shape: this machine's step.
        fingerprint: of the data set.
        generators: those that the loader and its samplers have of their own.
        rows: loads the ``Indices`` that the loader yields; None if it yields batches.
        accumulation_name: the trainer's setting for the accumulation.
        interleaved: see ``StepDivision``.
        count_items: returns the number by which the trainer would divide the summed loss of these
            batches, or None if it takes a mean in each pass.
        sums_items: whether that number covers all ranks of the machine.
    """

    shape: StepShape
    fingerprint: Fingerprint
    generators: Sequence[torch.Generator]
    rows: RowLoader | None
    accumulation_name: str
    interleaved: bool = False
    count_items: Callable[[list[Any]], float | None] = lambda _: None
    sums_items: bool = False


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


class Report(NamedTuple):
    """What a rank tells the others of a step that it has loaded.

    Attributes:
        machine: as in ``Introduction``.
        hashes: the ``RowHashes`` of all batches of the step.
        part: the fraction of the step's rows that it computes.
        counts: the tokens, or else the rows, of each of its pieces.
        items: the result of ``Source.count_items``.
        seconds, timed_shares: how long it has computed in its last step, and with which shares.
    """

    machine: int
    hashes: list[Any]
    part: float
    counts: list[int]
    items: float | None
    seconds: float
    timed_shares: list[int]


class OwnPass(NamedTuple):
    """A pass that this rank computes.

    Attributes:
        number: of the program's pass from which it is taken.
        batch: its rows.
        share: the factor of its loss. With it, the losses of all machines add up to one machine's.
        items: what the trainer is to divide its summed loss by; None if it takes a mean.
    """

    number: int
    batch: Any
    share: float
    items: float | None


@dataclass(frozen=True)
class Step:
    """This rank's part of one optimizer step.

    Attributes:
        passes: how many the program has made.
        own: those that this rank computes; at least one.
        parts: by machine, the fraction of the step's rows that it computes.
        machine: this rank's.
        is_last: whether the epoch ends with this step.
        seed: differs between steps.
    """

    passes: int
    own: list[OwnPass]
    parts: Mapping[int, float]
    machine: int
    is_last: bool
    seed: tuple[int, ...]

    @property
    def part(self) -> float:
        """The fraction of the step's rows that this machine computes."""
        return self.parts[self.machine]

    def gradient_weight(self, own: OwnPass) -> float:
        """Return the factor with which the mean gradient of all ranks is that of one machine.

        If a machine is lost during the step, the rows of the others stand for the whole step.
        """
        nodes = session.current().sample_weight.nodes
        ranks = {min(node): len(node) for node in nodes}
        computed = sum(part for machine, part in self.parts.items() if machine in ranks)
        return own.share * sum(ranks.values()) / ranks[self.machine] / computed

    @contextmanager
    def noise(self, own: OwnPass) -> Iterator[None]:
        """Within it, dropout and other noise differ from those of every other pass of the job.

        Python's generator is the same on machines that divide the rows of a pass. Programs decide
        by it for the whole pass, for example which optimizer steps.
        """
        with seeded(*self.seed, self.machine, own.number):
            random.seed(repr((*self.seed, own.number)))
            yield


class _LoadedStep(NamedTuple):
    """A step whose reports are on their way."""

    division: StepDivision
    pieces: list[Piece]
    batches: list[Any]
    reports: Handle


class SameBatch:
    """One rank's part during one training; create it after the optimizer has been attached.

    Attributes:
        random_state: with which the present epoch has begun, as a text for a checkpoint.
    """

    _source: Source
    _division: StepDivision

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
        self._timed_shares: list[int] = []
        self._next: _LoadedStep | None = None
        self._reader = _StepReader(iter(()), 1)
        weight = self._session.sample_weight
        if weight.user:
            raise ConfigError(
                f"{NAME} divides the batches of one machine by itself, so the program must not "
                f"use {weight.user} as well. Give the trainer an ordinary loader."
            )
        weight.same_batch = weight.divides_data = True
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
        self._reader = _StepReader(batches, self._source.shape.passes)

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
        source, speed = self._source, setting("SPEED")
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
        division, shape = self._division, self._source.shape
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
        now = working_seconds()
        seconds = now - self._clock
        self._clock = now
        if self._joins != self._session.joins:
            self._next = None
            self._meet(is_within_epoch=True)
        loaded, reports = self._agreed_step()
        passes = len(reader.passes(reader.position))
        if not passes:
            reader.has_ended = True
            return None
        reader.advance()
        self._next = self._load_step(seconds)
        self._timed_shares = [*loaded.division.shares.values()]
        self._declare(loaded.division)
        total = sum(ranks[0].part for ranks in reports.values())
        return Step(
            passes,
            self._own_passes(loaded, reports),
            {machine: ranks[0].part / total for machine, ranks in reports.items()},
            self._machine,
            is_last=not self.has_step,
            seed=(zlib.crc32(self.random_state.encode()), number),
        )

    def _agreed_step(self) -> tuple[_LoadedStep, dict[int, list[Report]]]:
        """Return the next step; it is loaded again if its reports change the machines or shares."""
        loaded = self._next
        self._next = None
        while True:
            with self._session.patient():  # A machine that has joined skips the finished batches.
                loaded = loaded or self._load_step(0.0)
                reports = self._read_reports(loaded)
            if len(self._session.sample_weight.nodes) == 1:  # Nobody else has to agree.
                reports = {self._machine: reports[self._machine]}
            if reports.keys() != loaded.division.shapes.keys():
                shapes = {machine: loaded.division.shapes[machine] for machine in reports}
                self._divide(replace(self._division, shapes=shapes))
            elif self.has_step and (faster := self._faster_division(reports)):
                self._divide(faster)
            else:
                return loaded, reports
            loaded = None

    def _load_step(self, seconds: float) -> _LoadedStep:
        """Load this rank's part of the reader's step, and begin to exchange the reports on it."""
        division, position = self._division, self._reader.position
        passes, pieces = self._reader.passes(position), self._pieces(position)
        with seeded(self.random_state, position, self._machine):  # for random augmentation
            batches = [self._load(position, index, piece) for index, piece in enumerate(pieces)]
        counts = []
        part = 0.0
        for piece, batch in zip(pieces, batches, strict=True):
            if piece.rows is None:
                counts.append(0)
                part += 1 / len(division.shapes) if piece.is_repeated else 1
            else:
                tokens = tokens_in(batch)
                counts.append(len(piece.rows) if tokens is None else tokens)
                part += len(piece.rows) / self._size_of(passes[piece.number])
        report = Report(
            self._machine,
            [*hash_rows(passes, partial(division.unit_of, self._machine))],
            part / max(1, len(passes)),
            counts,
            self._count_items(pieces, batches),
            seconds,
            self._timed_shares if seconds else [],
        )
        return _LoadedStep(division, pieces, batches, self._send(report))

    def _count_items(self, pieces: list[Piece], batches: list[Any]) -> float | None:
        """Count this rank's items; the machines share those of a pass that all of them compute."""
        total = None
        for is_repeated, machines in ((False, 1), (True, len(self._division.shapes))):
            pairs = zip(pieces, batches, strict=True)
            chosen = [batch for piece, batch in pairs if piece.is_repeated == is_repeated]
            if chosen and (items := self._source.count_items(chosen)) is not None:
                total = (total or 0.0) + items / machines
        return total

    def _pieces(self, position: int) -> list[Piece]:
        division, passes = self._division, self._reader.passes(position)
        # Each machine pads an epoch's last step for its own ranks.
        whole = not division.has_equal_shapes and not self._reader.passes(position + 1)
        divides_rows = not (whole or division.divides_passes)
        sizes = [self._size_of(batch) if divides_rows else 0 for batch in passes]
        return division.pieces(self._machine, sizes, whole=whole)

    def _size_of(self, batch: Any) -> int:
        if isinstance(batch, Indices):
            return len(batch.rows)
        rows, limit = rows_in(batch), self._source.shape.batch_size
        if rows is None or rows > (limit or rows) or self._begins_without_rows(batch, rows):
            raise ConfigError(
                f"{NAME} cannot divide the rows of this loader's batches, since not all their "
                "fields are tensors or lists with one entry for each row. Set "
                f"{self._source.accumulation_name} to at least {len(self._division.shapes)}, so "
                "that machines take whole batches, or leave the option out."
            )
        return rows

    def _begins_without_rows(self, batch: Any, rows: int) -> bool:
        """Return whether an epoch's first batch is packed into one row, or has time as its rows."""
        if self._reader.position:
            return False
        limit = self._source.shape.batch_size
        return rows < 2 or bool(limit and is_time_first(batch, limit))

    def _load(self, position: int, index: int, piece: Piece) -> Any:
        batch = self._reader.passes(position)[piece.number]
        if not isinstance(batch, Indices):
            return batch if piece.rows is None else select_rows(batch, piece.rows)
        assert self._source.rows is not None
        rows = itertools.islice(self._own_indices(position), index, None)
        return self._source.rows.load(next(rows), rows)

    def _own_indices(self, first: int) -> Iterator[list[Any]]:
        """Yield the indices of this rank's pieces from a step on, by the shares of the moment."""
        for position in itertools.takewhile(self._reader.passes, itertools.count(first)):
            passes = self._reader.passes(position)
            for piece in self._pieces(position):
                indices = passes[piece.number].rows
                yield indices if piece.rows is None else [indices[row] for row in piece.rows]

    def _read_reports(self, loaded: _LoadedStep) -> dict[int, list[Report]]:
        """Return the reports of the machines that take part, which have made the same batches."""
        every = _by_machine(Report, self._received(loaded.reports))
        reports = {m: ranks for m, ranks in every.items() if m in loaded.division.shapes}
        hashes = {
            machine: sum_hashes(RowHashes(*one.hashes) for one in ranks)
            for machine, ranks in reports.items()
        }
        is_padded = not loaded.division.has_equal_shapes and _is_whole(loaded)
        compares = setting("CHECKS") == "on" and not is_padded
        differences = self._check.differences(hashes, self._names, compares=compares)
        start = f"with {NAME}, all machines must make the same batches, but in this step"
        refused = self._refuse(
            {m: f"{start} {how}. {SEED_ADVICE}" for m, how in differences.items()}
        )
        return {machine: ranks for machine, ranks in reports.items() if machine not in refused}

    def _own_passes(
        self, loaded: _LoadedStep, reports: Mapping[int, list[Report]]
    ) -> list[OwnPass]:
        mine = reports[self._machine]
        of_step = self._items_of_step(loaded, reports)
        own = []
        for index, (piece, batch) in enumerate(zip(loaded.pieces, loaded.batches, strict=True)):
            if piece.rows is None:
                count, total = 1, len(reports) if piece.is_repeated else 1
            elif loaded.division.has_equal_shapes:
                count = mine[self._local_rank].counts[index]
                total = sum(ranks[self._local_rank].counts[index] for ranks in reports.values())
            else:
                count = sum(sum(one.counts) for one in mine)
                total = sum(sum(one.counts) for ranks in reports.values() for one in ranks)
            share = count / total if total else 0.0
            items = of_step
            if of_step is not None and piece.rows is not None and share:
                items = of_step * share  # The share cancels in a sum, and weighs a mean.
            own.append(OwnPass(piece.number, batch, share, items))
        return own

    def _items_of_step(
        self, loaded: _LoadedStep, reports: Mapping[int, list[Report]]
    ) -> float | None:
        mine = reports[self._machine]
        items = mine[self._local_rank].items
        if items is None:
            return None
        if _is_whole(loaded):
            return items * len(reports)
        if self._source.sums_items or loaded.division.has_equal_shapes:
            rank = 0 if self._source.sums_items else self._local_rank
            return sum(ranks[rank].items or 0.0 for ranks in reports.values())
        return sum(one.items or 0.0 for ranks in reports.values() for one in ranks) / len(mine)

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


class _StepReader:
    """Reads the program's batches ahead, and groups them into steps.

    Attributes:
        position: the number of steps that have been taken.
        has_ended: whether all machines know that no step is left.
    """

    def __init__(self, batches: Iterator[Any], passes: int) -> None:
        self._batches = batches
        self._passes = passes
        self._randomness = LoaderRandomness()
        self._steps: dict[int, list[Any]] = {}
        self._read = 0
        self._is_exhausted = False
        self.position = 0
        self.has_ended = False

    def passes(self, position: int) -> list[Any]:
        """Return the batches of a step that has not been taken; none after the last step."""
        while self._read <= position and not self._is_exhausted:
            with self._randomness.in_use():
                batches = [*itertools.islice(self._batches, self._passes)]
            self._steps[self._read] = batches
            self._read += 1
            self._is_exhausted = len(batches) < self._passes
        return self._steps.get(position, [])

    def advance(self) -> None:
        """Take a step."""
        del self._steps[self.position]
        self.position += 1


def _is_whole(loaded: _LoadedStep) -> bool:
    return all(piece.is_repeated for piece in loaded.pieces)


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
        elif not is_same_data([first.fingerprint, other.fingerprint]):
            found[machine] = f"{start} {' and '.join(names)} have different rows. {SEED_ADVICE}"
    return found
