"""Divides one machine's optimizer step among several machines; arithmetic only.

Under ``same_batch`` every machine's program makes the batches of the whole step. A step is cut into
equal *units*, and each machine computes a run of consecutive units. A unit is a number of whole
passes if the program accumulates enough of them. Otherwise it is some rows of every pass.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.shares import LEAST, divide, duration

TIMED_STEPS = 15
"""A machine's speed is the median over at most so many steps, since the last change of shares."""

LEAST_GAIN, NOISE = 0.05, 0.4
"""New shares must shorten a step by ``LEAST_GAIN + NOISE / timed steps`` of its time."""

ASSUMED_BATCH_SIZE = 64
"""Shares of a batch whose size the loader does not tell are planned as if it had so many rows."""

NAME = "--same-batch (same_batch=True)"

OTHER_WAY = (
    f"Raise the batch size or the accumulation, use fewer machines, or leave out {NAME}, so that "
    "each machine has a batch of its own."
)


class StepShape(NamedTuple):
    """What one machine's own configuration computes in a full optimizer step.

    Attributes:
        ranks: its processes, usually one for each GPU.
        batch_size: the rows of one pass on one rank; None if the loader does not tell.
        passes: the accumulation.
    """

    ranks: int
    batch_size: int | None
    passes: int

    @property
    def rows(self) -> int:
        """The rows of a step."""
        return self.ranks * (self.batch_size or ASSUMED_BATCH_SIZE) * self.passes

    def __str__(self) -> str:
        processes = "1 process" if self.ranks == 1 else f"{self.ranks} processes"
        size = self.batch_size or "unknown size"
        return f"{processes} × a batch of {size} × an accumulation of {self.passes}"


