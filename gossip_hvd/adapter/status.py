"""Under ``run``: keeps the status of all machines in a file on each, and acts on ``stop``.

All of it happens on the watchdog's thread, so it goes on while the program computes, evaluates or
waits. Every rank sends a report to the first rank of its machine, which sends the machine's report
to the other machines. Times are those that ``checks/slow_machines.py`` measures.
"""

from __future__ import annotations

import os
import socket
import time
import weakref
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, ClassVar

from gossip_hvd.adapter.model import Model
from gossip_hvd.failures.stop_agreement import Wish
from gossip_hvd.job.context import Session
from gossip_hvd.rendezvous.run_folder import STATUS, STOP, RunFolder, current_run

INTERVAL = 2.0
"""Seconds between two reports."""

TRAFFIC_WINDOW = 30
"""The number of reports over which the traffic is averaged."""

LOGGED = ("step", "samples_per_second", "waiting", "mbit_per_second", "round_trip_ms")
"""The numbers of each machine that trainers log."""

Json = dict[str, Any]


def report_status(model: Model) -> None:
    """Under ``run``, let the status follow this model; otherwise do nothing."""
    current = model.session
    if current.own_job and (folder := current_run()):
        current.status = current.status or JobStatus(current, folder)
        current.status.follow(model)


class JobStatus:
    """One rank's part.

    Args:
        current: the session of machines that have met by address.
        folder: of this machine's ``run``.

    Attributes:
        samples: of this rank in a step, if a trainer has said so and no sampler of ours knows.
        latest: on a machine's first rank, the status of the job; empty until there is one.
    """

    KINDS: ClassVar[tuple[str, ...]] = ("status of a rank", "status of a machine", "stop requested")

    def __init__(self, current: Session, folder: RunFolder) -> None:
        assert current.own_job is not None
        self.samples: int | None = None
        self.latest: Json = {}
        self._session, self._folder = current, folder
        first = current.watch.rank - current.own_job[1].Get_rank()
        self._siblings = range(first, first + current.own_job[1].Get_size())
        self._models: weakref.WeakSet[Model] = weakref.WeakSet()
        self._traffic: deque[tuple[float, int]] = deque(maxlen=TRAFFIC_WINDOW)
        self._of_ranks: dict[int, Json] = {}
        self._of_machines: dict[int, Json] = {}  # by their first ranks
        self._step, self._reported_at, self._has_requested = 0, 0.0, False
        self._logged_speedup: float | None = None
        self._report(time.monotonic())
        current.watch.add_listener(self)

    def follow(self, model: Model) -> None:
        """Count the steps and bytes of one more model; a requested stop also ends its training."""
        self._models = weakref.WeakSet([*self._models, model])  # Another thread reads the set.
        self._has_requested = False

    def news(self) -> dict[str, float]:
        """Return the numbers for a trainer's log; none unless speeds were measured anew since."""
        status = self.latest
        if status.get("speedup") in (None, self._logged_speedup):
            return {}
        self._logged_speedup = status["speedup"]
        values = {name: status.get(name) for name in ("speedup", "samples_per_second")}
        for machine in status.get("machines", ()):
            values |= {f"machine{machine['machine']}/{name}": machine[name] for name in LOGGED}
        return {f"gossip/{name}": round(v, 3) for name, v in values.items() if v is not None}

    def look(self, now: float) -> None:
        """Report if it is time, and see whether ``stop`` has been typed on this machine."""
        if now >= self._reported_at + INTERVAL:
            self._report(now)
        if self._is_first and not self._has_requested and self._folder.read(STOP):
            self._has_requested = True
            self._send(self._other_ranks, "stop requested")
            reason = f"`gossip_hvd stop` on {socket.gethostname()} has requested a stop"
            self._session.terminator.request(Wish(reason, save=True, stop=True))

    def hear(self, sender: int, message: Json) -> None:
        """Keep a report, or tell this machine's ``run`` that the job is being stopped."""
        if message["kind"] == "status of a rank":
            self._of_ranks[sender] = message["report"]
        elif message["kind"] == "status of a machine":
            self._of_machines[sender] = message["report"]
        elif self._is_first:
            self._has_requested = True
            with suppress(OSError):
                self._folder.write(STOP)

    @property
    def _is_first(self) -> bool:
        return self._session.watch.rank == self._siblings[0]

    @property
    def _other_ranks(self) -> list[int]:
        ranks = (rank for node in self._session.terminator.nodes() for rank in node)
        return [rank for rank in ranks if rank not in self._siblings]

    def _send(self, ranks: Sequence[int], kind: str, **content: object) -> None:
        self._session.watch.mailbox.send(ranks, kind, **content)

    def _report(self, now: float) -> None:
        self._reported_at, mine = now, self._own_report(now)
        if not self._is_first:
            self._send(self._siblings[:1], "status of a rank", report=mine)
            return
        machine = machine_report([mine, *self._of_ranks.values()], len(self._siblings))
        machine |= {"host": socket.gethostname(), "round_trip_ms": 1e3 * self._session.round_trip}
        others = self._other_ranks
        self._send(others, "status of a machine", report=machine)
        heard = (report for rank, report in self._of_machines.items() if rank in others)
        known = {one["data_rank"] for one in self._of_machines.values()}
        self.latest = job_status([machine, *heard], known)
        with suppress(OSError):  # A full disk must not end the training.
            self._folder.write(STATUS, self.latest | {"time": time.time(), "pid": os.getpid()})

    def _own_report(self, now: float) -> Json:
        current, counters = self._session, [model.counters for model in self._models]
        self._step = max((rounds for rounds, _ in counters), default=self._step)
        sent = sum(nbytes for _, nbytes in counters)
        if not sent or (self._traffic and sent < self._traffic[-1][1]):
            self._traffic.clear()  # Training has not begun, or a model is gone.
        self._traffic.append((now, sent))
        since, sent_before = self._traffic[0]
        data_rank, shares = current.data_shard[0], current.sample_weight.shares
        return {
            "data_rank": data_rank,
            "step": self._step,
            "samples": shares[data_rank] if data_rank < len(shares or ()) else self.samples,
            "times": current.step_times,
            "bits": 8 * (sent - sent_before) / (now - since) if now > since else None,
        }


