"""Checks that all machines have made the same batches for a step, from hashes that they exchange.

Rows with indices are compared by these. Batches of a stream are compared field by field, since
random augmentation may change one field of the same rows: they agree if any field changes from
step to step, and does so alike on both machines.
"""

from __future__ import annotations

import itertools
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from gossip_hvd.anywhere.data.batches import hash_fields
from gossip_hvd.anywhere.data.deferred import Indices

REMEMBERED_STEPS, STEPS_OF_EVIDENCE = 8, 3
"""Streams must differ in several of the last steps, since floats may round differently."""

SEED_ADVICE = (
    "Give all machines the same data, and seed whatever splits, shuffles or samples them with the "
    "same number. If each machine has data of its own, leave out --same-batch (same_batch=True)."
)


class RowHashes(NamedTuple):
    """Describes the batches of a step; the sums over a machine's ranks are compared.

    Attributes:
        batches: their number.
        rows: the number of their rows; 0 in a stream.
        fields: a hash of the indices, or one of each field of a stream.
    """

    batches: int
    rows: int
    fields: list[int]


def hash_rows(passes: Sequence[Any], unit_of: Callable[[int, int], int]) -> RowHashes:
    """Hash a rank's passes; the result depends on the unit of each row, but on no other order."""
    fields = Counter[int]()
    rows = 0
    for number, batch in enumerate(passes):
        if isinstance(batch, Indices):
            rows += len(batch.rows)
            for row, index in enumerate(batch.rows):
                fields[0] += zlib.crc32(f"{unit_of(number, row)} {index}".encode())
        else:
            for place, hashed in enumerate(hash_fields(batch)):
                fields[place] += zlib.crc32(f"{unit_of(number, 0)} {hashed}".encode())
    return RowHashes(len(passes), rows, [*fields.values()])


def sum_hashes(ranks: Iterable[RowHashes]) -> RowHashes:
    """Return the hashes of a machine."""
    batches, rows, fields = zip(*ranks, strict=True)
    return RowHashes(sum(batches), sum(rows), [*map(sum, zip(*fields, strict=False))])


class RowCheck:
    """Compares each machine with the first one, step by step."""

    def __init__(self) -> None:
        self._history: defaultdict[int, deque[tuple[list[int], list[int]]]] = defaultdict(
            lambda: deque(maxlen=REMEMBERED_STEPS)
        )
        self._first_hashes: list[tuple[int, ...]] | None = []

    def take_warning(self) -> str:
        """Say once if the first steps have had nothing by which batches could be told apart."""
        seen = self._first_hashes
        if seen is None or len(seen) < REMEMBERED_STEPS:
            return ""
        self._first_hashes = None
        if len(set(seen)) > 1:
            return ""
        return (
            "the machines cannot compare their batches, since these have no tensor, string or "
            "integer that changes from step to step, in a list, dictionary or dataclass. Nothing "
            f"will notice if their data differ. {SEED_ADVICE}"
        )

    def differences(
        self, hashes: Mapping[int, RowHashes], names: Mapping[int, str], *, compares: bool
    ) -> dict[int, str]:
        """Return, for each machine that differs from the first one, how it does.

        Args:
            hashes: by machine; the first one is the reference.
            names: of the machines.
            compares: whether to compare more than that all machines have a step.
        """
        (reference, first), *others = hashes.items()
        if (
            compares
            and others
            and first.batches
            and not first.rows
            and self._first_hashes is not None
        ):
            self._first_hashes.append(tuple(first.fields))
        found = {}
        for machine, own in others:
            there = names[reference]
            here = names[machine]
            if bool(own.batches) != bool(first.batches):
                ended, other = (there, here) if own.batches else (here, there)
                found[machine] = f"the data have ended on {ended}, but not on {other}"
            elif not compares:
                continue
            elif own.rows != first.rows:
                found[machine] = f"it has {first.rows} rows on {there}, and {own.rows} on {here}"
            elif own.rows and own.fields != first.fields:
                found[machine] = f"the samplers of {there} and {here} have chosen different rows"
            elif not own.rows and self._streams_differ(machine, first, own):
                found[machine] = (
                    f"the batches of {there} and {here} differ in all their fields, as they did "
                    "before (if only a random augmentation does that, set "
                    "GOSSIP_HVD_CHECKS=off)"
                )
        return found

    def _streams_differ(self, machine: int, first: RowHashes, own: RowHashes) -> bool:
        history = self._history[machine]
        history.append((first.fields, own.fields))
        steps = (zip(theirs, mine, strict=False) for theirs, mine in history)
        most = 0
        for pairs in zip(*steps, strict=False):  # of one field, in each step
            changes = sum(before != after for before, after in itertools.pairwise(pairs))
            differences = sum(theirs != mine for theirs, mine in pairs)
            if 2 * differences < changes:
                return False
            most = max(most, differences)
        return most >= STEPS_OF_EVIDENCE
