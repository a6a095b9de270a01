"""Loads one rank's part of the steps that a program's loader makes for one machine."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.step_division import NAME, Piece, StepDivision, StepShape
from gossip_hvd.torch.core.data.batches import is_time_first, rows_in, select_rows, tokens_in
from gossip_hvd.torch.core.data.deferred import Indices, RowLoader
from gossip_hvd.torch.core.data.fingerprint import Fingerprint
from gossip_hvd.torch.core.data.random_state import LoaderRandomness, seeded
from gossip_hvd.torch.core.data.row_check import hash_rows
from gossip_hvd.torch.core.data.step_weights import LoadedStep, Report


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

    def load(self, division: StepDivision, seed: str) -> LoadedStep:
        """Load this rank's part of the next step; random augmentation depends on the seed."""
        pieces = self._pieces(division, self.position)  # The samplers must not draw from that seed.
        with seeded(seed, self.position, self._machine):
            batches = [self._load(division, index, piece) for index, piece in enumerate(pieces)]
        return LoadedStep(division, self._machine, pieces, batches)

    def report_on(self, step: LoadedStep, seconds: float, timed_shares: list[int]) -> Report:
        """Describe the next step, with the time of an earlier one; see ``Report``."""
        passes = self.passes(self.position)
        counts = []
        part = 0.0
        for piece, batch in zip(step.pieces, step.batches, strict=True):
            if piece.rows is None:
                counts.append(0)
                part += 1 / len(step.division.shapes) if piece.is_repeated else 1
            else:
                tokens = tokens_in(batch)
                counts.append(len(piece.rows) if tokens is None else tokens)
                part += len(piece.rows) / self._size_of(passes[piece.number], step.division)
        return Report(
            self._machine,
            [*hash_rows(passes, partial(step.division.unit_of, self._machine))],
            part / max(1, len(passes)),
            counts,
            self._count_items(step),
            seconds,
            timed_shares,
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
        # Each machine pads an epoch's last step for its own ranks.
        whole = not division.has_equal_shapes and not self.passes(position + 1)
        divides_rows = not (whole or division.divides_passes)
        sizes = [self._size_of(batch, division) if divides_rows else 0 for batch in passes]
        return division.pieces(self._machine, sizes, whole=whole)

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

    def _load(self, division: StepDivision, index: int, piece: Piece) -> Any:
        batch = self.passes(self.position)[piece.number]
        if not isinstance(batch, Indices):
            return batch if piece.rows is None else select_rows(batch, piece.rows)
        assert self._source.rows is not None
        rows = itertools.islice(self._own_indices(division), index, None)
        return self._source.rows.load(next(rows), rows)

    def _own_indices(self, division: StepDivision) -> Iterator[list[Any]]:
        """Yield the indices of this rank's pieces from the next step on, if the division stays."""
        for position in itertools.takewhile(self.passes, itertools.count(self.position)):
            passes = self.passes(position)
            for piece in self._pieces(division, position):
                indices = passes[piece.number].rows
                yield indices if piece.rows is None else [indices[row] for row in piece.rows]
