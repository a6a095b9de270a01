"""Programs under ``run`` with stages, searches, own averages, or settings that differ."""

from __future__ import annotations

import pytest
from installed import needs
from launch import run_cases

pytestmark = [pytest.mark.slow, pytest.mark.release]


@needs("transformers", "4.48", "to plan no epoch for a finished stage, run")
def test_programs_on_transformers():
    run_cases("whole_transformers.py", hidden="lightning")


@needs("lightning", "2.0", "Lightning's Trainer")
def test_programs_on_lightning():
    run_cases("whole_lightning.py", hidden="transformers")
