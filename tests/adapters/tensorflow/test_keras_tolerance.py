"""The means of Keras and TensorFlow, if a machine dies inside them."""

from __future__ import annotations

import pytest
from launch import PROGRAMS, launch


@pytest.mark.release
@pytest.mark.slow
def test_each_mean_divides_by_the_machines_that_took_part():
    outcome = launch(PROGRAMS / "tolerant_keras.py", 1, launcher="python", cold=True, limit=300)
    assert "passed: case_a_machine_dies_inside_each_mean" in outcome.out, outcome.text
