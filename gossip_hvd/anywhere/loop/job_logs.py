"""Brings the numbers that each machine logs to the job's main process, without a barrier.

Every machine sends one small row for each logged step, and goes on. Only the main process waits,
for the one-way trip, and for a limited time. Machines are known by the addresses of their first
ranks, since after a loss another thread may renumber the ranks at any moment.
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
    """Sends or collects the machines' logs; create it after the first optimizer is attached.

    Args:
        current: the running session.
        on_all_machines: whether every machine's first rank gets the rows, and waits for them.
    """

    def __init__(self, current: Session, *, on_all_machines: bool = False) -> None:
        assert current.reports is not None
        self._on_all_machines = on_all_machines
        self._session, self._reports = current, current.reports
        self._rows: defaultdict[float, dict[int, Row]] = defaultdict(dict)
        self._reports.listen(KEY, self)

    def exchange(self, step: float, row: Row) -> list[Row]:
        """Send this machine's row; on the main process, return those of the other machines.

        All ranks call it with the same rising steps. The row of a machine's first rank counts.
        """
        me = self._reports.address
        machines = self._machines()
        if me in machines:  # To all, since any of them may become the main process meanwhile.
            short = {name[:60]: row[name] for name in [*row][:MOST]}
            self._reports.send_to(machines - {me}, KEY, "log", machine=me, step=step, row=short)
        self._reports.poll()
        receives = me in machines if self._on_all_machines else self._session.world.rank == 0
        if receives:
            self._wait_for(step)
        found = self._rows[step]
        self._rows = defaultdict(dict, {s: rows for s, rows in self._rows.items() if s > step})
        return [*found.values()] if receives else []

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Keep a row of logged numbers that another machine has sent."""
        self._rows[message["step"]][message["machine"]] = message["row"]

    def _machines(self) -> set[int]:
        return {node[0] for node in self._session.roster.live_nodes}

    def _missing(self, step: float) -> set[int]:
        return self._machines() - {self._reports.address, *self._rows[step]}

    def _wait_for(self, step: float) -> None:
        deadline = time.monotonic() + TIMEOUT
        text = f"rank {self._session.world.rank} waits for the logs of the other machines"
        with waiting(Facts(text)) as wait:
            while self._missing(step) and time.monotonic() < deadline:
                for adapter in running():  # Peers may need this rank's messages to end their step.
                    adapter.model.engine.poll()
                wait.check()
                time.sleep(PAUSE)
                self._reports.poll()
