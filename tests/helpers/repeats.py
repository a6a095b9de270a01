"""How often a test repeats one check: with other random numbers, other options or other jobs."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import TypeVar

Case = TypeVar("Case")

SOAK = os.environ.get("GOSSIP_TESTS") == "soak"


def repeats(in_a_soak: int) -> int:
    """All of them under ``make soak``, else a quarter."""
    return in_a_soak if SOAK else -(-in_a_soak // 4)


def endings(run: Callable[[int], str], wanted: set[str], seeds: int) -> set[str]:
    """How seeded runs end. Beyond ``repeats``, seeds run only while a wanted ending is missing."""
    seen: set[str] = set()
    for seed in range(seeds):
        if seed < repeats(seeds) or not seen >= wanted:
            seen.add(run(seed))
    return seen


def in_turn(values: Sequence[Case], turn: int) -> list[Case]:
    """One of these values, and the next one in the next turn; all under ``make soak``."""
    return list(values) if SOAK else [values[turn % len(values)]]


def soak_only(*cases: Case) -> list[Case]:
    """Cases that take no path which the others leave out; none unless under ``make soak``."""
    return list(cases) if SOAK else []


def half(cases: Sequence[Case], second: bool) -> list[Case]:
    """The cases of one of two jobs that divide them; all under ``make soak``.

    The order is 0, 1, 1, 0, …, so that each job gets both values of an option that alternates.
    """
    return [case for i, case in enumerate(cases) if SOAK or i.bit_count() % 2 == second]
