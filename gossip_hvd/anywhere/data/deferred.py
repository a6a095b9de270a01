"""Separates choosing a batch's rows from loading them, so that a machine loads only its own.

``defer_loading`` makes a copy of the program's loader that yields ``Indices``. Its samplers, its
length and its epochs are the program's. A ``RowLoader`` loads any rows with the program's data set,
collate function and workers.
"""

from __future__ import annotations

import copy
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from gossip_hvd.anywhere.data.row_sample import Reading

WORKER_OPTIONS = (
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)
"""The arguments of ``DataLoader`` that say how rows are loaded."""


@dataclass(frozen=True)
class Indices:
    """Stands for a batch that is not loaded."""

    rows: list[Any]


def can_defer(loader: Any) -> bool:
    """Return whether this loader does nothing but collate rows that it reads by index."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        return False
    return loader.batch_sampler is not None and not isinstance(loader.dataset, IterableDataset)


def defer_loading(loader: Any) -> Any:
    """Return a copy of a loader for which ``can_defer`` holds; it yields ``Indices``."""
    deferred = copy.copy(loader)
    vars(deferred).update(  # A loader refuses to be given another data set.
        dataset=_IndicesOf(loader.dataset),
        collate_fn=Indices,
        num_workers=0,
        pin_memory=False,
        timeout=0,
        prefetch_factor=None,
        persistent_workers=False,
        _DataLoader__multiprocessing_context=None,
        _iterator=None,
    )
    return deferred


class _IndicesOf:
    """A data set whose batches are their indices; in all else it is the given one."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __getitems__(self, indices: Iterable[Any]) -> list[Any]:
        return list(indices)

    def __getitem__(self, index: Any) -> Any:
        return self._dataset[index]

    def __len__(self) -> int:
        return len(self._dataset)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_dataset"), name)


class RowLoader:
    """Loads batches of given rows; its workers prefetch those that are expected next.

    Args:
        loader: the program's.
    """

    def __init__(self, loader: Any) -> None:
        options = {name: getattr(loader, name) for name in WORKER_OPTIONS}
        self._generator = torch.Generator()
        self._requests = _Requests()
        self._loader = DataLoader(
            loader.dataset,
            batch_sampler=self._requests,
            collate_fn=loader.collate_fn,
            generator=self._generator,
            **options,
        )
        self._batches: Iterator[Any] | None = None

    def load(self, step: list[list[Any]], expected: Iterator[list[Any]]) -> list[Any]:
        """Return the batches of a step.

        Args:
            step: the indices of each.
            expected: yields the indices of later batches. It is used only if those of this call
                are not the next ones of an earlier ``expected``.
        """
        batches = []
        for place, rows in enumerate(step, 1):
            if self._batches is None or self._requests.take() != rows:
                self._batches = None  # This ends the workers that have prefetched other rows.
                self._requests.begin(rows, itertools.chain(step[place:], expected))
                self._generator.manual_seed(int(torch.randint(2**62, (), device="cpu")))
                self._batches = iter(self._loader)
                self._requests.take()
            batches.append(next(self._batches))
        return batches

    def collate_parts(self, rows: list[Any], parts: Iterable[Sequence[int]]) -> list[Any]:
        """Read rows once, and return a batch for each part, which has positions among them."""
        collate = self._loader.collate_fn
        samples = Reading.of_loader(self._loader).apply(partial(_read, rows))
        return [collate(copy.deepcopy([samples[place] for place in part])) for part in parts]

    def end_epoch(self) -> None:
        """End the workers, unless they are persistent."""
        self._batches = None


def _read(rows: list[Any], dataset: Any) -> list[Any]:
    read_all = getattr(dataset, "__getitems__", None)
    return list(read_all(rows) if read_all else (dataset[row] for row in rows))


class _Requests:
    """A batch sampler that remembers which of its batches have not been asked for yet."""

    def __init__(self) -> None:
        self._expected: Iterator[list[Any]] = iter(())
        self._unsampled: deque[list[Any]] = deque()
        self._untaken: deque[list[Any]] = deque()

    def begin(self, first: list[Any], expected: Iterator[list[Any]]) -> None:
        self._expected = expected
        self._unsampled = deque([first])
        self._untaken = deque([first])

    def take(self) -> list[Any] | None:
        """Return the rows of the batch that the loader yields next."""
        return self._untaken.popleft() if self._untaken or self._read() else None

    def __iter__(self) -> Iterator[list[Any]]:
        while self._unsampled or self._read():
            yield self._unsampled.popleft()

    def _read(self) -> bool:
        if (rows := next(self._expected, None)) is None:
            return False
        self._unsampled.append(rows)
        self._untaken.append(rows)
        return True
