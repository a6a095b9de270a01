"""Checks that all machines have made the same batches for a step, from hashes that they exchange.

Rows with indices are compared by these. Batches of a stream are compared field by field, since
random augmentation may change one field of the same rows: they agree if any field agrees whose
values change from step to step.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from gossip_hvd.torch.core.data.batches import hash_fields
from gossip_hvd.torch.core.data.deferred import Indices

STEPS_OF_EVIDENCE = 3
"""Streams count as different after so many steps in a row, since floats may round differently."""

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
    fields, rows = Counter[int](), 0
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
        self._previous: list[int] = []
        self._evidence = Counter[int]()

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
        previous = zip(first.fields, self._previous, strict=False)
        changing = [place for place, (now, before) in enumerate(previous) if now != before]
        self._previous = first.fields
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
            elif not own.rows and self._streams_differ(machine, first, own, changing):
                found[machine] = (
                    f"the batches of {there} and {here} have differed in all their fields for "
                    f"{STEPS_OF_EVIDENCE} steps (if only a random augmentation does that, set "
                    "GOSSIP_HVD_CHECKS=off)"
                )
        return found

    def _streams_differ(
        self, machine: int, first: RowHashes, own: RowHashes, changing: list[int]
    ) -> bool:
        if any(own.fields[place : place + 1] == [first.fields[place]] for place in changing):
            self._evidence[machine] = 0
        elif changing:
            self._evidence[machine] += 1
        return self._evidence[machine] >= STEPS_OF_EVIDENCE
