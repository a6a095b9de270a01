"""The headline comes from the saved whole runs, and its rules and its script do what they say."""

import json
import math
import subprocess
import sys
import time
from dataclasses import asdict, replace

import numpy as np
import pytest

from benchmarks.headline import machines, report
from benchmarks.headline.entrants import ALONE, ENTRANTS, FP16, OURS, SEEDS, UNLIMITED, Setting
from benchmarks.headline.report import Result, resolved_winner
from benchmarks.headline.tasks import TASKS, batches, check_steps, rate_factor, trigram_loss
from benchmarks.headline.tuning import Trial, chosen
from benchmarks.race.saving import ROOT, load
from tools.tables import outdated


def test_the_pages_show_the_saved_runs_of_one_clean_commit():
    saved = load(report.STEM)

    assert not outdated(report.TABLES), "run: make results ARGS=--only"
    assert "<!-- table: headline -->" in (ROOT / "README.md").read_text()
    assert "<!-- table: whole_runs -->" in (ROOT / "docs" / "results.md").read_text()
    assert len(saved["about"]["commit"]) == 12
    assert saved["minutes"] < 60


@pytest.mark.parametrize("key", TASKS)
def test_the_saved_runs_have_the_tuned_settings_and_end_in_one_model_at_the_target(key):
    task = load(report.STEM)["tasks"][key]

    assert task["target"] == TASKS[key].target < task["trigram"] - 0.3
    assert list(task["entrants"]) == list(ENTRANTS)
    for name, entrant in task["entrants"].items():
        assert {**entrant, "runs": None} == {**asdict(chosen(key, name)), "runs": None}
    for name in (OURS, ALONE, UNLIMITED):
        ends = [run["checks"][-1] for run in task["entrants"][name]["runs"]]
        assert [(end["equal"], end["loss"] <= task["target"]) for end in ends] == [
            (True, True)
        ] * len(SEEDS)
    simulated = json.loads(machines.FILE.read_text())[key]
    assert {run["batch"] for run in simulated.values()} == {chosen(key, OURS).batch}
    assert list(report.projected_seconds(key, task)) == list(machines.COUNTS)


def test_bold_needs_a_lead_with_every_seed():
    found = {OURS: Result([10, 12]), ALONE: Result([13, 20]), UNLIMITED: Result([5, 6])}

    assert resolved_winner(found) == OURS
    assert resolved_winner(found | {ALONE: Result([11, 20])}) is None
    assert resolved_winner(found | {OURS: Result([10, 12], reached=False)}) is None


def test_a_cell_says_what_was_not_reached_repeated_or_run():
    def runs(*ends):
        return {"runs": [{"checks": [{"seconds": s, "loss": loss}]} for s, loss in ends]}

    entrants = {OURS: runs((10, 1.0), (20, 1.1)), ALONE: runs((30, 0.9))}
    entrants[FP16] = {"steps": 115, "runs": [{"step": 2.0}]}

    found = report.results({"target": 1.0, "entrants": entrants})

    assert [f"{one}" for one in found.values()] == ["over 15 (10 to 20)", "30 (one seed)", "*200*"]


def test_a_trial_above_the_target_plans_more_steps_in_whole_periods():
    task, setting = TASKS["scratch"], Setting("scratch", "diloco", 16, 0.01, 500, {"period": 300})
    loss = task.target + task.loss_per_doubling

    assert Trial(replace(setting, options={}), loss, 0.5).seconds == 575
    planned = Trial(setting, loss, 0.5).planned
    assert (planned.steps, planned.period) == (1152, 288)
    assert check_steps(planned.steps, planned.period) == [864, 1152, 1440, 1728, 2016, 2304]


def test_the_rate_rises_falls_and_stays():
    assert [rate_factor(step, 100) for step in (0, 4, 50, 95, 150)] == [0.1, 0.5, 0.5, 0.1, 0.1]


def test_an_epoch_repeats_no_sample():
    epoch = np.concatenate([one for one, _ in zip(batches(10, 3, 0), range(3), strict=False)])

    assert len(set(epoch)) == 9


def text_data(tokens):
    pieces = np.reshape(tokens, (-1, 65))
    train, test = pieces[8:], pieces[:8]
    return {
        "inputs": train[:, :-1],
        "labels": train[:, 1:],
        "test_inputs": test[:, :-1],
        "test_labels": test[:, 1:],
    }


def test_a_table_of_trigrams_learns_what_two_tokens_tell_and_no_more():
    random = np.random.default_rng(0).integers(4, size=65 * 500)
    periodic = np.resize([0, 0, 1, 1], 65 * 500)

    assert trigram_loss(TASKS["scratch"], text_data(random)) == pytest.approx(math.log(4), 0.01)
    assert trigram_loss(TASKS["scratch"], text_data(periodic)) < 0.05


@pytest.mark.slow
def test_the_script_ends_at_the_first_check_that_reaches_the_target(tmp_path):
    np.savez(tmp_path / "data.npz", **text_data(np.resize([0, 0, 1, 1], 65 * 40)))
    setting, began = Setting("scratch", ALONE, 4, 0.01, 40), time.monotonic()
    script = [sys.executable, "-m", "benchmarks.headline.train", json.dumps(asdict(setting))]
    script += ["--data", tmp_path / "data.npz", "--seed", "0", "--checks", "1", "30", "40"]

    subprocess.run([*script, "--folder", tmp_path, "--began", f"{began}"], cwd=ROOT, check=True)

    result = json.loads((tmp_path / "result.json").read_text())
    first, last = result["checks"]
    assert first["loss"] > TASKS["scratch"].target >= last["loss"]
    assert 0 < result["start"] < first["seconds"] < last["seconds"] < time.monotonic() - began
