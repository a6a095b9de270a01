"""Brings the numbers that each machine logs to the job's main process, without a barrier.

Every machine sends one small row for each logged step, and goes on. Only the main process waits,
for the one-way trip, and for a limited time.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from gossip_hvd.adapter.registry import running
from gossip_hvd.failures.waits import Facts, waiting
from gossip_hvd.job.context import Session

KEY = -(1 << 20)
"""Takes the place of a model's number in ``Session.reports``."""

TIMEOUT = 30.0
"""Seconds after which the main process logs without the rows that are missing."""

PAUSE = 1e-3
"""Seconds between two looks for rows."""

MOST = 48
"""Numbers in a row, at most, so that it fits into one small message."""

Row = Mapping[str, float]


class JobLogs:
    """One rank's part; create it after the first optimizer has been attached.

    Args:
        current: the running session.
        on_all_machines: whether every machine's first rank gets the rows, and waits for them.
    """

    def __init__(self, current: Session, *, on_all_machines: bool = False) -> None:
        assert current.reports is not None
        self._on_all_machines = on_all_machines
        self._session, self._reports = current, current.reports
        self._rows: defaultdict[float, list[Row]] = defaultdict(list)
        self._reports.listen(KEY, self)

    def exchange(self, step: float, row: Row) -> list[Row]:
        """Send this machine's row; on the main process, return those of the other machines.

        All ranks call it with the same rising steps. The row of a machine's first rank counts.
        """
        current, me = self._session, self._session.world.rank
        firsts = [node[0] for node in current.cluster.nodes]
        if me in firsts:  # To all, since any of them may become the main process meanwhile.
            short = {name[:60]: row[name] for name in [*row][:MOST]}
            self._reports.send({*firsts} - {me}, KEY, "log", step=step, row=short)
        self._reports.poll()
        receives = me in firsts if self._on_all_machines else me == 0
        if receives:
            self._wait_for(step, len(firsts) - 1)
        found = self._rows[step]
        self._rows = defaultdict(list, {s: rows for s, rows in self._rows.items() if s > step})
        return found if receives else []

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Keep another machine's row."""
        self._rows[message["step"]].append(message["row"])

    def _wait_for(self, step: float, count: int) -> None:
        current, deadline = self._session, time.monotonic() + TIMEOUT
        size = current.world.size
        text = f"rank {current.world.rank} waits for the logs of the other machines"
        with waiting(Facts(text)) as wait:
            while len(self._rows[step]) < count and time.monotonic() < deadline:
                if sum(map(len, current.terminator.nodes())) != size:
                    return  # A machine has been lost.
                for adapter in running():  # Peers may need this rank's messages to end their step.
                    adapter.model.engine.poll()
                wait.check()
                time.sleep(PAUSE)
                self._reports.poll()
