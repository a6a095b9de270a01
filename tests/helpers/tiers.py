"""Lets a mark leave out some rows of a test: ``@pytest.mark.release(except_rows="3x1-node")``.

A row is one combination of a test's parameters. Rows whose id contains the regular expression do
not get the mark, so they run in the tier that the test's other marks give them.
"""

from __future__ import annotations

import re
from typing import NamedTuple

import pytest


class Collected(NamedTuple):
    """What ``test_targets.py`` checks, of all tests and before a target has selected some.

    Attributes:
        marks: every combination of marks that a row has, with the id of one such row.
        unmatched: the tests whose ``except_rows`` names none of their rows.
    """

    marks: dict[frozenset[str], str]
    unmatched: set[str]


COLLECTED = pytest.StashKey[Collected]()


def resolve(items: list[pytest.Item]) -> Collected:
    """Take marks off the rows that they except."""
    asked, matched = set(), set()
    for item in items:
        test, _, row = item.nodeid.partition("[")
        for mark in [one for one in item.own_markers if "except_rows" in one.kwargs]:
            asked.add((test, mark.name))
            if re.search(mark.kwargs["except_rows"], row):
                matched.add((test, mark.name))
                item.own_markers.remove(mark)
    marks = {frozenset(mark.name for mark in item.iter_markers()): item.nodeid for item in items}
    return Collected(marks, {test for test, _ in asked - matched})
