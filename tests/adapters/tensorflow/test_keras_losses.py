"""Jobs of Keras and TensorFlow in which a node is killed: the others continue."""

from __future__ import annotations

import pytest
from launch import PROGRAMS
from nodes import train, train_and_return

pytestmark = pytest.mark.slow

RETURNING = PROGRAMS / "keras_returning_job.py"
LOSING_ONE = PROGRAMS / "tensorflow_losing_job.py"


@pytest.mark.release
@pytest.mark.parametrize(("backend", "timing"), [("tensorflow", "awc"), ("torch", "atc")])
def test_a_restarted_node_joins_with_the_state_of_the_others(backend: str, timing: str) -> None:
    """The program compares epochs, rounds, steps and weights of all ranks."""
    environ = {"KERAS_BACKEND": backend}
    train_and_return([str(RETURNING), timing], limit=180.0, environ=environ)


@pytest.mark.extended
def test_graphs_continue_with_the_remaining_ranks() -> None:
    """The program compares numbers of ranks, sums and means that graphs compute."""
    outcome = train([str(LOSING_ONE)], limit=120.0)
    # The mean of what the nodes 1 and 2 have is 1.5.
    assert sorted(outcome.out.splitlines()) == [f"rank {r} of 2: 10 rounds, 1.5" for r in (0, 1)]
