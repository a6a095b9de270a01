"""Hugging Face's trainers on machines that meet; ``test_one_job.py`` has what all scripts share."""

from __future__ import annotations

import shutil

import pytest
from one_job_machines import Job, assert_one_model, rows_of, said, steps_of

pytestmark = pytest.mark.slow

ALL_ROWS = list(range(96))

BEST = {
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "load_best_model_at_end": True,
    "metric_for_best_model": "score",
}


@pytest.mark.release
def test_the_best_checkpoint_and_early_stopping_follow_one_metric(tmp_path):
    with Job("transformers", tmp_path) as job:
        common = {"arguments": BEST}
        a, b = job.run_both(common, {"scores": [1, 3, 2, 2, 2]}, {"scores": [1, 2, 3, 4, 5]})
        assert_one_model(a, b)
    assert steps_of(a)[-1] == 15
    assert said(a, "evaluated") == said(b, "evaluated")
    best = {"checkpoint": "saved/checkpoint-8", "head": said(a, "evaluated")[1]["head"]}
    assert said(a, "best") == said(b, "best") == [best]


@pytest.mark.release
def test_a_machine_without_the_best_checkpoint_gets_it_at_the_end(tmp_path):
    common = {"arguments": BEST, "scores": [3, 2, 2, 2], "resume": True}
    with Job("transformers", tmp_path) as job:
        first = [
            one.ends(well=False) for one in job.run_both(common | {"resume": False, "killed at": 9})
        ]
    shutil.rmtree(tmp_path / "a" / "saved")
    (tmp_path / "b" / "saved" / "checkpoint-12").mkdir()  # It was killed while it saved.
    with Job("transformers", tmp_path) as job:
        a, b = job.run_both(common | {"steps": 12})
        assert_one_model(a, b)
    assert steps_of(a)[0] == 8
    assert said(a, "best")[0]["head"] == said(first[0], "evaluated")[0]["head"]


@pytest.mark.release
def test_batches_of_different_sizes_read_every_row_once_and_logs_cover_all_machines(tmp_path):
    with Job("transformers", tmp_path) as job:
        a, b = job.run_both({"steps": 10}, {"batch": 2, "accumulation": 2}, {"batch": 8})
        assert_one_model(a, b)
    assert [len(rows_of(one, [0])) for one in (a, b)] == [4, 8]
    assert sorted(rows_of(a, range(8)) + rows_of(b, range(8))) == ALL_ROWS
    assert "A step has 12 samples, since each machine keeps its batch" in b.text
    assert not said(b, "loss")
    logged = said(a, "loss")
    assert [one["num_input_tokens_seen"] for one in logged] == [60, 120]
    sums = [sum(x["loss"] for x in said(one, "own loss") if x["step"] < 5) for one in (a, b)]
    assert logged[0]["loss"] == pytest.approx((2 * sums[0] + 8 * sums[1]) / 60, abs=1e-3)
    assert said(a, "saved")[0] == said(b, "saved")[0] == {"step": 8, "tokens": 96}


@pytest.mark.release
def test_machines_with_data_of_their_own_read_all_of_it(tmp_path):
    common = {"steps": 12, "arguments": {"save_strategy": "epoch"}}
    with Job("transformers", tmp_path) as job:
        a, b = job.run_both(common, {"rows": [0, 32]}, {"rows": [76, 96]})
        assert_one_model(a, b)
    assert sorted(rows_of(a, range(8))) == ALL_ROWS[:32]
    assert sorted(rows_of(b, range(5))) == ALL_ROWS[76:]
    assert "Each machine reads all of its own training data" in a.text
    assert steps_of(a, "saved") == steps_of(b, "saved")
    assert len(steps_of(a, "saved")) > 1


@pytest.mark.release
def test_sigterm_lets_a_machine_save_and_leave(tmp_path):
    common = {"steps": 60, "pause": 0.05, "arguments": {"save_strategy": "no"}}
    with Job("transformers", tmp_path, ON_NODE_LOSS="continue") as job:
        a, b = job.run_both(common, {"killed at": 3, "signal": "SIGTERM"})
        assert a.ends(well=False).process.returncode == 143
        assert steps_of(b.ends())[-1] == 59
    assert steps_of(a, "saved") == steps_of(b, "saved") == [steps_of(a)[-1] + 1]
    assert steps_of(b, "log")[-1] == 59
