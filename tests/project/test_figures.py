"""The figures of Results come from the files of one run of the one command."""

import pytest

from benchmarks.figures.parts import PARTS
from benchmarks.figures.tables import TABLES, ms, ratio
from benchmarks.race.saving import RESULTS, ROOT, load
from benchmarks.to_loss.learning import FILE, SEEDS, Needed, Runs
from benchmarks.to_loss.report import Row, rows
from benchmarks.to_loss.situations import SITUATIONS
from tools.tables import outdated

STEMS = {f"to-loss-{key}": "to-loss" for key in SITUATIONS}
STEMS |= {name: name for name in PARTS if name != "to-loss"}


def test_the_pages_show_the_saved_figures():
    assert not list(outdated(TABLES)), "run: make results ARGS=--only"
    pages = (ROOT / "README.md").read_text() + (ROOT / "docs" / "results.md").read_text()
    assert [name for name in TABLES if pages.count(f"<!-- table: {name} -->") != 1] == []


def test_all_files_are_from_the_one_command_at_one_clean_commit():
    assert {path.stem for path in RESULTS.glob("*.json")} == {*STEMS, FILE.stem}
    abouts = {stem: load(stem)["about"] for stem in STEMS}
    (commit,) = {about["commit"] for about in abouts.values()}
    assert len(commit) == 12
    for stem, name in STEMS.items():
        words = abouts[stem]["command"].replace("--inside", "").split()
        assert " ".join(words) == f"python -m benchmarks.{PARTS[name]} --save {name}"


@pytest.mark.parametrize("key", SITUATIONS)
def test_every_entrant_has_all_seeds(key):
    found = rows(SITUATIONS[key], load(f"to-loss-{key}"), Runs())
    assert {name: len(row.needed) for name, row in found.items()} == dict.fromkeys(
        SITUATIONS[key].entrants, SEEDS
    )


def test_a_cell_has_the_product_and_its_spread():
    needed = [Needed(steps, reached=True, curve=[]) for steps in (400, 500, 600)]
    assert Row("", [1.0, 3.0], needed).cell == "1,000 ±700 (500 × 2.00)"
    missed = [*needed[:2], Needed(600, reached=False, curve=[])]
    assert Row("", [2.0], missed).cell.startswith("over 1,000")
    assert ms([0.1, 0.3]) == "200 ±100"
    assert ratio([1, 3], [1, 2]) == "1.25 ±0.25"
