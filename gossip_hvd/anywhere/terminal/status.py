"""Under ``run``: keeps the status of all machines in a file on each, and acts on stop and Ctrl-C.

Nearly all of it happens on the watchdog's thread, so it goes on while the program computes,
evaluates or waits. Every rank sends a report to the first rank of its machine, which sends the
machine's report to the other machines. Times are those that ``sampling/windows.py`` measures.
"""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.lost_rows import lost_rows_of
from gossip_hvd.anywhere.rendezvous.run_folder import (
    INTERRUPTED,
    STATUS,
    STOP,
    TASK,
    TOTALS,
    RunFolder,
    current_run,
)
from gossip_hvd.anywhere.terminal.status_lines import StatusLines
from gossip_hvd.anywhere.terminal.totals import Totals
from gossip_hvd.failures.step_agreement import Wish
from gossip_hvd.job.batches.machine_speeds import StepTimes
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import Session
from gossip_hvd.quantities import counted

if TYPE_CHECKING:
    from gossip_hvd.adapter.model import Model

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
        current.status = status = current.service(JobStatus, lambda: JobStatus(current, folder))
        status.follow(model)


def status_of(current: Session) -> JobStatus | None:
    """Return the job's status; None unless ``run`` has started the program and it has a model."""
    return current.services.get(JobStatus)


