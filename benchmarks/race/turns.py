"""Lets several jobs take turns on this machine, so that a change of its speed meets all alike.

Each job has hosts of its own. Its ranks call ``await_turn`` where they do not measure. One job at a
time goes on to its next such call; all processes of the others are stopped meanwhile.
"""

from __future__ import annotations

import os
import signal
import string
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, launch
from benchmarks.testbed import Sites, Testbed

PAUSE = 0.02
"""Seconds between two looks at the files of the ranks that wait."""

FIRST_NETWORK = 20


def await_turn(folder: Path, rank: int) -> None:
    """Called by every rank of a job that was given ``--turns FOLDER``."""
    (waits := folder / f"{rank}").touch()
    while waits.exists():
        time.sleep(PAUSE)


@dataclass(frozen=True)
class Job:
    """A job that has been started."""

    bed: Testbed
    ranks: int
    folder: Path
    results: Future[list[dict[str, Any]]]

    def stop_when_waiting(self) -> None:
        """Let it run until all its ranks wait, or it is over."""
        while not self.results.done() and len(os.listdir(self.folder)) < self.ranks:
            time.sleep(PAUSE)
        self.tell(signal.SIGSTOP)

    def go_on(self) -> None:
        """Begin its turn."""
        for waits in self.folder.iterdir():
            waits.unlink()
        self.tell(signal.SIGCONT)

    def tell(self, number: signal.Signals) -> None:
        """Send a signal to all processes on its hosts."""
        for pid in (pid for host in self.bed.hosts for pid in self.bed.pids(host)):
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def in_turns(
    entries: Sequence[tuple[Bench, Contender]],
    timeout: float,
    sites: Sequence[Sites | None] = (),
    round_trip: float | None = None,
) -> list[list[dict[str, Any]]]:
    """Run up to 26 contenders, each on its bench; returns the results of each rank of each.

    ``sites`` has those of each entry's hosts; without it all networks are flat. ``round_trip``
    is in milliseconds, between any two hosts of an entry.

    Raises:
        ContenderError: if one fails, or all together take longer than ``timeout`` seconds.
    """
    jobs: list[Job] = []
    # The hosts go first, which ends their jobs, and with them the threads.
    with ThreadPoolExecutor(len(entries)) as threads, ExitStack() as made:
        for place, (bench, contender) in enumerate(entries):
            name, network = f"turn{string.ascii_lowercase[place]}", FIRST_NETWORK + place
            its = sites[place] if sites else None
            bed = Testbed(
                bench.hosts,
                bench.rate,
                name=name,
                network=network,
                round_trip=round_trip,
                sites=its,
            )
            made.enter_context(bed)
            folder = Path(made.enter_context(tempfile.TemporaryDirectory(prefix="turns-")))
            extra = "--turns", str(folder)
            results = threads.submit(launch, bed, bench, contender, extra, timeout)
            jobs.append(Job(bed, bench.hosts * bench.ranks, folder, results))
            jobs[-1].stop_when_waiting()
        order = jobs
        while order := [job for job in reversed(order) if not job.results.done()]:
            for job in order:
                job.go_on()
                job.stop_when_waiting()
    return [job.results.result() for job in jobs]
