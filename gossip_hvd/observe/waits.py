"""Tells a recorder for whom an operation waits, whatever it is that it waits for.

Messages of rounds leave events, from which ``account.py`` knows their waits. A vote, a commit, the
agreement on a new view and a wait for a dead peer leave none, and would be booked as work. But all
operations yield what they wait for, so marks are made from that, here and nowhere else.
"""

from __future__ import annotations

import time

from gossip_hvd.engine.progress import Steps
from gossip_hvd.failures.waits import Facts
from gossip_hvd.observe.account import WAIT, WAITED
from gossip_hvd.transport.recorder import Recorder

SHORTEST = 1e-3
"""Seconds without an event after which a wait is marked; to name a flight's peer takes time."""


def with_waits_marked(steps: Steps, record: Recorder) -> Steps:
    """Run an operation, and mark each pause in it with the first rank that it waits for."""
    events, since, awaited = -1, 0.0, None
    while True:
        polled = time.monotonic()
        subject = next(steps, None)
        if record.count != events:  # An event ends a wait by itself.
            events, since, awaited = record.count, time.monotonic(), None
        elif subject is None:
            if awaited is not None:
                record.mark(WAITED, at=polled)
        elif polled - since >= SHORTEST and (awaited is None or isinstance(subject, Facts)):
            peers = subject.facts().peers
            if peers and peers[0] != awaited:
                record.mark(WAIT, about=peers[0], at=since if awaited is None else polled)
                awaited = peers[0]
        if subject is None:
            return
        yield subject
