"""The headline comes from the saved whole runs, and its rules and its program do what they say."""

import json
import subprocess
import sys
import time
from dataclasses import asdict

import numpy as np
import pytest

from benchmarks.headline import report
from benchmarks.headline.entrants import (
    ALONE,
    AVERAGE,
    IN_HEADLINE,
    LEAD,
    OURS,
    SEEDS,
    UNEQUAL,
    UNLIMITED,
    Setting,
)
from benchmarks.headline.task import TARGET, rate_factor
from benchmarks.headline.tuning import LOSS_PER_DOUBLING, Trial, chosen
from benchmarks.race.saving import ROOT, load
from tools.tables import outdated


def test_the_pages_show_the_saved_runs_of_one_clean_commit():
    assert not outdated(report.TABLES), "run: make results ARGS=--only"
    assert "<!-- table: headline -->" in (ROOT / "README.md").read_text()
    assert "<!-- table: whole_runs -->" in (ROOT / "docs" / "results.md").read_text()
    for stem in (report.STEM, "headline/footprint"):
        assert len(load(stem)["about"]["commit"]) == 12


def test_the_saved_runs_have_the_tuned_settings_and_end_in_one_model_at_the_target():
    saved = load(report.STEM)

    assert (saved["target"], tuple(saved["entrants"])) == (TARGET, IN_HEADLINE)
    for name, entrant in saved["entrants"].items():
        assert {**entrant, "runs": None} == {**asdict(chosen(name)), "runs": None}
        assert [run["weights"] >= 80e6 for run in entrant["runs"]] == [True] * len(SEEDS)
    for name in (OURS, UNEQUAL, UNLIMITED):
        runs = saved["entrants"][name]["runs"]
        assert all(check["equal"] for run in runs for check in run["checks"])
    assert all(report.results(saved)[name].reached for name in (OURS, ALONE, LEAD, UNLIMITED))


def run_of(*checks, equal=True):
    """Return a run of a model that the link carries in 8 s; a check is step, seconds and loss."""
    names = "step", "seconds", "loss"
    found = [dict(zip(names, check, strict=True), equal=equal) for check in checks]
    return {"start": 5, "weights": 50e6, "checks": found}


def test_seconds_are_interpolated_and_include_what_is_missing_for_one_model():
    checks = (10, 50, 2.0), (20, 100, 1.3), (30, 140, 0.9)
    runs = {UNLIMITED: [run_of(*checks)], AVERAGE: [run_of(*checks, equal=False)]}
    runs[ALONE] = [run_of(*checks[:2]), run_of((10, 60, 0.5))]

    found = report.results({"target": 1.0, "entrants": {k: {"runs": v} for k, v in runs.items()}})

    assert {name: f"{one}" for name, one in found.items()} == {
        UNLIMITED: "130 (one seed)",
        AVERAGE: "138 (one seed)",
        ALONE: "over 80 (60 to 100)",
        report.LIMITED: "225 (one seed)",
    }


def test_a_trial_above_the_target_plans_more_steps():
    trial = Trial(Setting(ALONE, 4, 0.01, 50), TARGET + LOSS_PER_DOUBLING, training=100, fixed=10)

    assert (trial.seconds, trial.planned.steps) == (pytest.approx(210), 115)


def test_the_rate_rises_falls_and_stays():
    assert [rate_factor(step, 100) for step in (0, 4, 50, 95, 150)] == [0.1, 0.5, 0.5, 0.1, 0.1]


def test_the_lead_is_the_replica_plus_a_multiple_of_its_last_step():
    torch = pytest.importorskip("torch")
    from benchmarks.headline.baselines import Parts, with_lead

    model = torch.nn.ParameterList([torch.zeros(1)])
    optimizer = torch.optim.AdamW(model.parameters(), 1.0, (0.5, 0.999), weight_decay=0)
    baseline = with_lead(Parts(0, 1, model, optimizer, None))
    for _ in range(30):
        model[0].grad = -torch.ones(1)
        optimizer.step()

    assert (baseline.weights()[0].item(), model[0].item()) == pytest.approx((30, 30.9), abs=1e-3)


@pytest.mark.slow
def test_the_program_ends_at_the_first_check_that_reaches_the_target(tmp_path):
    transformers = pytest.importorskip("transformers", "5.27")
    config = transformers.GPT2Config(vocab_size=4, n_positions=16, n_embd=16, n_layer=1, n_head=1)
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    rows = np.resize([0, 1, 2, 3], (40, 16))
    np.savez(tmp_path / "data.npz", train=rows, test=rows[:4])
    setting, began = Setting(ALONE, 4, 0.02, 60), time.monotonic()
    script = [sys.executable, "-m", "benchmarks.headline.fine_tune", json.dumps(asdict(setting))]
    script += [f"--model={tmp_path}", f"--data={tmp_path / 'data.npz'}", "--seed=0", "--target=0.5"]
    script += [f"--folder={tmp_path}", f"--began={began}", "--checks", "1", "50", "60"]

    subprocess.run(script, cwd=ROOT, check=True)

    result = json.loads((tmp_path / "result.json").read_text())
    first, last = result["checks"]
    assert first["loss"] > 0.5 >= last["loss"]
    assert 0 < result["start"] < first["seconds"] < last["seconds"] < time.monotonic() - began
