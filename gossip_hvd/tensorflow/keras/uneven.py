"""Warns when ranks begin a ``fit`` with different numbers of batches; no rank waits for it."""

from __future__ import annotations

import weakref
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.job.reports import Reports

TOPIC = -2
"""In place of a model's number: reports about the length of an epoch."""


class _Lengths:
    """On rank 0: compares each report with the first one of the same ``fit``."""

    def __init__(self, reports: Reports) -> None:
        self._first: dict[int, tuple[int, int, int]] = {}
        reports.listen(TOPIC, self)

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        model, begun, steps = message["number"], message["begun"], message["steps"]
        if self._first.get(model, (-1,))[0] < begun:
            self._first[model] = begun, sender, steps
        since, other, theirs = self._first[model]
        if since == begun and theirs != steps:
            (a, first), (b, second) = sorted([(other, theirs), (sender, steps)])
            messages.warn(
                "uneven steps",
                f"rank {a} has {first} batches in an epoch of fit, and rank {b} has {second}. The "
                "one with more will wait for the other, unless fit merges the replicas of gossip, "
                "or hvd.join() is the next call that needs all ranks. Otherwise give fit the same "
                "steps_per_epoch on all ranks.",
                where="job",
            )


_lengths: weakref.WeakKeyDictionary[Reports, _Lengths] = weakref.WeakKeyDictionary()


def report_length(training: VariablesTraining, begun: int, steps: int) -> None:
    """Tell rank 0 how many steps an epoch has, in the ``fit`` that begins after step ``begun``."""
    model, reports = training.model, training.model.session.reports
    if reports is None or not (model.base_method.needs.exchanges or training.how.process_set):
        return
    if reports not in _lengths:
        _lengths[reports] = _Lengths(reports)
    reports.send([0], TOPIC, "steps", number=model.number, begun=begun, steps=steps)