def machine_report(reports: Sequence[Json], ranks: int) -> Json:
    """Combine the reports of a machine's ranks; its times are those of its slowest rank."""

    def total(name: str) -> float | None:
        values = [report[name] for report in reports]
        return sum(values) if len(values) == ranks and None not in values else None

    times = [report["times"] for report in reports if report["times"]]
    return {
        "data_rank": reports[0]["data_rank"],
        "ranks": ranks,
        "step": reports[0]["step"],
        "samples": total("samples"),
        "bits": total("bits"),
        "times": max(times, key=lambda one: one["compute_seconds"], default=None),
    }


def job_status(reports: Sequence[Json], known: Collection[int] = ()) -> Json:
    """Return the status of the job from the reports of its machines; None is what is not known.

    ``speedup`` is the job's samples a second over those that its fastest machine would compute if
    it never waited. Without batch sizes, all ranks are assumed to have the same.

    Args:
        reports: of the machines that take part now.
        known: the first data ranks of all machines so far; a loss changes no machine's number.
    """
    firsts = sorted({*known, *(one["data_rank"] for one in reports)})
    reports = sorted(reports, key=lambda one: one["data_rank"])
    machines = [
        {
            "machine": firsts.index(one["data_rank"]),
            "host": one["host"],
            "ranks": one["ranks"],
            "step": one["step"],
            "samples_per_second": (
                one["samples"] / one["times"]["step_seconds"]
                if one["times"] and one["samples"] is not None
                else None
            ),
            "waiting": one["times"]["waiting"] if one["times"] else None,
            "mbit_per_second": None if one["bits"] is None else one["bits"] / 1e6,
            "round_trip_ms": one["round_trip_ms"],
        }
        for one in reports
    ]
    samples_per_second = speedup = None
    if all(one["times"] for one in reports):
        is_known = all(one["samples"] for one in reports)
        work = [(one["samples" if is_known else "ranks"], one["times"]) for one in reports]
        # The two times are estimated apart, and no step is shorter than its computation.
        together = sum(
            count / max(times["step_seconds"], times["compute_seconds"]) for count, times in work
        )
        speedup = together / max(count / times["compute_seconds"] for count, times in work)
        samples_per_second = together if is_known else None
    return {"machines": machines, "samples_per_second": samples_per_second, "speedup": speedup}
