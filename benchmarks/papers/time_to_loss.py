"""The steps and the seconds in which we reach the loss of Horovod's last step.

The learning rate falls to zero in every run, so no run is the beginning of a longer one. We make
whole runs of two lengths, and take the line through them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from benchmarks.papers.cases import Case, Runs, finals


class TimeToLoss(NamedTuple):
    """Ours until Horovod's loss, and Horovod's seconds divided by ours."""

    steps: float
    seconds: float
    speed_up: float


def time_to_loss(
    runs: Runs, horovod: Sequence[Case], shorter: Sequence[Case], longer: Sequence[Case]
) -> TimeToLoss:
    """Compare the mean losses of these runs, of which the first ones are timed.

    The result is never less than the shorter run.
    """
    target, first_loss, last_loss = (
        finals(runs, cases, "loss").mean() for cases in (horovod, shorter, longer)
    )
    part = max(0.0, float((first_loss - target) / (first_loss - last_loss)))
    first, last = np.array(
        [(one.steps, runs[one]["seconds"][-1]) for one in (shorter[0], longer[0])]
    )
    steps, seconds = map(float, first + part * (last - first))
    return TimeToLoss(steps, seconds, runs[horovod[0]]["seconds"][-1] / seconds)
