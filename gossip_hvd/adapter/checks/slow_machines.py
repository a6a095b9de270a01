"""Measures each machine's speed, and warns if the job is slower than its fastest machine alone.

The cause is a slow machine, for which the others wait, or the link, for which all wait, or a step
that hardly becomes shorter when it is divided.

Every rank times a few steps at the end of each window, without its waits for other ranks, and
sends the result to rank 0. Nobody waits for that message. Only the timed steps wait for the GPU.
"""

from __future__ import annotations

import math
import socket
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from gossip_hvd.advice import either
from gossip_hvd.engine.progress import seconds_of_arithmetic
from gossip_hvd.failures.waits import seconds_waited
from gossip_hvd.job.context import Session
from gossip_hvd.job.machine_speeds import SLOWER, Imbalance, MachineSpeed
from gossip_hvd.job.sample_weight import LOADER
from gossip_hvd.job.shares import LEAST
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.methods.sparse import STRONGEST
from gossip_hvd.quantities import amount, figure
from gossip_hvd.settings import setting

FIRST_WINDOWS, LATER_WINDOW = (8.0, 8.0, 8.0), 30.0
"""The seconds of a window before its steps are timed."""

TIMED_STEPS, TIMED_SECONDS = 9, 2.0
"""A window ends after so many timed steps, or after timed steps of so many seconds."""

SHORTEST_STEP, MOST_WAITING = 0.02, 0.5
"""A machine is no cause if it computes for fewer seconds, or waits for more of its own time:
then fixed costs or the link limit the job."""

SHORTEST_WAIT = 0.1
"""The link is no cause if the slowest machine waits for fewer seconds in a step."""

LEAST_SPEEDUP = 1.05
"""Below this multiple of one machine's speed, dividing its steps gains nothing."""

SEVERAL_EXCHANGES = 4
"""In a window with so many exchanges, the longest wait is not held against the link: a slow link
delays all of them, and an outage one."""


class Reading(NamedTuple):
    """The wall clock and the sum of all waits at one moment, in seconds."""

    time: float
    waited: float


class Totals(NamedTuple):
    """A rank's reductions, the bytes that it has sent, and its seconds of encoding and mixing."""

    reductions: int
    nbytes: int
    arithmetic: float


class StepTimer:
    """Times this rank's steps in windows.

    Attributes:
        is_timing: whether the step that has begun is one of the timed ones.
        usual_waiting: the last window's share of waiting, without the step that waited longest.
    """

    def __init__(self) -> None:
        self.is_timing, self._windows = False, iter(FIRST_WINDOWS)
        self._previous, self._steps = Reading(time.monotonic(), seconds_waited()), 0
        self._start: Reading | None = None
        self._timed: list[float] = []
        self._timed_from = self._due = 0.0
        self._longest = Reading(0.0, 0.0)  # the duration and the wait of that step
        self.usual_waiting = 0.0

    def step(self) -> dict[str, float] | None:
        """Note that a step has ended; at the end of a window, returns what it has measured."""
        now, previous = Reading(time.monotonic(), seconds_waited()), self._previous
        self._previous, self._steps, result = now, self._steps + 1, None
        step = Reading(now.time - previous.time, now.waited - previous.waited)
        if step.waited > self._longest.waited:
            self._longest = step
        if self._start is not None and self.is_timing:
            self._timed.append(step.time - step.waited)
            if len(self._timed) >= TIMED_STEPS or now.time >= self._timed_from + TIMED_SECONDS:
                wall = max(1e-9, now.time - self._start.time)
                other_waits = now.waited - self._start.waited - self._longest.waited
                self.usual_waiting = min(1.0, other_waits / max(1e-9, wall - self._longest.time))
                result = {
                    "step_seconds": wall / self._steps,
                    # The median ignores a step in which the program has saved or evaluated.
                    "compute_seconds": max(1e-9, statistics.median(self._timed)),
                    "waiting": min(1.0, (now.waited - self._start.waited) / wall),
                }
        if self._start is None or result:  # The first step, which may compile, is in no window.
            self._start, self._steps, self._timed, self.is_timing = now, 0, [], False
            self._longest = Reading(0.0, 0.0)
            self._due = now.time + next(self._windows, LATER_WINDOW)
        if not self.is_timing and now.time + (now.time - previous.time) >= self._due:
            self.is_timing, self._timed_from = True, now.time
        return result


