"""Checks the warnings that come of what ranks compare while they train."""

from __future__ import annotations

import logging
from contextlib import contextmanager

from rank import Rank

from gossip_hvd import messages
from gossip_hvd.job import session


@contextmanager
def warned(me: Rank, *words: str):
    """Rank 0 logs exactly one warning, which has these words; none if there are no words."""
    logger, handler, lines = logging.getLogger("gossip_hvd"), logging.Handler(logging.WARNING), []
    handler.emit = lambda record: lines.append(record.getMessage())
    logger.addHandler(handler)
    if session.is_initialized():
        messages.forget("options", "no overlap")  # Other checks share this job.
    try:
        yield
        reports = session.current().reports
        for _ in range(3):  # a report, a finding, its echo
            me.settle()
            reports.poll()
        messages.forget("local parameters")  # It is said once in a job.
    finally:
        logger.removeHandler(handler)
    lines = [line for line in lines if "the nodes have between" not in line]
    first, *others = me.gather(lines)
    assert len(first) == bool(words), first
    assert all(word in first[0] for word in words), first
    assert not any(others), others
