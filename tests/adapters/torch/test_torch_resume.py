"""A job that is killed after k steps and resumed for k steps has all bits of a job of 2k steps."""

from __future__ import annotations

import json
from typing import Any

import pytest
from launch import PROGRAMS, launch
from resume_job import CASES, MERGED, OPTIONS, cases_of

from gossip_hvd.methods import METHODS

pytestmark = pytest.mark.slow

PROGRAM = PROGRAMS / "resume_job.py"

SHAPES = {"3 nodes of 1": (3, 1), "2 nodes of 2": (4, 2)}
"""The number of ranks, and the number of ranks on each node."""

Verdicts = dict[tuple[str, str, str], list[str]]


def test_every_registered_method_is_resumed() -> None:
    assert set(OPTIONS) == set(METHODS)
    assert {*cases_of(1), *cases_of(2)} == set(CASES)
    for _, size in SHAPES.values():
        assert {(c.method, c.timing) for c in cases_of(size)} == {
            (c.method, c.timing) for c in CASES
        }


@pytest.fixture(scope="module")
def verdicts(tmp_path_factory: pytest.TempPathFactory) -> Verdicts:
    """The errors of every rank, by shape, phase and configuration."""
    found: Verdicts = {}
    folders = {shape: tmp_path_factory.mktemp("job") for shape in SHAPES}

    def run(shape: str, phase: str, of: str) -> None:
        ranks, node_size = SHAPES[shape]
        cold = phase == "resume" and node_size == 1  # with other hashes than the job that saved
        arguments = phase, str(folders[of]), str(node_size)
        outcome = launch(PROGRAM, ranks, *arguments, limit=300, cold=cold)
        # The job kills itself at the end of phase ``save``.
        assert (outcome.code == 0) == (phase != "save"), outcome.text
        assert not outcome.left
        assert ("every node starts from the mean" in outcome.text) == (phase == "merge")
        for rank in range(ranks):
            for line in (folders[of] / f"{phase}{rank}.jsonl").read_text().splitlines():
                case, failure = json.loads(line)
                found.setdefault((of, phase, case), []).append(failure)

    for shape in SHAPES:
        run(shape, "save", shape)
        run(shape, "resume", shape)
    run("2 nodes of 2", "merge", "3 nodes of 1")
    return found


@pytest.mark.release
@pytest.mark.parametrize(
    ("shape", "case"),
    [(shape, case) for shape, (_, size) in SHAPES.items() for case in cases_of(size)],
    ids=str,
)
def test_a_killed_job_resumes_bit_by_bit(shape: str, case: Any, verdicts: Verdicts) -> None:
    ranks, _ = SHAPES[shape]
    for phase in ("save", "resume"):
        assert verdicts[shape, phase, str(case)] == [""] * ranks


@pytest.mark.release
@pytest.mark.parametrize("case", MERGED)
def test_a_job_of_another_shape_starts_from_the_mean(case: str, verdicts: Verdicts) -> None:
    assert verdicts["3 nodes of 1", "merge", case] == [""] * 4
