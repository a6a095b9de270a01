"""With ``same_batch`` a job is the training of one machine: its rows, its weights and its logs."""

from __future__ import annotations

import re

import pytest
import warm
from installed import needs
from launch import PROGRAMS, launch

pytestmark = pytest.mark.slow


def run_cases(name):
    program = PROGRAMS / name
    environ = warm.FOR_TRANSFORMERS
    outcome = launch(program, 1, launcher="python", limit=300, environ=environ, cold=True)
    assert outcome.code == 0, outcome.text
    assert outcome.out.count("passed: ") == len(re.findall("def case_", program.read_text()))


@needs("transformers", "5.0", "the optimizer and the token counts of the cases")
def test_hugging_faces_trainer():
    run_cases("same_batch_transformers.py")


@needs("lightning", "2.2", "the logger of the cases")
def test_lightning():
    run_cases("same_batch_lightning.py")


def test_a_loop_of_ones_own():
    run_cases("same_batch_loop.py")
