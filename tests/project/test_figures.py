"""The manual's figures come from the stored files, and those from clean commits."""

import argparse
import subprocess

import pytest

from benchmarks.calls import comparison as calls
from benchmarks.curve.report import ms, ratio
from benchmarks.figures import TABLES
from benchmarks.race import saving
from benchmarks.race.saving import RESULTS, ROOT, load
from benchmarks.real_size import comparison as real_size
from tools.tables import outdated


@pytest.mark.prose
def test_the_pages_show_each_saved_table_once():
    assert not list(outdated(TABLES)), "run: make results"
    names = "README.md", "docs/reference/results.md", "benchmarks/README.md"
    pages = "".join((ROOT / name).read_text() for name in names)
    assert [name for name in TABLES if pages.count(f"<!-- table: {name} -->") != 1] == []


def test_every_saved_file_has_a_table_and_a_clean_commit():
    saved = {path.stem for path in RESULTS.glob("*.json")}
    assert saved == {*real_size.STEMS.values(), calls.STEM}
    assert {len(load(stem)["about"]["commit"]) for stem in saved} == {12}


def test_a_cell_has_the_mean_and_its_spread():
    assert ms([0.1, 0.3]) == "200 ±100"
    assert ratio([1, 3], [1, 2]) == "1.25 ±0.25"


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