def require_same_step(shapes: Mapping[str, StepShape], setting: str) -> None:
    """Raise ConfigError unless all machines have equally many rows in a step.

    Args:
        shapes: by the machine's name in messages.
        setting: the program's name for the accumulation.
    """
    (first_name, first), *others = shapes.items()
    for name, shape in others:
        if shape.rows == first.rows:
            continue
        passes, rest = divmod(first.rows, shape.rows // shape.passes)
        change = f"On {name}, set {setting} to {passes}."
        if rest or not passes:
            change = f"Change the batch size or {setting} until the two products are equal."
        raise ConfigError(
            f"with {NAME}, each machine's own configuration must give the same step, but "
            f"{first_name} has {first.rows} rows ({first}), and {name} has {shape.rows} "
            f"({shape}). {change}"
        )


def require_one_data_set(data: str) -> None:
    """Raise `ConfigError` if a trainer's ``data`` option gives each machine data of its own."""
    if data == "own":
        raise ConfigError(
            f"{NAME} divides the batches of one data set, so it excludes data of each machine's "
            "own. Leave out one of the two options."
        )


class Piece(NamedTuple):
    """What a rank computes of one of its program's passes.

    Attributes:
        number: of the pass in the step.
        rows: their positions in the pass; None for all.
        is_repeated: whether every machine computes it, since it is too small to divide.
    """

    number: int
    rows: tuple[int, ...] | None = None
    is_repeated: bool = False


@dataclass(frozen=True)
class StepDivision:
    """Which machine computes which part of a step; equal on all ranks.

    Attributes:
        shapes: of the machines that take part, by their numbers.
        speeds: of the same machines, in any unit.
        interleaved: whether a machine deals single rows to its ranks in turn, as PyTorch's
            ``DistributedSampler`` does, and not whole batches, as Accelerate does.

    Example:
        >>> from gossip_hvd.job.step_division import StepDivision, StepShape
        >>> shapes = {0: StepShape(1, 2, 4), 1: StepShape(1, 2, 4)}
        >>> StepDivision(shapes, speeds={0: 3, 1: 1}).shares
        {0: 3, 1: 1}
    """

    shapes: Mapping[int, StepShape]
    speeds: Mapping[int, float]
    interleaved: bool = False

    @property
    def has_equal_shapes(self) -> bool:
        """Whether each rank has a counterpart with the same batches on every other machine."""
        return len(set(self.shapes.values())) == 1

    @property
    def divides_passes(self) -> bool:
        """Whether machines compute whole passes."""
        return self._units_of_passes >= len(self.shapes)

    @property
    def units(self) -> int:
        """The number of units in a full step."""
        return self._units_of_passes if self.divides_passes else self._units_of_rows

    @cached_property
    def shares(self) -> dict[int, int]:
        """The units of each machine in a full step."""
        return self._divided(self.units)

    @property
    def has_smallest_share(self) -> bool:
        """Whether some machine's share cannot become smaller."""
        return min(self.shares.values()) <= self._least

    def require_divisible(self) -> None:
        """Raise ConfigError if a full step has fewer units than there are machines."""
        if self.units < len(self.shapes):
            described = " and ".join(sorted({f"{shape}" for shape in self.shapes.values()}))
            raise ConfigError(
                f"a step of {described} cannot be divided among {len(self.shapes)} machines, "
                f"since each needs a pass, or a row of every batch. {OTHER_WAY}"
            )

    def pieces(self, machine: int, sizes: Sequence[int], *, whole: bool = False) -> list[Piece]:
        """Return what a rank of this machine computes; at least one piece, if there is a pass.

        Args:
            machine: its number.
            sizes: the rows of each pass that the rank's program has made for the step. They
                matter only where rows are divided.
            whole: whether every machine computes the whole step.
        """
        numbers = range(len(sizes))
        if not (whole or self.divides_passes):
            return [self._rows_of_pass(machine, number, sizes[number]) for number in numbers]
        units = len({self.unit_of(machine, number, 0) for number in numbers})
        if whole or units < len(self.shapes):
            return [Piece(number, is_repeated=True) for number in numbers]
        own = self._own_units(machine, units)
        return [Piece(number) for number in numbers if self.unit_of(machine, number, 0) in own]

    def unit_of(self, machine: int, number: int, row: int) -> int:
        """Return the unit of a row, by the number of its pass and its position there."""
        shape = self.shapes[machine]
        if self.divides_passes:
            return number // (shape.passes // self._units_of_passes)
        if self.has_equal_shapes:
            return row
        return row // self._rows_in_unit(shape) % self._units_of_rows

    def _rows_of_pass(self, machine: int, number: int, size: int) -> Piece:
        units = size if self.has_equal_shapes else self.units
        if units < self._least * len(self.shapes):
            return Piece(number, is_repeated=True)
        own = self._own_units(machine, units)
        rows = tuple(row for row in range(size) if self.unit_of(machine, number, row) in own)
        return Piece(number, rows) if rows else Piece(number, is_repeated=True)

    def _own_units(self, machine: int, units: int) -> range:
        shares = self._divided(units)
        ends = dict(zip(shares, itertools.accumulate(shares.values()), strict=True))
        return range(ends[machine] - shares[machine], ends[machine])

    def _divided(self, units: int) -> dict[int, int]:
        machines = sorted(self.shapes)
        speeds = [self.speeds[machine] for machine in machines]
        shares = divide(units, speeds, [units] * len(machines), self._least)
        return dict(zip(machines, shares, strict=True))

    @property
    def _least(self) -> int:
        """The units that every machine gets; batch norm needs two rows."""
        has_room = self.units >= LEAST * len(self.shapes)
        return LEAST if has_room and not self.divides_passes else 1

    @property
    def _units_of_passes(self) -> int:
        return math.gcd(*(shape.passes for shape in self.shapes.values()))

    @property
    def _units_of_rows(self) -> int:
        shapes = self.shapes.values()
        sizes = [
            divmod(shape.batch_size or ASSUMED_BATCH_SIZE, self._rows_in_unit(shape))
            for shape in shapes
        ]
        return 1 if any(rest for _, rest in sizes) else math.gcd(*(size for size, _ in sizes))

    def _rows_in_unit(self, shape: StepShape) -> int:
        """Consecutive rows of a rank's pass that no machine can divide among its ranks."""
        if not self.interleaved:
            return 1
        return math.lcm(*(one.ranks for one in self.shapes.values())) // shape.ranks


class MeasuredSpeeds:
    """Follows the times of real steps; all ranks give it the same numbers, and so agree."""

    def __init__(self) -> None:
        self._seconds: defaultdict[int, deque[float]] = defaultdict(
            lambda: deque(maxlen=TIMED_STEPS)
        )
        self._fewest_steps = 1

    def add(self, seconds: Mapping[int, float]) -> None:
        """Note how long each machine has computed in a step with the present shares."""
        for machine, time in seconds.items():
            self._seconds[machine].append(max(time, 1e-6))

    def better_division(self, present: StepDivision) -> StepDivision | None:
        """Return a division that is clearly faster, if there is one, and then begin anew."""
        shares = present.shares
        steps = min(len(self._seconds[machine]) for machine in shares)
        if steps < self._fewest_steps:
            return None
        speeds = {m: share / statistics.median(self._seconds[m]) for m, share in shares.items()}
        better = StepDivision(present.shapes, speeds, present.interleaved)
        before = duration([*shares.values()], [*speeds.values()])
        after = duration([*better.shares.values()], [*speeds.values()])
        if after > before * (1 - LEAST_GAIN - NOISE / steps):
            return None
        self._seconds.clear()
        self._fewest_steps = 3  # A new batch size may slow one step, which a median ignores.
        return better


def describe_grown_batch(rows: int | None, *, is_divided: bool) -> str:
    """Say, without ``same_batch``, that a step has the batches of all machines.

    Args:
        rows: of a step on all machines, if they are known.
        is_divided: whether it has been checked that the machines read different rows.
    """
    data = "The machines divide the training data. " if is_divided else ""
    step = f"A step has {rows} samples, since each machine" if rows else "Each machine"
    return (
        f"{data}{step} keeps its batch: the global batch has grown. With --same-batch, the "
        "machines would divide one machine's step, and finish it sooner."
    )
