"""The times of this rank's latest steps, which ``auto/sampling/windows.py`` measures."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass
class StepTimes:
    """What this rank has measured in its latest steps, for the status of the job.

    Attributes:
        latest: seconds and batch sizes by their names; None before the first measurement.
    """

    latest: Mapping[str, float] | None = None
