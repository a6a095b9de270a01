"""Ranks with different numbers of steps: the job ends within the limit, perhaps with an error."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from launch import PROGRAMS, Outcome, launch

pytestmark = pytest.mark.slow

PROGRAM = PROGRAMS / "keras_uneven.py"
CASES = [
    ("tensorflow", "1", ""),
    ("tensorflow", "2", "MetricAverageCallback"),
    ("torch", "1", "MetricAverageCallback"),
    ("torch", "2", ""),
]
"""Keras's backend, the ranks of a node, and a callback that all ranks must call."""
ENVIRON = {"GOSSIP_HVD_STALL_TIMEOUT": "6", "GOSSIP_HVD_SHUTDOWN_TIMEOUT": "6"}
SENTENCES = ("StallError", "OrderError", "has been shut down", "no progress", "waited")


@pytest.fixture(scope="module")
def seen() -> dict[tuple[str, str, str], Outcome]:
    """The results of all launches. Two run at the same time, because they mostly wait."""

    def run(case: tuple[str, str, str]) -> Outcome:
        backend, *arguments = case
        environ = {**ENVIRON, "KERAS_BACKEND": backend}
        return launch(PROGRAM, 2, *arguments, limit=200.0, environ=environ)

    with ThreadPoolExecutor(2) as pool:
        return dict(zip(CASES, pool.map(run, CASES), strict=True))


@pytest.mark.release
@pytest.mark.parametrize("case", CASES, ids="-".join)
def test_uneven_steps_end(
    case: tuple[str, str, str], seen: dict[tuple[str, str, str], Outcome]
) -> None:
    outcome = seen[case]
    assert outcome.code is not None, outcome.text
    assert not outcome.left
    if outcome.code:
        assert any(sentence in outcome.text for sentence in SENTENCES), outcome.text


@pytest.mark.release
def test_a_stop_on_one_rank_ends_the_job_without_a_timeout() -> None:
    environ = {"KERAS_BACKEND": "tensorflow", "GOSSIP_HVD_STALL_TIMEOUT": "900"}
    outcome = launch(PROGRAMS / "keras_stop_alone.py", 2, limit=100.0, environ=environ)
    assert outcome.code == 1, outcome.text
    for words in ("rank 0 has joined", "MetricAverageCallback", "model.stop_training"):
        assert words in outcome.err, outcome.text
    assert not outcome.left
