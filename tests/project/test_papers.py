"""The comparisons of ``make papers``: their arithmetic and their stored runs."""

import json

import pytest

from benchmarks.papers import __main__ as command
from benchmarks.papers import late_machines, launch, slow_link
from benchmarks.papers.cases import Case, read_runs, times_of
from benchmarks.papers.entrants import AUTO, MODEL_BYTES


def test_late_machines_are_compared_with_horovods_run_with_the_same_delays():
    runs, row = read_runs(), late_machines.ROWS[-1]
    for theirs, ours in zip(row.cases("Horovod"), row.cases(row.entrant), strict=True):
        seconds, accuracy = (runs[theirs][name][-1] for name in ("seconds", "accuracy"))
        runs[ours] = {"seconds": [seconds / 2], "accuracy": [accuracy - 0.01]}
    assert "| stalls | **2.00** | 1.00 |" in late_machines.report(runs)


def test_each_case_has_one_run_on_a_clean_commit():
    runs = read_runs()
    assert {*runs} == {case for part in command.PARTS.values() for case in part.cases()}
    assert {len(run["about"]["commit"]) for run in runs.values()} == {12}


def test_a_copy_of_the_model_takes_five_times_the_sleep_of_a_step():
    tasks = pytest.importorskip("benchmarks.papers.tasks")
    assert 4 * sum(weights.numel() for weights in tasks.resnet8().parameters()) == MODEL_BYTES
    transfer = 8e-6 * MODEL_BYTES / slow_link.MEGABITS
    assert transfer / slow_link.SLEEP == pytest.approx(5, rel=0.01)


def test_the_whole_run_has_the_first_step_and_the_merge_and_a_later_step_has_neither():
    times = times_of(Case("SGP", 1, 6), began=100, ends=[110, 113, 116, 117, 118, 125])
    assert times == {"seconds": [25], "step": 3, "later_step": 1}


def test_a_row_has_the_speed_up_of_whole_runs_and_the_paired_difference_in_accuracy():
    def run_of(case):
        is_behind = case.entrant != slow_link.BASELINE
        accuracy = 0.8 + case.seed / 100 - 0.002 * is_behind
        seconds = 100 if case.entrant == slow_link.OURS else 400 if case.megabits else 1
        loss = 0.51 if is_behind else 0.5
        return {"seconds": [seconds], "accuracy": [accuracy], "loss": loss, "later_step": 0.25}

    table = slow_link.report({case: run_of(case) for case in slow_link.cases()})
    assert f"| {slow_link.OURS} | −0.20 | +2.0 | 100 | 4.00 |" in table
    # 50 steps in 400 s, and 350 of 250 ms
    assert "| PowerSGD, rank 2 | −0.20 ±0.00 | +2.0 ±0.0 | *488* | 0.82 |" in table


def test_a_trial_is_described_by_words():
    trial = command.trial_of("recipe=auto", "steps=7", "sleep=0.5", "delays=jitter")
    assert trial == Case(AUTO, 0, 7, sleep=0.5, delays="jitter")
    with pytest.raises(ValueError, match="the settings are seed, steps"):
        command.trial_of("SGP", "step=7")


def test_only_runs_that_are_not_stored_are_made(monkeypatch, tmp_path):
    def store(cases, file):
        jobs.append([case.entrant for case in cases])
        with file.open("a") as runs:
            runs.writelines(json.dumps(case._asdict()) + "\n" for case in cases)

    jobs, file = [], tmp_path / "runs.jsonl"
    monkeypatch.setattr(launch, "launch", store)
    for seed, *names in (1, "Horovod", "SGP"), (1, "SGP", "Gossip-PGA", "GossipGraD"), (2, "SGP"):
        launch.measure([Case(name, seed, 10) for name in names], file)
    assert jobs == [["Horovod"], ["SGP"], ["Gossip-PGA", "GossipGraD"], ["SGP"]]
