"""The table of ``benchmarks.auto_grid``."""

import pytest

from benchmarks.auto_grid.cells import CELLS
from benchmarks.auto_grid.comparison import TABLES, summary
from tools.tables import outdated


@pytest.mark.prose
def test_results_shows_the_stored_grid():
    assert not outdated(TABLES), "run: make results ARGS=--only"


def row(cell, seconds):
    by_hand = {"delayed": {"steps": 1.1, "seconds": 0.2}, "int4": {"steps": 1.0, "seconds": 0.21}}
    return {"cell": cell, "chosen": "delayed", "changes": 1, "seconds": seconds, "by_hand": by_hand}


def test_the_summary_has_the_worst_cell_and_counts_the_further_steps():
    first, second, *_ = CELLS
    text = summary([row(first, 0.3), row(second, 0.2)])
    assert text.startswith("In 1 of 2 jobs")
    assert "**1.57 times**" in text
    assert text.endswith("| no | `delayed` | 1 | 300 | 200 | `int4` | 210 | 1.57 |\n")
