"""Divides one machine's optimizer step among several machines; arithmetic only.

Under ``same_batch`` every machine's program makes the batches of the whole step. A step is cut into
equal *units*, and each machine computes a run of consecutive units. A unit is a number of whole
passes if the program accumulates enough of them. Otherwise it is some rows of every pass.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.batches.shares import LEAST, Nodes, divide

ASSUMED_BATCH_SIZE = 64
"""Shares of a batch whose size the loader does not tell are planned as if it had so many rows."""

NAME = "--same-batch (same_batch=True)"


class StepShape(NamedTuple):
    """What one machine's own configuration computes in a full optimizer step.

    Attributes:
        ranks: its processes, usually one for each GPU.
        batch_size: the rows of one pass on one rank; None if the loader does not tell.
        passes: the accumulation.
        devices: the GPUs among which ``DataParallel`` divides a rank's batch.
    """

    ranks: int
    batch_size: int | None
    passes: int
    devices: int = 1

    @property
    def rows(self) -> int:
        """The rows of a step."""
        return self.ranks * (self.batch_size or ASSUMED_BATCH_SIZE) * self.passes

    def __str__(self) -> str:
        processes = "1 process" if self.ranks == 1 else f"{self.ranks} processes"
        size = self.batch_size or "unknown size"
        if self.devices > 1:
            size = f"{size} for {self.devices} GPUs"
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
        part: the fraction of the pass that it stands for; 1/n if all n machines compute it whole.
    """

    number: int
    rows: tuple[int, ...] | None = None
    part: float = 1.0

    @property
    def is_repeated(self) -> bool:
        """Whether other machines compute the same rows."""
        return self.rows is None and self.part < 1

    def select(self, indices: list[Any]) -> list[Any]:
        """Return those of a pass's indices that this rank computes."""
        return indices if self.rows is None else [indices[row] for row in self.rows]


