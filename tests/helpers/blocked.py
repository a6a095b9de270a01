"""Collects why backward passes have not overlapped with their rounds, as an observer is told."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from gossip_hvd.transport.recorder import Recorder


@contextmanager
def causes_of_blocking():
    """Yield a list that gets a cause for each backward pass; it is empty if that overlapped."""
    causes, mark = [], Recorder.mark

    def note(record, what, *arguments, **named):
        if what == "backward":
            causes.append(named["about"])
        mark(record, what, *arguments, **named)

    with mock.patch.object(Recorder, "mark", note):
        yield causes
