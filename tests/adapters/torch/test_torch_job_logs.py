"""The wait for the logs of other machines ends with a lost one, and not before the survivors'."""

from __future__ import annotations

import pytest
from launch import run_cases


@pytest.mark.release
@pytest.mark.slow
def test_a_machine_is_lost_while_others_log():
    run_cases("job_logs_cases.py")
