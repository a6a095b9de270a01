"""Warns if the job is slower than its fastest machine alone.

The cause is a slow machine, for which the others wait, or the link, for which all wait, or a step
that hardly becomes shorter when it is divided.
"""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence

from gossip_hvd import messages
from gossip_hvd.advice import either
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.auto.sampling.windows import Window
from gossip_hvd.job.batches.machine_speeds import SLOWER, Imbalance, MachineSpeed
from gossip_hvd.job.batches.sample_weight import LOADER, sample_weight_of
from gossip_hvd.job.batches.shares import LEAST
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.methods.sparse import STRONGEST
from gossip_hvd.quantities import amount, figure
from gossip_hvd.settings import setting

SHORTEST_STEP, MOST_WAITING = 0.02, 0.5
"""A machine is no cause if it computes for fewer seconds, or waits for more of its own time:
then fixed costs or the link limit the job."""

SHORTEST_WAIT = 0.1
"""The link is no cause if the slowest machine waits for fewer seconds in a step."""

LEAST_SPEEDUP = 1.05
"""Below this multiple of one machine's speed, dividing its steps gains nothing."""


def _advice_on_bytes(method: Method) -> str:
    """Return a sentence on how a job with this method could send less, with a space before it."""
    ratio = method.options().get("compression_ratio")
    if WEIGHTS in method.needs.gossiped:  # ``LinkWait`` says what recipe="auto" would gain.
        return " If even 4 bits a weight are too many, recipe='sparse' sends far fewer."
    if ratio is None:
        return " Or send fewer bytes: by method='auto', and beyond that by recipe='sparse'."
    if ratio in ("auto", STRONGEST):
        return ""
    return f" Or let compression_ratio='auto' follow the link, up to {STRONGEST}."


def _shares_of(machines: Sequence[MachineSpeed]) -> list[int]:
    """Return each machine's samples in a step, or its ranks if some batch size is not known."""
    is_known = all(one.samples is not None for one in machines)
    return [max(1, one.samples or 0) if is_known else one.ranks for one in machines]


def _names_of(machines: Sequence[MachineSpeed]) -> list[str]:
    return [f"machine {i} ({one.host})" for i, one in enumerate(machines)]


def _speed_of(window: Window, node: Sequence[int]) -> MachineSpeed:
    reports = [window.reports[rank] for rank in node]
    shares = [report["samples"] for report in reports]
    samples = None if None in shares else sum(shares)
    slowest = max((one["measured"] for one in reports), key=lambda one: one["compute_seconds"])
    return MachineSpeed(reports[0]["host"], len(node), samples, **slowest)


def _warn(topic: str, text: str) -> None:
    """Warn once in the job, since all its models have the same machines."""
    messages.warn(topic, text, where="job")


class SlowMachines(Check):
    """Warns of a cause that two windows in a row show.

    Attributes:
        speeds: on rank 0, that of each machine in the latest window.
    """

    topic, may_rest = "slow machine", True
    speeds: Sequence[MachineSpeed] = ()
    _suspect: Sequence[int] = ()  # the data ranks of the last window's cause
    _slow_node: int | None = None
    _link_is_suspect = _gained_nothing = False

    def start(self) -> bool:  # noqa: D102
        self._session = self.sampler.session
        has_peers = self.method.needs.exchanges and not self._session.roster.stays_alone
        return super().start() and has_peers

    def on_step(self, reading: Reading | None) -> None:  # noqa: D102
        is_first = self.sampler.steps == 1
        if is_first and setting("SPEED") and not sample_weight_of(self._session).divides_data:
            _warn(
                "unused speed",
                f"GOSSIP_HVD_SPEED is set on {socket.gethostname()}, but it has no effect, since "
                f"this library does not make the program's batches. {self._how_to_divide()}.",
            )

    def on_window(self, window: Window) -> None:  # noqa: D102
        if window.is_first:
            self._suspect, self._link_is_suspect = (), False
        self._judge_speeds(window)
        if (timeline := window.timeline) is not None:
            before, self._slow_node = self._slow_node, timeline.slow_node
            if before is not None and before == self._slow_node:
                self._warn_of_slower_machine([*map(float, timeline.usual_compute)])

    def _judge_speeds(self, window: Window) -> None:
        nodes, reports = sorted(window.nodes, key=min), window.reports
        self.speeds = [_speed_of(window, node) for node in nodes]
        nbytes = max(sum(reports[rank]["bytes"] for rank in node) for node in nodes)
        arithmetic = max(window.values("arithmetic"))
        whole = [[reports[rank].get("whole_seconds", 0) for rank in node] for node in nodes]
        waiting = [min(reports[rank]["waiting"] for rank in node) for node in nodes]
        shares = _shares_of(self.speeds)
        speeds = [n / one.compute_seconds for n, one in zip(shares, self.speeds, strict=True)]
        imbalance = Imbalance(shares, speeds)
        slowest, before = self.speeds[imbalance.slowest], self._suspect
        is_cause = slowest.compute_seconds >= SHORTEST_STEP and slowest.waiting <= MOST_WAITING
        is_slower = is_cause and imbalance.is_slower_than_alone
        self._suspect = nodes[imbalance.slowest] if is_slower else ()
        if is_slower and self._suspect == before:  # in two windows in a row
            names = _names_of(self.speeds)
            if remedy := self._remedy(imbalance, names):
                _warn("slow machine", f"{imbalance.verdict(names)} {remedy}")
        if len(nodes) == 1 or any(window.values("untuned")):
            return
        alone = min(max(node) for node in whole) if all(map(all, whole)) else None
        gain = alone / slowest.compute_seconds if alone else imbalance.achieved
        self._judge_link(slowest, gain, waiting[imbalance.slowest], nbytes, arithmetic)
        if alone and not (is_slower or self._link_is_suspect):
            self._judge_division(alone, slowest.compute_seconds, waiting[imbalance.slowest])

    def _warn_of_slower_machine(self, compute: Sequence[float]) -> None:
        """Name the machine whose usual step computes longest, given each one's."""
        machines = self.speeds
        shares = _shares_of(machines)
        speeds = [share / seconds for share, seconds in zip(shares, compute, strict=True)]
        imbalance, names = Imbalance(shares, speeds), _names_of(machines)
        if remedy := self._remedy(imbalance, names):
            _warn(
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
            _warn(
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
        _warn(
            "slow link",
            "the link makes the job slower than its fastest machine alone: it computes "
            f"{figure(achieved, 2)} times the samples a second of that machine. A step computes "
            f"for {figure(slowest.compute_seconds, 2)} s, but takes {figure(step, 2)} s, and sends "
            f"{amount(nbytes)}. Accumulate the gradients of {math.ceil(longer)} times as many "
            f"batches in a step, or use a link with at least {figure(megabits, 2)} Mbit/s in each "
            f"direction and a latency well below the time of a step."
            f"{_advice_on_bytes(self.method)}",
        )

    def _remedy(self, imbalance: Imbalance, names: Sequence[str]) -> str:
        """What to type; empty while a loader that follows speeds can still shrink the share."""
        weight, machines = sample_weight_of(self._session), self.speeds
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
        return sample_weight_of(self._session).how_to_divide or either(
            horovod="Load the data with hvd.BalancedDataLoader",
            attach="Give the DataLoader batch_sampler=ddp.DistributedSampler(data).batches(size)",
        )