@dataclass(frozen=True)
class StepDivision:
    """Which machine computes which part of a step; equal on all ranks.

    Attributes:
        shapes: of the machines that take part, by their numbers.
        speeds: of the same machines, in any unit.
        interleaved: whether a machine deals single rows to its ranks in turn, as PyTorch's
            ``DistributedSampler`` does, and not whole batches, as Accelerate does.
        may_divide_passes: whether the program can leave passes out.
        is_whole: whether every machine computes the whole step, to time it or for want of rows.
        caps: the most rows of each, if single ranks divide a batch that no machine would compute
            alone. Their shares need not be even, and one that is lost keeps its share.
        has_declared_speeds: whether the speeds are the user's, and so stay as they are.
        is_aligned: whether shares are even also where that makes one of them larger.
        by_ranks: whether unequal machines divide the rows among all their ranks, and not in units
            that their batch sizes have in common. Only a sampler can; see ``batch_sizes``.

    Example:
        >>> from gossip_hvd.job.batches.step_division import StepDivision, StepShape
        >>> shapes = {0: StepShape(1, 2, 4), 1: StepShape(1, 2, 4)}
        >>> StepDivision(shapes, speeds={0: 3, 1: 1}).shares
        {0: 3, 1: 1}
    """

    shapes: Mapping[int, StepShape]
    speeds: Mapping[int, float]
    interleaved: bool = False
    may_divide_passes: bool = True
    is_whole: bool = False
    caps: Sequence[int] = ()
    has_declared_speeds: bool = False
    is_aligned: bool = False
    by_ranks: bool = False

    @property
    def rows(self) -> int:
        """The rows of a full step."""
        return next(iter(self.shapes.values())).rows

    @cached_property
    def has_equal_shapes(self) -> bool:
        """Whether each rank has a counterpart with the same batches on every other machine."""
        return len({shape._replace(devices=1) for shape in self.shapes.values()}) == 1

    @cached_property
    def divides_passes(self) -> bool:
        """Whether machines compute whole passes."""
        return self.may_divide_passes and self._units_of_passes >= len(self.shapes)

    @property
    def divides_by_ranks(self) -> bool:
        """Whether ``batch_sizes`` says what a rank computes of a full step, and not ``pieces``."""
        return self.by_ranks and not (self.has_equal_shapes or self.divides_passes)

    @cached_property
    def units(self) -> int:
        """The number of units in a full step."""
        if self.divides_by_ranks:  # A unit gives a rank whole rows in each of its passes.
            return self.rows // math.lcm(*(shape.passes for shape in self.shapes.values()))
        return self._units_of_passes if self.divides_passes else self._units_of(self._multiple)

    @cached_property
    def shares(self) -> dict[int, int]:
        """The units of each machine in a full step."""
        if self.divides_by_ranks:
            return {machine: sum(ranks) for machine, ranks in self._units_of_ranks.items()}
        return self._divided(self.units)

    def batch_sizes(self, machine: int) -> list[int]:
        """Return the rows of a pass on each of a machine's ranks, where rows are divided."""
        shape = self.shapes[machine]
        if self.divides_by_ranks:
            rows_in_unit = self.rows // self.units // shape.passes
            return [units * rows_in_unit for units in self._units_of_ranks[machine]]
        return [round(self.parts[machine] * (shape.batch_size or 0))] * shape.ranks

    @cached_property
    def parts(self) -> dict[int, float]:
        """The fraction of a full step that each machine computes, unless the step is whole."""
        return {machine: max(1, share) / self.units for machine, share in self.shares.items()}

    @property
    def has_smallest_share(self) -> bool:
        """Whether some machine's share cannot become smaller."""
        if self.divides_by_ranks:
            return min(map(max, self._units_of_ranks.values())) <= LEAST
        return min(self.shares.values()) <= self._least

    @property
    def has_single_rows(self) -> bool:
        """Whether some GPU gets only one row of each batch."""
        is_divided = not (self.divides_passes or self.is_whole) and len(self.shapes) > 1
        if is_divided and self.divides_by_ranks:
            return any(1 in self.batch_sizes(machine) for machine in self.shapes)
        return is_divided and self._units_of(self._devices) < LEAST * len(self.shapes)

    def with_rows_for_all_gpus(self) -> StepDivision:
        """Return a whole step if the shares would leave a GPU of ``DataParallel`` without rows."""
        has_too_few = self.units < len(self.shapes) <= self._units_of(1)
        return replace(self, is_whole=True) if has_too_few else self

    def with_equal_speeds(self) -> StepDivision:
        """Return the division if all ranks are equally fast."""
        return replace(self, speeds={machine: one.ranks for machine, one in self.shapes.items()})

    def among(self, machines: Collection[int]) -> StepDivision:
        """Return the division when only these machines are left."""
        if self.caps or self.shapes.keys() == set(machines):
            return self
        return replace(self, shapes={m: one for m, one in self.shapes.items() if m in machines})

    # Messages ----------------------------------------------------------------------------------

    def require_divisible(self, to_divide_passes: str) -> None:
        """Raise ConfigError if a full step is too small for the machines.

        Args:
            to_divide_passes: the advice, with ``{}`` for the number of machines.
        """
        machines = len(self.shapes)
        if self.is_whole or self.units >= machines:
            return
        described = " and ".join(sorted({f"{shape}" for shape in self.shapes.values()}))
        raise ConfigError(
            f"a step of {described} cannot be divided among {machines} machines, since each GPU "
            "needs a row of every batch. Raise the batch size, "
            f"{to_divide_passes.format(machines)}, use fewer machines, or leave out {NAME}, so "
            "that each machine has a batch of its own."
        )

    def describe(self, machine: int) -> str:
        """Say how the machines divide a step, for the lines at the start."""
        shape = self.shapes[machine]
        step = f"{shape.rows} rows" if shape.batch_size else "the loader's batches"
        if len(self.shapes) == 1:
            return f"A step has {step}."
        if self.units < len(self.shapes):
            cause = "their batch sizes have no common divisor"
            if self._units_of(1) >= len(self.shapes):
                cause = "a part of a batch would have fewer rows than a machine has GPUs"
            return f"Every machine computes all {step}, so the job gains nothing: {cause}."
        divided = f"its {shape.passes} passes" if self.divides_passes else "the rows of each batch"
        return f"A step has {step}, as on one machine, and the machines divide {divided}."

    def assumption(self, to_divide_passes: str, has_batch_norm: bool = False) -> str:
        """Return the warning for a loss that is not known; empty unless rows are divided."""
        machines = len(self.shapes)
        if self.divides_passes or self.is_whole or machines == 1:
            return ""
        growth = "; a step then has more rows" if self._units_of_passes < machines else ""
        text = (
            f"{NAME} divides the rows of each batch, which is right only if the loss is a "
            "mean over independent rows. A summed loss, class weights, ignored labels, Dice, "
            "mixup, triplets, in-batch negatives and batch norm give another gradient than on one "
            f"machine. For these, {to_divide_passes.format(machines)}, so that machines take whole "
            f"batches{growth}. Or leave the option out."
        )
        if not self.is_aligned:
            text += (
                " Set GOSSIP_HVD_SHARES=aligned on all machines if shares must be even, as for "
                "mixup, or multiples of DataParallel's GPUs."
            )
        if self.divides_by_ranks and replace(self, by_ranks=False).units < machines:
            text += " With these batch sizes, each machine then computes the whole batch."
        if has_batch_norm and self.has_single_rows:
            text += (
                " Here a GPU gets a single row. A batch norm layer in training mode then fails "
                "(Expected more than 1 value per channel), unless its input has several positions, "
                "as an image has."
            )
        return text

    # A rank's pieces ---------------------------------------------------------------------------

    def pieces(self, machine: int, sizes: Sequence[int], *, is_last: bool = False) -> list[Piece]:
        """Return what a rank of this machine computes; at least one piece, if there is a pass.

        Args:
            machine: its number.
            sizes: the rows of each pass that the rank's program has made for the step. They
                matter only where rows are divided.
            is_last: whether the step may be short, so that each machine pads it for its own ranks.
        """
        numbers = range(len(sizes))
        whole = [Piece(number, part=1 / len(self.shapes)) for number in numbers]
        if self.is_whole or (is_last and not self.has_equal_shapes):
            return whole
        if not self.divides_passes:
            return [self._rows_of_pass(machine, n, sizes[n]) or whole[n] for n in numbers]
        units = len({self.unit_of(machine, number, 0) for number in numbers})
        if units < len(self.shapes):
            return whole
        own = self._own_units(machine, units)
        return [Piece(number) for number in numbers if self.unit_of(machine, number, 0) in own]

    def unit_of(self, machine: int, number: int, row: int) -> int:
        """Return the unit of a row, by the number of its pass and its position there."""
        shape = self.shapes[machine]
        if self.divides_passes:
            return number // (shape.passes // self.units)
        if self.has_equal_shapes:
            return row // self._multiple
        return row // (self._multiple * self._dealt_together(shape)) % self.units

    def _rows_of_pass(self, machine: int, number: int, size: int) -> Piece | None:
        units = size // self._multiple if self.has_equal_shapes else self.units
        if units < self._least * len(self.shapes):
            return None
        own = self._own_units(machine, units)
        if self.has_equal_shapes:
            rest = size % self._multiple
            taker = self._taker_of_rest(units) if rest else machine
            start = own.start * self._multiple + rest * (machine > taker)
            stop = own.stop * self._multiple + rest * (machine >= taker)
            rows = tuple(range(start, stop))
        else:
            rows = tuple(row for row in range(size) if self.unit_of(machine, number, row) in own)
        return Piece(number, rows, len(rows) / size) if rows else None

    def _taker_of_rest(self, units: int) -> int:
        """Return the last machine that has room for the rows of a short batch that fill no unit."""
        shares = self._divided(units)
        have_room = (m for m in shares if self.is_aligned or shares[m] < self.shares[m])
        return max(have_room, default=max(shares))

    def _own_units(self, machine: int, units: int) -> range:
        shares = self.shares if units == self.units else self._divided(units)
        ends = dict(zip(shares, itertools.accumulate(shares.values()), strict=True))
        return range(ends[machine] - shares[machine], ends[machine])

    def _divided(self, units: int) -> dict[int, int]:
        machines = sorted(self.shapes)
        speeds = [self.speeds[machine] for machine in machines]
        shares = divide(units, speeds, self.caps or [units] * len(machines), self._least)
        return dict(zip(machines, shares, strict=True))

    @cached_property
    def _units_of_ranks(self) -> dict[int, list[int]]:
        shapes = dict(sorted(self.shapes.items()))
        machines = [machine for machine, shape in shapes.items() for _ in range(shape.ranks)]
        speeds = [self.speeds[machine] / shapes[machine].ranks for machine in machines]
        caps = [self.units // shapes[machine].ranks for machine in machines]
        units = iter(divide(self.units, speeds, caps, LEAST))
        return {machine: [*itertools.islice(units, one.ranks)] for machine, one in shapes.items()}

    @cached_property
    def _devices(self) -> int:
        return math.lcm(*(shape.devices for shape in self.shapes.values()))

    @cached_property
    def _multiple(self) -> int:
        """Shares are multiples of the GPUs. Those that begin even stay so, as mixup pairs rows.

        Rounding to even shares from the start would make one larger, which may not fit into memory.
        """
        has_pairs = self._units_of(2 * self._devices) >= len(self.shapes) > 1 and not self.caps
        if has_pairs and not self.is_aligned:
            speeds = (self if self.has_declared_speeds else self.with_equal_speeds()).speeds
            units = self._units_of(self._devices)
            machines = sorted(self.shapes)
            first = divide(units, [speeds[m] for m in machines], [units] * len(machines), LEAST)
            has_pairs = not any(share % 2 for share in first)
        return 2 * self._devices if has_pairs else self._devices

    @property
    def _least(self) -> int:
        """The units that every machine gets; batch norm needs two rows."""
        is_single = not self.divides_passes and self._multiple == self._devices
        return LEAST if is_single and self.units >= LEAST * len(self.shapes) else 1

    @property
    def _units_of_passes(self) -> int:
        return math.gcd(*(shape.passes for shape in self.shapes.values()))

    def _units_of(self, multiple: int) -> int:
        """Return the units of a pass, if each has a multiple of so many rows."""
        sizes = [
            divmod(shape.batch_size or ASSUMED_BATCH_SIZE, multiple * self._dealt_together(shape))
            for shape in self.shapes.values()
        ]
        return 1 if any(rest for _, rest in sizes) else math.gcd(*(size for size, _ in sizes))

    def _dealt_together(self, shape: StepShape) -> int:
        """Consecutive rows of a rank's pass that no machine can divide among its ranks."""
        if not self.interleaved:
            return 1
        return math.lcm(*(one.ranks for one in self.shapes.values())) // shape.ranks


def gradient_weight(parts: Mapping[int, float], machine: int, nodes: Nodes) -> float:
    """Return the factor by which the mean gradient of all ranks is the sum over the machines.

    Args:
        parts: by machine, the fraction of the step that it computes; 0 if its rows do not count.
        machine: this rank's.
        nodes: those that take part now. If one is lost, the others' rows stand for the whole step.
    """
    ranks = {min(node): len(node) for node in nodes}
    computed = sum(part for one, part in parts.items() if one in ranks)
    return sum(ranks.values()) / ranks[machine] / computed if parts[machine] else 0.0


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
