"""Programs under ``run`` with stages, searches, own averages, or settings that differ."""

from __future__ import annotations

import pytest
import warm
from installed import needs
from launch import PROGRAMS, launch

pytestmark = pytest.mark.slow


def run_cases(program, hidden):
    environ = {"GOSSIP_TESTS_HIDDEN": f"{warm.FOR_TRANSFORMERS['GOSSIP_TESTS_HIDDEN']} {hidden}"}
    outcome = launch(
        PROGRAMS / program, 1, launcher="python", limit=180, environ=environ, cold=True
    )
    assert outcome.code == 0, outcome.text
    assert "passed: " in outcome.out


@needs("transformers", "4.48", "to plan no epoch for a finished stage, run")
def test_programs_on_transformers():
    run_cases("whole_transformers.py", hidden="lightning")


@needs("lightning", "2.0", "Lightning's Trainer")
def test_programs_on_lightning():
    run_cases("whole_lightning.py", hidden="transformers")
