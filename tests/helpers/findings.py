"""Records what the checks tell the tuner of ``method="auto"``."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from gossip_hvd.auto.tuner import Tuner


@contextmanager
def findings():
    """Yield a dict that gets, on rank 0, the step of the first finding of each topic."""
    take_finding, steps = Tuner.take_finding, {}

    def record(tuner, finding):
        steps.setdefault(finding.topic, finding.step)
        return take_finding(tuner, finding)

    with mock.patch.object(Tuner, "take_finding", record):
        yield steps
