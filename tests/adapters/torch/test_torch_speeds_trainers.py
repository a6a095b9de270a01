"""``GOSSIP_HVD_SPEED`` under Hugging Face's trainer and Accelerate, on machines that meet."""

from __future__ import annotations

import pytest
from one_job_machines import Job, assert_one_model, rows_of, said, steps_of

pytestmark = pytest.mark.release

ALL_ROWS = list(range(96))


def sizes_of(machine) -> list[int]:
    return [len(one["rows"]) for one in said(machine, "step")]


@pytest.mark.slow
def test_a_trainer_keeps_its_stored_division_and_its_epoch_across_a_resume(tmp_path):
    """Batches of one row leave only the accumulation to lower; the second start names no speed."""
    common = {"batch": 1, "accumulation": 6, "arguments": {"max_steps": -1, "num_train_epochs": 1}}
    with Job("transformers", tmp_path) as job:
        killed = {**common, "killed at": 9}
        first = [job.run("a", killed), job.run("b", killed, SPEED="1/3")]
        for one in first:
            one.ends(well=False)
    (tmp_path / "a" / "saved").rename(tmp_path / "lost disk")
    with Job("transformers", tmp_path) as job:
        a, b = job.run("a", common), job.run("b", common, SPEED="auto")
        assert_one_model(a, b)
    (share,) = set(sizes_of(first[1]))
    assert share == 2
    assert (sizes_of(a)[0], sizes_of(b)[0]) == (6, share)
    assert steps_of(a) == list(range(8, -(-96 // (6 + share))))
    read = [rows_of(one, range(8)) for one in first] + [rows_of(one, range(99)) for one in (a, b)]
    assert sorted(row for rows in read for row in rows) == ALL_ROWS


@pytest.mark.slow
def test_a_slow_trainer_with_data_of_its_own_takes_smaller_batches(tmp_path):
    with Job("transformers", tmp_path) as job:
        common = {"batch": 6, "steps": 5}
        a = job.run("a", {**common, "rows": [0, 60]})
        b = job.run("b", {**common, "rows": [60, 96]}, SPEED="1/3")
        assert_one_model(a, b)
    assert (sizes_of(a), sizes_of(b)) == ([6] * 5, [2] * 5)
    assert "A step has 8 samples" in a.text
    assert "no effect" not in a.text


@pytest.mark.slow
def test_accelerate_divides_by_speed_and_resumes_within_an_epoch(tmp_path):
    runs = []
    for steps in (8, 12):
        with Job("accelerate", tmp_path) as job:
            common = {"divided": True, "batch": 6, "steps": steps}
            runs += [job.run("a", common), job.run("b", common, SPEED="0.33")]
            assert_one_model(*runs[-2:])
    assert [sizes_of(one) for one in runs] == [[6] * 8, [2] * 8, [6] * 4, [2] * 4]
    assert sorted(row for one in runs for row in rows_of(one, range(12))) == ALL_ROWS
