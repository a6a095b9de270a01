"""The figures of Results come from the files of one run of the one command."""

import argparse
import subprocess

import pytest

from benchmarks.curve.report import ms, ratio
from benchmarks.figures.parts import PARTS
from benchmarks.figures.tables import TABLES
from benchmarks.race import saving
from benchmarks.race.saving import RESULTS, ROOT, load
from benchmarks.to_loss.learning import FILE, SEEDS, Needed, Runs
from benchmarks.to_loss.report import Row, resolved_winner, rows, table
from benchmarks.to_loss.situations import REFERENCE, SITUATIONS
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
    assert "-dirty" not in FILE.read_text()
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
    needed = [Needed(steps, reached=True) for steps in (400, 500, 600)]
    assert Row("", [1.0, 3.0], needed).cell == "1,000 ±700 (500 × 2.00)"
    missed = [*needed[:2], Needed(600, reached=False)]
    assert Row("", [2.0], missed).cell.startswith("over 1,000")
    assert ms([0.1, 0.3]) == "200 ±100"
    assert ratio([1, 3], [1, 2]) == "1.25 ±0.25"


def test_only_a_resolved_lead_is_bold():
    needed = [Needed(100, reached=True)]
    first, near, far = (Row("", steps, needed) for steps in ([1.0, 1.2], [1.1, 1.5], [1.3, 1.4]))
    assert resolved_winner([far, first]) is first
    assert resolved_winner([far, first, near]) is None
    assert resolved_winner([far, Row("", [1.0], [Needed(100, reached=False)])]) is None


def test_the_launches_of_the_reference_are_pooled():
    timed = {
        key: {"megabits": 1, "entrants": {REFERENCE: {"seconds": [step]}}}
        for key, step in (("slow", 1.0), ("fast", 3.0))
    }
    assert table(timed, Runs()).endswith(": 800 ±400 (400 × 2.00), pooled from 2 runs.\n")


def test_a_file_names_the_commit_at_which_its_run_began(monkeypatch, tmp_path):
    def commit():
        git = "git -c user.name=test -c user.email= -c commit.gpgsign=false"
        subprocess.run(f"{git} commit -qm next --allow-empty".split(), cwd=tmp_path, check=True)
        return saving.about("curve")["commit"]

    monkeypatch.setattr(saving, "ROOT", tmp_path)
    monkeypatch.setattr(saving, "RESULTS", tmp_path)
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    first, parser = commit(), argparse.ArgumentParser()
    saving.add_save(parser, "curve")
    file = parser.parse_args(["--save", "run"]).save

    file.write({"rows": [1]})
    assert commit() != first
    file.write({}, "-later")

    assert (load("run")["about"]["commit"], load("run")["rows"]) == (first, [1])
    assert load("run-later")["about"]["commit"] == f"{first}-dirty"
