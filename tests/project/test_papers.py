"""The comparison of ``make papers``: its arithmetic, its stored runs, and the pages with them."""

import json
from itertools import product

import pytest

from benchmarks.papers import __main__ as command
from benchmarks.papers import report
from benchmarks.papers.entrants import ENTRANTS, SEEDS
from benchmarks.race.saving import ROOT
from tools.tables import outdated


def run_of(entrant, seed, seconds, accuracy):
    return {"entrant": entrant, "seed": seed, "seconds": seconds, "accuracy": accuracy}


@pytest.mark.prose
def test_the_pages_show_the_stored_runs():
    assert not outdated(report.TABLES), "run: make results ARGS=--only"
    assert "<!-- table: papers_sentence -->" in (ROOT / "README.md").read_text()
    assert "<!-- table: papers -->" in (ROOT / "docs/reference/results.md").read_text()


def test_each_entrant_has_one_run_for_each_seed_with_the_defaults_on_a_clean_commit():
    runs, defaults = report.read_runs(), command.options().parse_args([])
    assert sorted((run["entrant"], run["seed"]) for run in runs) == sorted(product(ENTRANTS, SEEDS))
    assert {(run["steps"], run["megabits"]) for run in runs} == {
        (defaults.steps, defaults.megabits)
    }
    assert {len(run["about"]["commit"]) for run in runs} == {12}


@pytest.mark.parametrize(("target", "seconds"), [(0.1, 10), (0.7, 15), (0.85, 37.5), (0.95, None)])
def test_the_time_to_a_target_is_that_of_the_first_crossing(target, seconds):
    curve = report.Curve([run_of("SGP", 1, [10, 20, 30, 40], [0.6, 0.8, 0.7, 0.9])], "SGP")
    assert curve.seconds_to(target) == pytest.approx(seconds)


def test_a_row_names_the_seed_that_never_reaches_the_target():
    runs = [
        *(run_of("Horovod", seed, [100, 200], [0.897, 0.903]) for seed in (1, 2)),
        run_of("SGP", 1, [50, 100], [0.89, 0.93]),
        run_of("SGP", 2, [50, 100], [0.89, 0.89]),
    ]
    assert "| SGP | 91.00 ±2.00 | 100 ±0 | 75 | 2.00 | 2.40, never |" in report.table(runs)


def test_only_runs_that_are_not_stored_are_made(monkeypatch, tmp_path):
    def launch(names, file, settings):
        jobs.append(names)
        with file.open("a") as runs:
            runs.writelines(json.dumps({"entrant": name, **settings}) + "\n" for name in names)

    jobs, file = [], tmp_path / "runs.jsonl"
    monkeypatch.setattr(command, "launch", launch)
    command.measure(["Horovod", "SGP"], file, seed=1)
    command.measure(["SGP", "Gossip-PGA", "GossipGraD"], file, seed=1)
    command.measure(["SGP"], file, seed=2)
    assert jobs == [["Horovod"], ["SGP"], ["Gossip-PGA", "GossipGraD"], ["SGP"]]
