"""Transfers many arrays in batches, so that memory is limited and the link does not wait."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import TypeVar

from gossip_hvd.buffer import pieces
from gossip_hvd.errors import StallError
from gossip_hvd.job.transfers import report_transfer_once

T = TypeVar("T")

Finish = Callable[[], object]
"""Waits for a batch, and delivers its values."""


def transfer_in_batches(
    items: Sequence[T], sizes: Sequence[int], begin: Callable[[Sequence[T], int], Finish], what: str
) -> None:
    """Begin each batch before the one before it is finished, and show how many bytes are done.

    Args:
        items: arrays, tensors or variables.
        sizes: their bytes; they are the same on all ranks, and so are the batches.
        begin: starts a batch; the number tells apart the two that are under way.
        what: names the transfer in the terminal.
    """
    total, done, batches = sum(sizes), 0, [*_batches(sizes)]
    report_transfer_once(what, done, total)
    under_way = deque(begin(items[first], 0) for first in batches[:1])
    try:
        for i, batch in enumerate(batches, 1):
            if i < len(batches):
                under_way.append(begin(items[batches[i]], i % 2))
            under_way.popleft()()
            done += sum(sizes[batch])
            report_transfer_once(what, done, total)
    except StallError:  # The next batch would stall too.
        raise
    except Exception:
        for finish in under_way:  # A second attempt needs the name of this batch.
            with suppress(Exception):
                finish()
        raise


def _batches(sizes: Sequence[int]) -> Iterator[slice]:
    """Yield runs of up to ``pieces.PIECE`` bytes; a larger item is a batch of its own."""
    start, free = 0, pieces.PIECE
    for i, size in enumerate(sizes):
        if size > free and i > start:
            yield slice(start, i)
            start, free = i, pieces.PIECE
        free -= size
    if sizes:
        yield slice(start, None)
