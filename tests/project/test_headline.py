"""The headline comes from the saved whole runs, and its rules and its program do what they say."""

import json
import subprocess
import sys
import time
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.headline import report
from benchmarks.headline.__main__ import parsed_arguments
from benchmarks.headline.entrants import (
    ENTRANTS,
    LLAMA_ALONE,
    LORA_ALONE,
    LORA_OURS,
    LORA_TUNED,
    LORA_UNEQUAL,
)
from benchmarks.headline.runs import append_run, as_json, counted_pairs, missing, read_runs
from benchmarks.headline.tasks import FINE_TUNING
from benchmarks.race.saving import ROOT


def test_the_saved_runs_are_of_clean_commits():
    for saved in read_runs(report.RUNS):
        assert len(saved["about"]["commit"]) == 12


def run_of(name, seconds, gauge=0.010, attempt=1, seed=1):
    """Return a stored run whose start takes 10 s, and whose steps take equally long."""
    setting = ENTRANTS[name].setting
    step = (seconds - 10) / setting.steps
    run = {"entrant": name, "seed": seed, "attempt": attempt, "setting": as_json(setting)}
    run["about"] = {"commit": "a"}
    return dict(run, seconds=seconds, gauge=gauge, loss=1.0, step_seconds=step)


def test_an_interrupted_command_goes_on_with_the_missing_runs(tmp_path):
    file, names = tmp_path / "new" / "runs.jsonl", [LORA_OURS, LORA_UNEQUAL]
    assert missing(read_runs(file), names, 1, 1, "a") == [LORA_ALONE, *names]

    append_run(file, run_of(LORA_ALONE, 600))
    append_run(file, run_of(LORA_UNEQUAL, 500))

    assert missing(read_runs(file), names, 1, 1, "a") == [LORA_OURS]
    assert missing(read_runs(file), names, 2, 1, "a") == [LORA_ALONE, *names]


def test_an_entrant_that_is_in_no_pair_runs_once_for_each_seed():
    names, runs = [LORA_ALONE, LORA_TUNED], [run_of(LORA_TUNED, 120)]

    assert missing(runs, names, 1, 2, "b") == []
    assert missing(runs, names, 2, 1, "b") == [LORA_TUNED]
    assert f"| {LORA_TUNED} | 120 |  | 1.000 |" in report.table(runs, FINE_TUNING)


def test_one_machine_without_its_pair_is_refused(capsys):
    assert parsed_arguments(["--entrant", LORA_ALONE, LORA_OURS, LORA_TUNED]).entrant

    with pytest.raises(SystemExit):
        parsed_arguments(["--entrant", LORA_ALONE])

    assert f"name '{LORA_OURS}' instead" in capsys.readouterr().err


def test_a_run_of_an_earlier_setting_does_not_count():
    runs = [run_of(LORA_ALONE, 600), run_of(LORA_OURS, 300)]
    runs[1]["setting"]["rate"] *= 2

    assert counted_pairs(runs, LORA_OURS) == []
    assert missing(runs, [LORA_OURS], 1, 1, "a") == [LORA_OURS]


def test_runs_of_two_commits_are_no_pair():
    runs = [run_of(LORA_ALONE, 600), run_of(LORA_OURS, 300) | {"about": {"commit": "b"}}]

    assert counted_pairs(runs, LORA_OURS) == []
    assert missing(runs, [LORA_OURS], 1, 2, "a") == [LORA_ALONE, LORA_OURS]


def test_no_run_is_made_for_a_partner_of_another_commit():
    runs = [run_of(LORA_ALONE, 600)]

    assert missing(runs, [LORA_OURS], 1, 1, "b") == []
    assert missing(runs, [LORA_OURS], 1, 2, "b") == [LORA_ALONE, LORA_OURS]


def test_a_pair_whose_gauges_differ_is_repeated_and_kept():
    names = [LORA_OURS, LORA_UNEQUAL]
    runs = [run_of(LORA_ALONE, 900), run_of(LORA_OURS, 300, 0.0089), run_of(LORA_UNEQUAL, 750)]

    assert missing(runs, names, 1, 2, "a") == [LORA_ALONE, LORA_OURS]
    assert "| **3.00** (3.00†) |" in report.table(runs, FINE_TUNING)

    runs += [run_of(LORA_ALONE, 610, attempt=2), run_of(LORA_OURS, 310, 0.0109, attempt=2)]

    assert missing(runs, names, 1, 3, "a") == []
    table = report.table(runs, FINE_TUNING)
    assert f"| {LORA_ALONE} | 610 |  | 1.000 |" in table
    assert f"| {LORA_OURS} | 310 | **1.97** (1.97) |" in table
    assert f"| {LORA_UNEQUAL} | 750 | **1.20** (1.20) |" in table
    assert "**3.00**" not in table


@pytest.mark.release
@pytest.mark.slow
def test_the_program_trains_and_reports_its_times(tmp_path):
    transformers = pytest.importorskip("transformers", "5.27")
    config = transformers.GPT2Config(vocab_size=4, n_positions=16, n_embd=16, n_layer=1, n_head=1)
    config.save_pretrained(tmp_path)
    rows = np.resize([0, 1, 2, 3], (40, 16))
    np.savez(tmp_path / "data.npz", train=rows, test=rows[:4])
    setting = replace(ENTRANTS[LLAMA_ALONE].setting, steps=60, batch=4, rate=0.02)
    began = time.monotonic()
    script = [sys.executable, "-m", "benchmarks.headline.program", json.dumps(as_json(setting))]
    script += [f"--model={tmp_path}", f"--data={tmp_path / 'data.npz'}", "--seed=0"]
    script += [f"--output={tmp_path}", f"--began={began}"]

    subprocess.run(script, cwd=ROOT, check=True)

    result = json.loads((tmp_path / "result.json").read_text())
    steps, seconds, losses = zip(*result["curve"], strict=True)
    assert steps == tuple(range(10, 61, 10))
    assert losses[0] > 0.5 > result["loss"]
    assert 0 < seconds[0] < seconds[-1] <= result["seconds"] + 0.01 < time.monotonic() - began
    assert result["gauge"] > 0
