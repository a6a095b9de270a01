"""Weighs the passes of a divided step, so that the job's gradient is that of one machine."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from gossip_hvd.anywhere.data.random_state import seeded
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.batches.speed_meter import Timing
from gossip_hvd.job.batches.step_division import Piece, StepDivision, gradient_weight


class LoadedStep(NamedTuple):
    """What a rank has loaded of a step.

    Attributes:
        division: of the step.
        machine: the rank's.
        pieces, batches: what it computes of the program's passes, and their rows.
    """

    division: StepDivision
    machine: int
    pieces: list[Piece]
    batches: list[Any]

    @property
    def is_whole(self) -> bool:
        """Whether every machine computes the whole step."""
        return all(piece.is_repeated for piece in self.pieces)


class Report(NamedTuple):
    """What a rank tells the others of a step that it has loaded.

    Attributes:
        machine: as in ``Introduction``.
        hashes: the ``RowHashes`` of all batches of the step.
        part: the fraction of the step's rows that it computes.
        counts: the tokens, or else the rows, of each of its pieces.
        items: the result of ``Source.count_items``.
        timings: of its latest steps.
        fits_whole: see ``StepPlanner``.
        missing: the numbers of the passes for which its loader has made None of its rows.
        may_skip, backward_passes: see ``SameBatch``.
    """

    machine: int
    hashes: list[Any]
    part: float
    counts: list[int]
    items: float | None
    timings: list[Timing]
    fits_whole: bool
    missing: list[int]
    may_skip: bool = False
    backward_passes: int = 0


class OwnPass(NamedTuple):
    """A pass that this rank computes.

    Attributes:
        number: of the program's pass from which it is taken.
        batch: its rows; None if the loader has skipped them, or another machine's of that pass.
        share: the factor of its loss. With it, the losses of all machines add up to one machine's.
        items: what the trainer is to divide its summed loss by; None if it takes a mean.
        is_repeated: whether all machines compute these rows.
    """

    number: int
    batch: Any
    share: float
    items: float | None
    is_repeated: bool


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
        noise_key: differs between ranks that have different seeds in the plain program.
        divides_rows: whether several machines compute rows of every pass.
        votes_on_skips: whether they then agree after each forward pass if the batch is skipped.
    """

    passes: int
    own: list[OwnPass]
    parts: Mapping[int, float]
    machine: int
    is_last: bool
    seed: tuple[int, ...]
    noise_key: tuple[int, int]
    divides_rows: bool
    votes_on_skips: bool

    @property
    def part(self) -> float:
        """The fraction of the step's rows that this machine computes."""
        return self.parts[self.machine]

    def gradient_weight(self, own: OwnPass) -> float:
        """Return the factor with which the mean gradient of all ranks is that of one machine."""
        nodes = sample_weight_of(session.current()).nodes
        return own.share * gradient_weight(self.parts, self.machine, nodes)

    @contextmanager
    def noise(self, own: OwnPass) -> Iterator[None]:
        """Within it, dropout and other noise differ from those of every other pass of the job.

        Python's generator is the same on machines that divide the rows of a pass. Programs decide
        by it for the whole pass, for example which optimizer steps.
        """
        with seeded(*self.seed, self.machine, self.noise_key, own.number):
            random.seed(repr((*self.seed, own.number)))
            yield


def pairs_passes(division: StepDivision) -> bool:
    """Return whether each machine is one rank, which computes rows of the same passes as all."""
    is_single = all(shape.ranks == 1 for shape in division.shapes.values())
    return is_single and division.has_equal_shapes and not division.divides_passes


def own_passes(
    step: LoadedStep, reports: Mapping[int, list[Report]], local_rank: int, sums_items: bool
) -> list[OwnPass]:
    """Return this rank's passes with their weights.

    Args:
        step: what this rank has loaded.
        reports: on that step, by machine and local rank.
        local_rank: this rank's place in its machine.
        sums_items: whether the trainer's count of items covers all ranks of the machine.
    """
    of_step = _items_of_step(step, reports, local_rank, sums_items)
    missing = {number for ranks in reports.values() for number in ranks[0].missing}
    skipped = missing if pairs_passes(step.division) else set()
    own = []
    for index, (piece, batch) in enumerate(zip(step.pieces, step.batches, strict=True)):
        share = _share_of(step, index, reports, local_rank)
        items = of_step
        if of_step is not None and piece.rows is not None and share:
            items = of_step * share  # The share cancels in a sum, and weighs a mean.
        kept = None if piece.number in skipped else batch
        own.append(OwnPass(piece.number, kept, share, items, piece.is_repeated))
    return own


def _share_of(
    step: LoadedStep, index: int, reports: Mapping[int, list[Report]], local_rank: int
) -> float:
    """Return which part of its pass the rank's piece of this index is, by tokens or else rows."""
    piece = step.pieces[index]
    mine = reports[step.machine]
    if piece.rows is None:
        return piece.part
    if step.division.has_equal_shapes:
        count = mine[local_rank].counts[index]
        total = sum(ranks[local_rank].counts[index] for ranks in reports.values())
    else:
        count = sum(sum(one.counts) for one in mine)
        total = sum(sum(one.counts) for ranks in reports.values() for one in ranks)
    return count / total if total else 0.0


def _items_of_step(
    step: LoadedStep, reports: Mapping[int, list[Report]], local_rank: int, sums_items: bool
) -> float | None:
    mine = reports[step.machine]
    items = mine[local_rank].items
    if items is None:
        return None
    if step.is_whole:
        return items * len(reports)
    if sums_items or step.division.has_equal_shapes:
        rank = 0 if sums_items else local_rank
        return sum(ranks[rank].items or 0.0 for ranks in reports.values())
    return sum(one.items or 0.0 for ranks in reports.values() for one in ranks) / len(mine)