def _advice_on_bytes(method: Method) -> str:
    """Return a sentence on how a job with this method could send less, with a space before it."""
    ratio = method.options().get("compression_ratio")
    if WEIGHTS in method.needs.gossiped:  # ``LinkWait`` says what recipe="auto" would gain.
        return " If even 4 bits a weight are too many, recipe='sparse' sends far fewer."
    if ratio is None:
        return " Or send fewer bytes: by recipe='auto', and beyond that by recipe='sparse'."
    if ratio in ("auto", STRONGEST):
        return ""
    return f" Or let compression_ratio='auto' follow the link, up to {STRONGEST}."


def _shares_of(machines: Sequence[MachineSpeed]) -> list[int]:
    """Return each machine's samples in a step, or its ranks if some batch size is not known."""
    is_known = all(one.samples is not None for one in machines)
    return [max(1, one.samples or 0) if is_known else one.ranks for one in machines]


def _names_of(machines: Sequence[MachineSpeed]) -> list[str]:
    return [f"machine {i} ({one.host})" for i, one in enumerate(machines)]


class SlowMachines:
    """One model's measurement of speeds on this rank; rank 0 keeps ``Session.speeds`` up to date.

    Args:
        current: the running session.
        send: sends a measurement to rank 0, which passes it to ``hear``.
        warn: takes a topic and a text.
        method: the model's.
    """

    def __init__(
        self,
        current: Session,
        send: Callable[[dict[str, Any]], None],
        warn: Callable[[str, str], None],
        method: Method,
    ) -> None:
        self._bytes_sent = current.watch.activity.bytes_sent  # All models share the link.
        self._fewer_bytes = _advice_on_bytes(method)
        self._window_began = Totals(0, 0, seconds_of_arithmetic())
        self._link_is_suspect = False
        self._nodes = current.sample_weight.nodes
        self._byte_counts: set[int] = set()  # in this window; each exchange makes a new one
        self._shares: Sequence[int] = ()
        self._gained_nothing = self._has_untuned_step = False
        self._session, self._send, self._warn = current, send, warn
        self._timer, self._reductions = StepTimer(), 0
        self._heard: dict[int, dict[str, Any]] = {}  # by data rank, since the last verdict
        self._suspect: Sequence[int] = ()  # the data ranks of the last verdict's cause

    def stepping(self, reductions: int, *, awaits_tuning: bool) -> None:
        """The optimizer steps after so many reductions; a tape reports the same step too.

        A window with a step before the first choice of ``"auto"`` is not held against the link.
        """
        weight, before = self._session.sample_weight, self._reductions
        if reductions == before:
            return
        if not before and setting("SPEED") and not weight.divides_data:
            self._warn(
                "unused speed",
                f"GOSSIP_HVD_SPEED is set on {socket.gethostname()}, but it has no effect, since "
                f"this library does not make the program's batches. {self._how_to_divide()}.",
            )
        is_whole = weight.step is not None and weight.step.is_whole
        if is_whole or (weight.nodes, weight.shares) != (self._nodes, self._shares):
            self._start_anew(reductions)
        self._byte_counts.add(self._bytes_sent())
        self._has_untuned_step |= awaits_tuning
        self._reductions, measured = reductions, self._timer.step()
        (weight.timers.add if self._timer.is_timing else weight.timers.discard)(self._timer)
        if measured:
            rank = self._session.data_shard[0]
            samples = self._shares[rank] if rank < len(self._shares) else None
            about: dict[str, Any] = {"samples": samples}
            if (step := weight.step) is not None and step.times_whole_steps:
                about["whole_seconds"] = (
                    step.fraction and measured["compute_seconds"] / step.fraction
                )
            self._session.step_times = measured | about
            about |= {"rank": rank, "host": socket.gethostname(), "measured": measured}
            now = Totals(reductions, self._bytes_sent(), seconds_of_arithmetic())
            steps = max(1, now.reductions - self._window_began.reductions)
            about["bytes"] = (now.nbytes - self._window_began.nbytes) / steps
            about["arithmetic"] = (now.arithmetic - self._window_began.arithmetic) / steps
            has_several = len(self._byte_counts) >= SEVERAL_EXCHANGES
            about["waiting"] = self._timer.usual_waiting if has_several else measured["waiting"]
            about["untuned"] = self._has_untuned_step
            self._has_untuned_step = awaits_tuning  # This step's round is in the next window.
            self._byte_counts.clear()
            self._window_began = now
            self._send(about)

    def _start_anew(self, reductions: int) -> None:
        """Drop a window in which the machines or their shares have changed."""
        weight = self._session.sample_weight
        weight.timers.discard(self._timer)
        self._nodes = weight.nodes
        self._shares = weight.shares
        self._suspect = ()
        self._timer = StepTimer()
        self._window_began = Totals(reductions, self._bytes_sent(), seconds_of_arithmetic())
        self._byte_counts.clear()
        self._link_is_suspect = False

    def hear(self, message: dict[str, Any]) -> None:
        """On rank 0: keep a rank's measurement, and judge once all ranks have sent a new one."""
        current, weight = self._session, self._session.sample_weight
        self._heard[message["rank"]] = message
        if not all(rank in self._heard for node in weight.nodes for rank in node):
            return
        nodes = sorted(weight.nodes, key=min)
        current.speeds = [self._speed_of(node) for node in nodes]
        nbytes = max(sum(self._heard[rank]["bytes"] for rank in node) for node in nodes)
        arithmetic = max(message["arithmetic"] for message in self._heard.values())
        whole = [[self._heard[rank].get("whole_seconds", 0) for rank in node] for node in nodes]
        waiting = [min(self._heard[rank]["waiting"] for rank in node) for node in nodes]
        is_untuned = any(message["untuned"] for message in self._heard.values())
        self._heard.clear()
        shares = _shares_of(current.speeds)
        speeds = [n / one.compute_seconds for n, one in zip(shares, current.speeds, strict=True)]
        imbalance = Imbalance(shares, speeds)
        slowest, before = current.speeds[imbalance.slowest], self._suspect
        is_cause = slowest.compute_seconds >= SHORTEST_STEP and slowest.waiting <= MOST_WAITING
        is_slower = is_cause and imbalance.is_slower_than_alone
        self._suspect = nodes[imbalance.slowest] if is_slower else ()
        if is_slower and self._suspect == before:  # in two windows in a row
            names = _names_of(current.speeds)
            if remedy := self._remedy(imbalance, names):
                self._warn("slow machine", f"{imbalance.verdict(names)} {remedy}")
        if len(nodes) == 1 or is_untuned:
            return
        alone = min(max(node) for node in whole) if all(map(all, whole)) else None
        gain = alone / slowest.compute_seconds if alone else imbalance.achieved
        self._judge_link(slowest, gain, waiting[imbalance.slowest], nbytes, arithmetic)
        if alone and not (is_slower or self._link_is_suspect):
            self._judge_division(alone, slowest.compute_seconds, waiting[imbalance.slowest])

    def warn_of_slower_machine(self, compute: Sequence[float]) -> None:
        """On rank 0: name the machine whose usual step computes longest, given each one's."""
        machines = self._session.speeds
        if len(machines) != len(compute):  # Machines have come or gone.
            return
        shares = _shares_of(machines)
        speeds = [share / seconds for share, seconds in zip(shares, compute, strict=True)]
        imbalance, names = Imbalance(shares, speeds), _names_of(machines)
        if remedy := self._remedy(imbalance, names):
            self._warn(
                "slow machine",
                f"{names[imbalance.slowest]} is always slower than the others, which neither fewer "
                f"peers nor delayed timing can hide: {imbalance.verdict(names)} {remedy}",
            )

    def _judge_division(self, alone: float, divided: float, waiting: float) -> None:
        """Warn if a divided step, with its share of waiting, is hardly shorter than a whole one."""
        step = divided / max(1e-6, 1 - waiting)
        was_suspect = self._gained_nothing
        self._gained_nothing = alone < LEAST_SPEEDUP * step
        if was_suspect and self._gained_nothing:
            self._warn(
                "no gain",
                "the job gains nothing over one machine, and may be slower: a whole step takes "
                f"{figure(alone, 2)} s there, and a divided one {figure(step, 2)} s. Most of its "
                "time does not shrink with the rows. More machines pay if a step accumulates "
                "several batches for each of them. Otherwise train on one machine.",
            )

    def _judge_link(
        self, slowest: MachineSpeed, gain: float, waiting: float, nbytes: float, arithmetic: float
    ) -> None:
        """Warn if the job is slower than one machine because even its slowest one waits.

        Args:
            slowest: the machine that computes longest.
            gain: the job's speed-up if that one never waited.
            waiting: the share of its time in which the slowest machine waits, but for an outage.
            nbytes: the most that a machine sends in a step.
            arithmetic: the most seconds of a step's waits in which a rank encodes and mixes.
        """
        longer = 1 / max(1e-6, 1 - waiting)
        step, achieved = longer * slowest.compute_seconds, gain / longer
        waits = waiting * step - arithmetic >= max(SHORTEST_WAIT, arithmetic)
        is_cause = waits and (waiting > MOST_WAITING or gain >= SLOWER)
        was_suspect = self._link_is_suspect
        self._link_is_suspect = is_cause and achieved < SLOWER
        if not (was_suspect and self._link_is_suspect):
            return
        megabits = 8e-6 * nbytes / slowest.compute_seconds
        self._warn(
            "slow link",
            "the link makes the job slower than its fastest machine alone: it computes "
            f"{figure(achieved, 2)} times the samples a second of that machine. A step computes "
            f"for {figure(slowest.compute_seconds, 2)} s, but takes {figure(step, 2)} s, and sends "
            f"{amount(nbytes)}. Accumulate the gradients of {math.ceil(longer)} times as many "
            f"batches in a step, or use a link with at least {figure(megabits, 2)} Mbit/s in each "
            f"direction and a latency well below the time of a step.{self._fewer_bytes}",
        )

    def _speed_of(self, node: Sequence[int]) -> MachineSpeed:
        shares = [self._heard[rank]["samples"] for rank in node]
        samples = None if None in shares else sum(shares)
        measured = (self._heard[rank]["measured"] for rank in node)
        slowest = max(measured, key=lambda one: one["compute_seconds"])
        return MachineSpeed(self._heard[node[0]]["host"], len(node), samples, **slowest)

    def _remedy(self, imbalance: Imbalance, names: Sequence[str]) -> str:
        """What to type; empty while a loader that follows speeds can still shrink the share."""
        weight, machines = self._session.sample_weight, self._session.speeds
        slowest, cause = machines[imbalance.slowest], names[imbalance.slowest]
        is_smallest = slowest.samples is not None and slowest.samples <= LEAST * slowest.ranks
        if is_smallest or (weight.same_batch and not weight.follows_speeds):
            return (
                f"Its batch cannot become smaller, so train without {cause}, or give the other "
                "machines more samples in a step, by larger batches or by accumulation."
            )
        if weight.follows_speeds:
            return ""
        of_ranks = [
            speed / one.ranks for speed, one in zip(imbalance.speeds, machines, strict=True)
        ]
        relative = [figure(speed / max(of_ranks), 2) for speed in of_ranks]
        settings = ", and ".join(
            f"{name} with GOSSIP_HVD_SPEED={speed}"
            for name, speed in zip(names, relative, strict=True)
            if float(speed) < 0.9
        )
        gain = f"With batches by speed it would be {figure(imbalance.possible, 2)} times."
        if slowest.samples is None:
            gain += " (This assumes that all ranks have the same batch size.)"
        if weight.offers_same_batch:
            gain += " With --same-batch (same_batch=True) the machines' shares follow their speeds."
        if self._uses_keras:
            return f"{gain} {self._how_to_divide()}; {cause} needs {relative[imbalance.slowest]}."
        if weight.user == LOADER:
            return f"{gain} Declare no speeds, so that {LOADER} measures them."
        if not settings:  # The ranks are equally fast, and their batches differ.
            return f"{gain} Give every rank the same batch size and accumulation."
        if weight.divides_data:
            return f"{gain} Start {settings}."
        return f"{gain} {self._how_to_divide()}, and start {settings}."

    @property
    def _uses_keras(self) -> bool:
        return "keras" in self._session.compared or "torch" not in self._session.frameworks

    def _how_to_divide(self) -> str:
        if self._uses_keras:
            call = either(horovod="hvd.weigh_by_samples", attach="ddp.weigh_by_samples")
            return (
                f"Call {call}(batch_size) on all ranks, and multiply the batch size and the data "
                "of a slower machine by its relative speed"
            )
        return self._session.sample_weight.how_to_divide or either(
            horovod="Load the data with hvd.BalancedDataLoader",
            attach="Give the DataLoader batch_sampler=ddp.DistributedSampler(data).batches(size)",
        )
