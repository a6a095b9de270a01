"""The study of kinds of job: its jobs, its arithmetic, the order of its runs, and its pages."""

import json

import pytest

from benchmarks.kinds import __main__ as command
from benchmarks.kinds import report
from benchmarks.kinds.cases import (
    FOUR_BITS,
    HOROVOD,
    HOROVOD_FP16,
    KINDS,
    SAVED,
    SLEEP,
    by_seed,
    cases,
    is_missing,
    on_link,
)
from benchmarks.kinds.seconds import whole_seconds
from benchmarks.papers.cases import read_runs
from benchmarks.papers.entrants import AUTO_METHOD, BARE, REPLAYED
from tools.tables import outdated

TIMED = {
    "choices": [["exact", 2], ["fast", 4]],
    "step_seconds": [5, 3, 2, 2, 0.25, 0.25],
    "merge_seconds": 1,
}


def made_up_runs(kind, replayed_losses):
    """Horovod ends at 0.5 after 150 s; we need 13 s for six steps and the merge, then 0.25 each."""

    def run_of(case):
        if case.entrant == HOROVOD_FP16:
            return {"choices": [[HOROVOD_FP16, 4]], "step_seconds": [1] * 4, "merge_seconds": 0}
        if case.is_timed:
            return {**TIMED, "merge_seconds": 0.5}
        loss = {HOROVOD: 0.5, AUTO_METHOD: 0.505, REPLAYED: replayed_losses.get(case.steps)}
        choices = [["exact", 2], ["fast", case.steps - 2]]
        return {"loss": loss[case.entrant] + (case.seed - 2) / 8, "choices": choices}

    runs = {}
    for case in cases(kind):
        if is_missing(runs, case):
            runs[case] = run_of(case)
    return runs


@pytest.mark.prose
def test_the_pages_show_the_stored_runs():
    assert not outdated(report.TABLES), "run: make results ARGS=--only"


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_learns_and_its_copy_takes_five_steps_on_the_link(kind, monkeypatch):
    torch = pytest.importorskip("torch")
    from benchmarks.kinds import jobs

    generator = torch.Generator().manual_seed(0)
    images = {
        "inputs": torch.randn(80, 28, 28, generator=generator),
        "labels": torch.arange(80) % 10,
    }
    monkeypatch.setattr(jobs, "fashion", images.get)
    torch.manual_seed(0)
    job = jobs.JOBS[kind](node=7, nodes=8)
    megabits = 32e-6 * sum(weights.numel() for weights in job.parameters())
    assert megabits / on_link(AUTO_METHOD, kind).megabits == pytest.approx(5 * SLEEP, rel=0.001)

    batch, optimizer = job.batch(job.rows, generator), job.optimizer()
    optimizer.param_groups[0]["lr"] *= job.rate_factor(0.001)
    before = job(*batch)
    before.backward()
    optimizer.step()
    assert job(*batch) < before
    if kind == "sorted_files":
        assert {*batch[1].tolist()} <= {8, 9}


def test_a_whole_run_has_the_measured_first_steps_then_settled_ones_and_the_merge():
    assert whole_seconds(TIMED, ["exact"] * 2 + ["fast"] * 8) == 12.5 + 4 * 0.25 + 1
    assert whole_seconds(TIMED, ["exact"] * 3 + ["fast"] + ["exact"]) == 8 + 3 + 2 + 3 + 1


@pytest.mark.parametrize(
    ("losses", "cells"),
    [
        ({150: 0.5}, "+0.0 ±0.0 | 150 | 4.00 | **4.00** | 3.06"),
        ({150: 0.52, 180: 0.48}, "+4.0 ±0.0 | 165 ±0 | 4.00 | **3.64** | 2.84"),
        ({150: 0.6, 180: 0.52, 270: 0.46}, "+20.0 ±0.0 | 210 ±0 | 4.00 | **2.86** | 2.34"),
        (
            {150: 0.6, 180: 0.6, 270: 0.6},
            "+20.0 ±0.0 | more than 270 | 4.00 | **less than 2.22** | less than 1.90",
        ),
    ],
)
def test_longer_runs_are_made_until_one_reaches_horovods_loss(losses, cells):
    runs = made_up_runs("fit", losses)
    assert {case.steps for case in runs if case.entrant == REPLAYED} == {*losses}
    assert f"| `fast` | {cells} |" in report.slow_table(runs, ["fit"])
    assert "| 0.500 | +1.0 ±0.0 | `fast` |" in report.fast_table(runs, ["fit"])


def test_the_interval_of_the_steps_is_that_of_the_paired_losses():
    runs = made_up_runs("fit", {150: 0.52, 180: 0.48})
    for case, run in runs.items():
        if case.entrant == REPLAYED:
            run["loss"] += 0.004 * (case.seed - 2)  # as much as three steps gain
    assert "| 165 ±7 |" in report.slow_table(runs, ["fit"])  # t = 4.30, times 3 / √3


def test_only_a_kind_that_all_reduces_in_4_bits_has_the_limit_of_bare_mpi():
    runs, bare = made_up_runs("fit", {150: 0.52, 180: 0.48}), on_link(BARE, "fit")
    assert not is_missing(runs, bare)
    runs[on_link(AUTO_METHOD, "fit")]["choices"] = [["exact", 2], ["fast", 3], [FOUR_BITS, 1]]
    assert is_missing(runs, bare)
    runs[bare] = {"choices": [[BARE, 4]], "step_seconds": [0.2] * 4}
    assert report.limit_text(runs, "fit", report.until_loss(runs, "fit")) == "4.55"


def test_the_sentence_names_the_worst_kind():
    runs = made_up_runs("fit", {150: 0.5}) | made_up_runs("lstm", {150: 0.52, 180: 0.48})
    sentence = "(an LSTM, RMSprop) reaches Horovod's loss **3.64 times as soon**"
    assert sentence in report.slow_table(runs, ["fit", "lstm"])


def test_four_launches_make_all_runs_and_none_is_repeated(monkeypatch, tmp_path):
    def store(cases, file, **_):
        launches.append({case.entrant for case in cases})
        with file.open("a") as runs:
            runs.writelines(json.dumps({**case._asdict(), "loss": 1}) + "\n" for case in cases)

    launches = []
    monkeypatch.setattr(command, "launch", store)
    for _ in range(2):
        command.measure_kinds([*KINDS], tmp_path / "runs.jsonl")
    assert launches == [{HOROVOD}, {HOROVOD_FP16}, {AUTO_METHOD, BARE}, {AUTO_METHOD, REPLAYED}]
    command.measure_kinds(["fit"], tmp_path / "slow.jsonl", slow_only=True)
    assert launches[4:] == [{HOROVOD}, {HOROVOD_FP16}, {AUTO_METHOD, BARE}, {REPLAYED}]


@pytest.mark.parametrize("loss", [9.0, float("nan")])
def test_the_sentence_on_the_fast_link_names_the_worst_kind(loss):
    runs = read_runs(SAVED)
    for case in by_seed(AUTO_METHOD, "lstm"):
        runs[case] = runs[case] | {"loss": loss}
    assert "worst kind (an LSTM, RMSprop)" in report.fast_sentence(runs)