class JobStatus:
    """Sends this rank's reports, and on a machine's first rank writes the status of the job.

    Args:
        current: the session of machines that have met by address.
        folder: of this machine's ``run``.

    Attributes:
        configured_samples: of this rank in a step by a trainer's settings; the last resort.
        latest: on a machine's first rank, the status of the job; empty until there is one.
    """

    KINDS: ClassVar[tuple[str, ...]] = ("status of a rank", "status of a machine", "stop requested")

    def __init__(self, current: Session, folder: RunFolder) -> None:
        assert current.own_job is not None
        self.configured_samples: int | None = None
        self.latest: Json = {}
        self._session = current
        self._folder = folder
        first = current.watch.rank - current.own_job[1].Get_rank()
        self._siblings = range(first, first + current.own_job[1].Get_size())
        self._models: weakref.WeakSet[Model] = weakref.WeakSet()
        self._traffic: deque[tuple[float, int]] = deque(maxlen=TRAFFIC_WINDOW)
        self._of_ranks: dict[int, Json] = {}
        self._of_machines: dict[int, Json] = {}  # by their first ranks
        self._members: set[int] = set()  # the first ranks of the machines that take part
        self._step = 0
        self._reported_at = 0.0
        self._has_requested_stop = False
        self._has_requested_leave = False
        self._logged_speedup: float | None = None
        self._has_trained = self._can_save = False
        self._step_seconds_alone: float | None = None

        task = folder.read(TASK) or {}
        earlier = folder.read(TOTALS)
        self._same_batch = bool(task.get("options", {}).get("same_batch"))
        self._lines = StatusLines(task.get("status interval", 0), time.monotonic())
        self._totals = Totals(earlier)
        self._most_machines: int = earlier["most_machines"] if earlier else 1
        self._is_upper_bound = bool(earlier and earlier.get("is_upper_bound"))
        self._exchanges = True
        self._same_model: bool | None = None
        self._writing = threading.Lock()
        self._report(time.monotonic())
        current.watch.add_listener(self)

    # The program's thread ----------------------------------------------------------------------

    def follow(self, model: Model) -> None:
        """Count the steps and bytes of one more model; a requested stop also ends its training."""
        self._models = weakref.WeakSet([*self._models, model])  # Another thread reads the set.
        self._has_requested_stop = False
        self._exchanges = self._exchanges and model.base_method.needs.exchanges
        self._totals.begin_training()

    def count_step(self, model: int) -> None:
        """Note that the gradients of a step of this model are complete."""
        if self._is_first and self._can_save != bool(self._session.terminator.callbacks):
            self._write_status()  # Until ``run`` knows that, Ctrl-C ends the program unsaved.
        weight = sample_weight_of(self._session)
        if self._same_batch and not (weight.same_batch or weight.wants_same_batch):
            self._same_batch = False
            if self._is_first:
                messages.warn(
                    "same batch without effect",
                    "--same-batch has no effect on this program, so each machine keeps its batch. "
                    "Keras and Horovod's interface do not have that option.",
                )
        times = self._session.service(StepTimes).latest
        alone = self._step_seconds_alone
        saved = None if alone is None or not times else alone - times["compute_seconds"]
        if self._totals.count_step(
            model, saved, is_whole=bool(weight.step and weight.step.is_whole)
        ):
            self._totals.count_absence(is_complete=self._machines >= self._most_machines)
            if not self._has_trained:  # ``run`` restarts a program that has trained.
                self._has_trained = True
                self.write_totals()

    @property
    def _machines(self) -> int:
        """The number of machines; the terminator sees only one node in a job that can lose none."""
        reporting = self._of_machines.copy().keys() & self._other_ranks
        return max(1 + len(reporting), len(self._session.terminator.nodes()))

    def end_job(self) -> None:
        """Note whether the machines hold one model; call it when they have been compared."""
        current = self._session
        are_merged = self._exchanges and not current.replicas.apart
        self._same_model = are_merged and current.error_at_the_end is None
        self.write_totals()

    def write_totals(self) -> None:
        """Let ``run`` know what this machine has trained so far."""
        if not self._is_first:
            return
        with self._writing, suppress(OSError):
            machines = self._machines
            # A command that was typed again knows of earlier absences only from the others.
            away = [one["seconds_away"] for one in self._of_machines.copy().values()]
            self._most_machines = max(self._most_machines, machines)
            about_job = {
                "machines": machines,
                "most_machines": self._most_machines,
                "longest_away": max([self._totals.seconds_away, *away]),
                "same_batch": self._same_batch,
                "is_upper_bound": self._is_upper_bound,
                "same_model": self._same_model,
            }
            self._folder.write(TOTALS, self._totals.as_json() | about_job)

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

    # The watchdog's thread ---------------------------------------------------------------------

    def look(self, now: float) -> None:
        """Report if it is time, and do what has been asked for on this machine."""
        if now >= self._reported_at + INTERVAL:
            self._report(now)
        if not self._is_first:
            return
        self._tell_of_changed_machines()
        for text in self._folder.take_messages():
            messages.show(text)
        terminator = self._session.terminator
        if not self._has_requested_stop and self._folder.read(STOP):
            self._has_requested_stop = True
            self._send(self._other_ranks, "stop requested")
            reason = f"`gossip_hvd stop` on {socket.gethostname()} has requested a stop"
            terminator.request(Wish(reason, save=True, stop=True))
        may_leave = terminator.callbacks and not self._has_requested_leave
        if may_leave and self._folder.read(INTERRUPTED):
            self._has_requested_leave = True
            messages.show("saving after this step. Press Ctrl-C again to end at once.")
            reason = f"Ctrl-C was pressed on {socket.gethostname()}"
            terminator.request(Wish(reason, save=True, leave=True))

    def _tell_of_changed_machines(self) -> None:
        before = self._members
        self._members = {node[0] for node in self._session.terminator.nodes()}
        if not before or self._siblings[0] not in self._members:
            return
        changes = [
            f"{self._of_machines.get(rank, {}).get('host', 'a machine')} has left or is lost"
            for rank in sorted(before - self._members)
        ]
        if self._members - before:
            changes.append("a machine has joined")
        if not changes:
            return
        self.write_totals()
        line = (
            f"{' and '.join(changes)}. Training continues on "
            f"{counted(len(self._members), 'machine')} from step {self._present_step()}."
        )
        if before - self._members:
            if lost_rows_of(self._session).needs_all:
                line = f"{' and '.join(changes)}."
            elif sample_weight_of(self._session).same_batch:
                line += " The others take over its rows."
            else:
                line += " Its share of the training data is not read while it is away."
            line += " If its command has ended, type it again to bring it back."
        messages.show(line)

    def hear(self, sender: int, message: Json) -> None:
        """Keep a report, or tell this machine's ``run`` that the job is being stopped."""
        if message["kind"] == "status of a rank":
            self._of_ranks[sender] = message["report"]
        elif message["kind"] == "status of a machine":
            self._of_machines[sender] = message["report"]
        elif self._is_first:
            self._has_requested_stop = True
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

    def _present_step(self) -> int:
        self._step = max((model.counters[0] for model in self._models), default=self._step)
        return self._step

    def _report(self, now: float) -> None:
        self._reported_at = now
        mine = self._own_report(now)
        if not self._is_first:
            self._send(self._siblings[:1], "status of a rank", report=mine)
            return
        machine = machine_report([mine, *self._of_ranks.values()], len(self._siblings))
        machine |= {
            "host": socket.gethostname(),
            "round_trip_ms": 1e3 * self._session.roster.round_trip,
        }
        machine["seconds_away"] = self._totals.seconds_away
        others = self._other_ranks
        self._send(others, "status of a machine", report=machine)
        reports = [machine, *(one for rank, one in self._of_machines.items() if rank in others)]
        known = {one["data_rank"] for one in self._of_machines.values()}
        lacks_rows = lost_rows_of(self._session).lacks_rows
        self.latest = job_status(reports, known) | {"lacks_rows": lacks_rows}
        self._write_status()
        self.write_totals()
        if len(reports) == len(self._session.terminator.nodes()):  # All have reported.
            if alone := step_seconds_alone(reports):
                self._step_seconds_alone = alone
                self._is_upper_bound |= not self.latest["is_measured"]
            self._lines.show_if_due(self.latest, mine["step"], now)

    def _write_status(self) -> None:
        with self._writing, suppress(OSError):  # A full disk must not end the training.
            self._can_save = bool(self._session.terminator.callbacks)
            about_process = {"time": time.time(), "pid": os.getpid(), "can_save": self._can_save}
            self._folder.write(STATUS, self.latest | about_process)

    def _own_report(self, now: float) -> Json:
        sent = sum(model.counters[1] for model in self._models)
        if not sent or (self._traffic and sent < self._traffic[-1][1]):
            self._traffic.clear()  # Training has not begun, or a model is gone.
        self._traffic.append((now, sent))
        since, sent_before = self._traffic[0]
        times = self._session.service(StepTimes).latest
        return {
            "data_rank": self._session.roster.data_shard[0],
            "step": self._present_step(),
            "samples": times and (times["samples"] or self.configured_samples),
            "times": times,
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

    ``speedup`` is ``step_seconds_alone`` over the job's step. ``is_measured`` says whether whole
    steps were timed for it; otherwise it is an upper bound.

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
    samples_per_second = None
    speedup = None
    if work := _work_of(reports):
        # The two times are estimated apart, and no step is shorter than its computation.
        together = sum(
            count / max(times["step_seconds"], times["compute_seconds"]) for count, times in work
        )
        if alone := step_seconds_alone(reports):
            speedup = together * alone / sum(count for count, _ in work)
        if _are_samples_known(reports):
            samples_per_second = together
    return {
        "machines": machines,
        "samples_per_second": samples_per_second,
        "speedup": speedup,
        "is_measured": _is_measured(work),
    }


def step_seconds_alone(reports: Sequence[Json]) -> float | None:
    """Return the seconds that the fastest machine needs for all samples of a step, if known.

    ``same_batch`` measures them if it times whole steps. Otherwise time counts as proportional to
    the samples, and without batch sizes all ranks are assumed to have the same.
    """
    work = _work_of(reports)
    if _is_measured(work):
        seconds = [times.get("whole_seconds", 0) for _, times in work]
        return min(seconds) if all(seconds) else None
    return sum(count for count, _ in work) / _best_rate(work) if work else None


def _is_measured(work: Sequence[tuple[float, Json]]) -> bool:
    return any("whole_seconds" in times for _, times in work)


def _are_samples_known(reports: Sequence[Json]) -> bool:
    return all(one["samples"] for one in reports)


def _work_of(reports: Sequence[Json]) -> list[tuple[float, Json]]:
    """Return each machine's samples, or else its ranks, with its times; empty if one has none."""
    if not all(one["times"] for one in reports):
        return []
    measure = "samples" if _are_samples_known(reports) else "ranks"
    return [(one[measure], one["times"]) for one in reports]


def _best_rate(work: Sequence[tuple[float, Json]]) -> float:
    return float(max(count / times["compute_seconds"] for count, times in work))
