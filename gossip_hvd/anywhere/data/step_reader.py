"""Loads one rank's part of the steps that a program's loader makes for one machine."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from gossip_hvd.anywhere.data.batches import is_time_first, rows_in, select_rows, tokens_in
from gossip_hvd.anywhere.data.deferred import Indices, RowLoader
from gossip_hvd.anywhere.data.division_test import Loss, error_of_division
from gossip_hvd.anywhere.data.fingerprint import Fingerprint
from gossip_hvd.anywhere.data.random_state import LoaderRandomness, seeded
from gossip_hvd.anywhere.data.row_check import hash_rows
from gossip_hvd.anywhere.data.step_weights import LoadedStep, Report
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.batches.speed_meter import Timing
from gossip_hvd.job.batches.step_division import NAME, Piece, StepDivision, StepShape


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
        counts_labels: whether the mean in a pass is over its labels, and not over its rows.
        allows_dividing_rows: whether the loss is known to be one of these means.
        loss: by which to test that otherwise; None if the program cannot compute it without a step.
    """

    shape: StepShape
    fingerprint: Fingerprint
    generators: Sequence[torch.Generator]
    rows: RowLoader | None
    accumulation_name: str
    interleaved: bool = False
    count_items: Callable[[list[Any]], float | None] = lambda _: None
    sums_items: bool = False
    counts_labels: bool = False
    allows_dividing_rows: bool = False
    loss: Loss | None = None


class StepReader:
    """Reads the program's batches ahead, and groups them into steps.

    Args:
        batches: an iterator of the program's loader.
        source: the epoch's data.
        machine: this rank's.

    Attributes:
        position: the number of steps that have been taken.
        has_ended: whether all machines know that no step is left.
    """

    def __init__(self, batches: Iterator[Any], source: Source, machine: int) -> None:
        self._batches = batches
        self._source = source
        self._machine = machine
        self._passes = source.shape.passes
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

    def load(self, divisions: Iterator[StepDivision], seed: object) -> LoadedStep:
        """Load this rank's part of the next step.

        Args:
            divisions: of this step and the following ones, which workers prefetch.
            seed: of random augmentation.
        """
        division = next(divisions)
        passes = self.passes(self.position)
        pieces = self._pieces(division, self.position)  # The samplers must not draw from that seed.
        chosen = [_select(passes[piece.number], piece) for piece in pieces]
        if self._source.rows is None or not any(isinstance(one, Indices) for one in passes):
            return LoadedStep(division, self._machine, pieces, chosen)
        with seeded(seed, self.position, self._machine):
            batches = self._source.rows.load(chosen, self._indices(divisions, self.position + 1))
        return LoadedStep(division, self._machine, pieces, batches)

    def error_of_division(self, loss: Loss, division: StepDivision) -> float:
        """Return the largest error of ``division_test.py`` for the next two batches."""
        errors = [0.0]
        for batch in [*self.passes(self.position), *self.passes(self.position + 1)][:2]:
            rows = range(0 if batch is None else self._size_of(batch, division))
            if len(rows) < 2:
                continue
            chosen = [rows, rows[: len(rows) // 2], rows[len(rows) // 2 :]]
            with seeded():
                if isinstance(batch, Indices) and self._source.rows is not None:
                    whole, *parts = self._source.rows.collate_parts(batch.rows, chosen)
                else:
                    whole, *parts = (copy.deepcopy(select_rows(batch, one)) for one in chosen)
            if any(one is None for one in (whole, *parts)):  # The loader skips them.
                continue
            counts = [*map(self._count, parts, chosen[1:])]
            weights = [count / max(1, sum(counts)) for count in counts]
            errors.append(error_of_division(loss, whole, [*zip(parts, weights, strict=True)]))
        return max(errors)

    def _count(self, batch: Any, rows: Sequence[int]) -> int:
        """Return the labels, or else the rows, by which a part of a pass is weighted."""
        labels = tokens_in(batch) if rows and self._source.counts_labels else None
        return len(rows) if labels is None else labels

    def report_on(self, step: LoadedStep, timings: list[Timing], fits_whole: bool) -> Report:
        """Describe the next step, with the times of earlier ones; see ``Report``."""
        passes = self.passes(self.position)
        pairs = [*zip(step.pieces, step.batches, strict=True)]
        counts = [self._count(batch, piece.rows or ()) for piece, batch in pairs]
        return Report(
            self._machine,
            [*hash_rows(passes, partial(step.division.unit_of, self._machine))],
            sum(piece.part for piece in step.pieces) / max(1, len(passes)),
            counts,
            self._count_items(step),
            timings,
            fits_whole,
            [one.number for one, batch in pairs if batch is None],
        )

    def _count_items(self, step: LoadedStep) -> float | None:
        """Count this rank's items; the machines share those of a pass that all of them compute."""
        total = None
        for is_repeated, machines in ((False, 1), (True, len(step.division.shapes))):
            pairs = zip(step.pieces, step.batches, strict=True)
            chosen = [batch for piece, batch in pairs if piece.is_repeated == is_repeated]
            if chosen and (items := self._source.count_items(chosen)) is not None:
                total = (total or 0.0) + items / machines
        return total

    def _pieces(self, division: StepDivision, position: int) -> list[Piece]:
        passes = self.passes(position)
        is_last = not division.has_equal_shapes and not self.passes(position + 1)
        divides_rows = not (is_last or division.divides_passes)
        sizes = [self._size_of(batch, division) if divides_rows else 0 for batch in passes]
        return division.pieces(self._machine, sizes, is_last=is_last)

    def _size_of(self, batch: Any, division: StepDivision) -> int:
        if isinstance(batch, Indices):
            return len(batch.rows)
        rows = rows_in(batch)
        limit = self._source.shape.batch_size
        if rows is None or rows > (limit or rows) or self._begins_without_rows(batch, rows):
            raise ConfigError(
                f"{NAME} cannot divide the rows of this loader's batches, since not all their "
                "fields are tensors or lists with one entry for each row. Set "
                f"{self._source.accumulation_name} to at least {len(division.shapes)}, so "
                "that machines take whole batches, or leave the option out."
            )
        return rows

    def _begins_without_rows(self, batch: Any, rows: int) -> bool:
        """Return whether an epoch's first batch is packed into one row, or has time as its rows."""
        if self.position:
            return False
        limit = self._source.shape.batch_size
        return rows < 2 or bool(limit and is_time_first(batch, limit))

    def _indices(self, divisions: Iterator[StepDivision], first: int) -> Iterator[list[Any]]:
        """Yield the indices of this rank's pieces from this step on."""
        for position in itertools.takewhile(self.passes, itertools.count(first)):
            passes = self.passes(position)
            for piece in self._pieces(next(divisions), position):
                yield _select(passes[piece.number], piece)


def _select(batch: Any, piece: Piece) -> Any:
    """Return a piece's indices, or its rows of a batch that is loaded."""
    if isinstance(batch, Indices):
        return piece.select(batch.rows)
    return batch if piece.rows is None else select_rows(batch, piece.rows)
