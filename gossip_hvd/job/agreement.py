"""Compares the settings of all ranks, and raises the same error on every rank if they differ."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import xxhash
from numpy.typing import NDArray

from gossip_hvd.buffer.pieces import pieces_of
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job.package_versions import PACKAGE_OF_FACT, override_advice


class Gatherer(Protocol):
    """Ranks that can gather bytes from each other."""

    rank: int

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """The ``data`` of every rank, by rank; all must call."""


def digest(pieces: Iterable[bytes | memoryview]) -> str:
    """Return a SHA-256 hash; files of earlier releases hold it, so it must not change."""
    whole = hashlib.sha256()
    for piece in pieces:
        whole.update(piece)
    return whole.hexdigest()[:32]


def quick_digest(pieces: Iterable[bytes | memoryview]) -> str:
    """Return a hash by which ranks compare weights; SHA-256 is slower than a fast link."""
    whole = xxhash.xxh3_128()
    for piece in pieces:
        whole.update(piece)
    return whole.hexdigest()


def digest_of_array(array: NDArray[Any]) -> str:
    """The hash of an array's bits, in the order of its elements; at most pieces are copied."""
    pieces = (array[(*index, ...)] for index in pieces_of(array.shape, array.itemsize))
    return quick_digest(piece.ravel().view(np.uint8).data for piece in pieces)


def gather_values(ranks: Gatherer, mine: object, what: str) -> list[Any]:
    """A value of every rank, as JSON carries it; all must call."""
    return [json.loads(text) for text in ranks.allgather(json.dumps(mine).encode(), what)]


def gather_if_different(ranks: Gatherer, mine: object, what: str) -> list[Any]:
    """As ``gather_values``, but none if all are equal; then only their digests travel."""
    digests = ranks.allgather(digest([json.dumps(mine).encode()]).encode(), f"comparing {what}")
    return gather_values(ranks, mine, what) if len(set(digests)) > 1 else []


def find_differing(ranks: Gatherer, digests: Sequence[str], what: str) -> list[int]:
    """The positions at which the ranks' lists of hashes differ; all ranks must call."""
    every = gather_if_different(ranks, [*digests], f"hashes of {what}")
    return [i for i, column in enumerate(zip(*every, strict=True)) if len(set(column)) > 1]


ADVICE = "Give every rank the same settings and packages."


def require_agreement(
    ranks: Gatherer, what: str, facts: Mapping[str, object], advice: str = ADVICE
) -> None:
    """Raise the same error on every rank if their ``facts`` differ; all must call.

    Args:
        ranks: the ranks to compare.
        what: the user's call, such as ``"DistributedOptimizer"``.
        facts: what to compare, by name; values are compared as text.
        advice: what the user should do; the last sentence of the error.

    Raises:
        ConfigError: names the first rank that differs from rank 0, the fact, and both values.
    """
    mine = {key: str(value) for key, value in facts.items()}
    every = gather_if_different(ranks, mine, f"settings of {what}")
    for rank, theirs in enumerate(every):
        if (field := differing_fact(every[0], theirs)) is not None:
            here, there = every[0].get(field, "(absent)"), theirs.get(field, "(absent)")
            raise ConfigError(
                f"{what}: rank {rank} and rank 0 differ in {field}: rank {rank} has "
                f"{there}, rank 0 has {here}. {advice}{override_advice(field)}"
            )


def differing_fact(ours: Mapping[str, str], theirs: Mapping[str, str]) -> str | None:
    """Name the first fact that differs; a package's version counts only if both state it."""
    for name in {**ours, **theirs}:
        is_compared = name not in PACKAGE_OF_FACT or (name in ours and name in theirs)
        if is_compared and ours.get(name) != theirs.get(name):
            return name
    return None


def require_success(ranks: Gatherer, what: str, failure: str) -> None:
    """Raise the same error on every rank if one of them has failed; all must call.

    Args:
        ranks: all ranks.
        what: the user's call, such as ``"save_checkpoint"``.
        failure: what went wrong on this rank; empty if nothing did.

    Raises:
        CheckpointError: names the first rank that has failed.
    """
    for rank, text in enumerate(ranks.allgather(failure.encode(), what)):
        if text:
            raise CheckpointError(f"{what}: rank {rank}: {text.decode()}")
