"""Predicts what a step of one method costs, with one timing and one wire dtype."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

import numpy as np

from gossip_hvd.auto.step_times.pace import Beat, Seconds, pace, sources_of
from gossip_hvd.auto.step_times.step_time import after_first_gradient, exposed, pipelined
from gossip_hvd.engine.arithmetic.chunks import largest_chunk
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.errors import unknown
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD, TIMINGS, Round, of_method
from gossip_hvd.tools.costs.agreement import Agreement, agreement
from gossip_hvd.tools.costs.cards import on_card, with_copies
from gossip_hvd.tools.costs.footprint import memory
from gossip_hvd.tools.costs.job import SAMPLE, Job, sampled
from gossip_hvd.tools.costs.loads import Load, loads_of
from gossip_hvd.tools.costs.rounds import course_of
from gossip_hvd.tools.costs.speeds import (
    Speeds,
    exchange_seconds,
    gather_seconds,
    latency_seconds,
    lead_seconds,
    merge_seconds,
    quantizing_seconds,
    transfer_seconds,
)

FEWEST = 8
"""Rounds over which the amount that is exchanged is averaged at least."""

STEPS = 128
"""Steps for which delays are drawn at least; their first half is not counted."""

DRAWS = 2048
"""Nodes for which delays are drawn: in several trials if there are fewer, and not for more."""


@dataclass(frozen=True)
class Prediction:
    """What a step costs on average.

    Attributes:
        method: name of the method.
        timing: ``"backward"``, ``"atc"`` (blocking) or ``"awc"`` (delayed).
        wire_dtype: the dtype to which values are rounded on the wire, or None.
        sent: bytes that a node sends to others.
        messages: how many messages that are; each is requested by one of 24 bytes.
        seconds: of the whole step.
        waiting: seconds of the step in which no computation hides the exchange.
        late: seconds of the whole step if nodes are late as the job says.
        memory: bytes that a rank needs in addition to plain training.
        agreement: how fast the nodes agree.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, predict
        >>> from gossip_hvd.methods import Crossover
        >>> job = Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0)
        >>> predict(Crossover(), job, Speeds.of_link(1e9), wire_dtype="bfloat16").sent
        17000000.0
    """

    method: str
    timing: str
    wire_dtype: str | None
    sent: float
    messages: float
    seconds: float
    waiting: float
    late: float
    memory: float
    agreement: Agreement


class Study:
    """A method in a job: its rounds are planned once for all timings and wire dtypes.

    Of a model with more than 48 segments all bytes and messages count, but only the peers of 48.

    Args:
        method: the method.
        job: the job.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, Study
        >>> from gossip_hvd.methods import Crossover
        >>> study = Study(Crossover(), Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0))
        >>> [round(study.predict(Speeds.of_link(200e6), t).seconds, 1) for t in study.timings]
        [2.6, 1.6]
    """

    def __init__(self, method: Method, job: Job) -> None:
        self.method, self.job = method, job
        self._course = course_of(method, job.nodes, min(SAMPLE, len(job.layout.segments)))
        self._known: dict[tuple[Beat, ...], float] = {}
        self._counted: dict[int, list[list[Load]]] = {}

    def predict(
        self, speeds: Speeds, timing: str = "atc", wire_dtype: str | None = None
    ) -> Prediction:
        """What a step costs on a cluster with these speeds; see the function ``predict``."""
        if timing not in TIMINGS:
            raise unknown("timing", timing, TIMINGS)
        early = timing == BACKWARD and not why_it_blocks(self.method)
        timing = BACKWARD if early else of_method(timing)
        job, late = self.job, timing == "awc"
        rounds = self._loads(wire_dtype)
        if on_card(self.method, job):
            speeds = replace(speeds, mixing=math.inf)
        beats = [
            beat_of(
                loads,
                job,
                speeds,
                wire_dtype,
                hidden=late and self.method.overlaps(plan),
                early=early and self._starts_early(plan),
                lead=bool(self.method.needs.lead),
            )
            for loads, plan in zip(rounds, self._plans, strict=True)
        ]
        if job.pcie is not None:
            beats = [
                with_copies(beat, loads, self.method, job, wire_dtype)
                for beat, loads in zip(beats, rounds, strict=True)
            ]
        # ``pace`` does not count the first half.
        seconds = pace(beats * 2, job.compute)
        stages = [load for loads in rounds for load in loads]
        return Prediction(
            self.method.name,
            timing,
            wire_dtype,
            sum(load.on_wire(load.sent, job, wire_dtype) for load in stages) / len(beats),
            sum(load.messages for load in stages) / len(beats),
            seconds,
            max(0.0, round(seconds - job.compute, 12)),  # no rounding errors
            self._delayed(beats) if all(job.late) else seconds,
            memory(self.method, stages, job, late=late, early=early, wire_dtype=wire_dtype),
            self._agreement,
        )

    @property
    def timings(self) -> tuple[str, ...]:
        """The timings between which there is a choice: one if no round may run during a step."""
        allowed = self.method.timings
        overlaps = any(self.method.overlaps(plan) for plan in self._plans if plan.stages)
        return allowed if overlaps else allowed[:1]

    @property
    def all_timings(self) -> tuple[str, ...]:
        """``timings``, and before them ``"backward"`` if the method can overlap with it."""
        return self.timings if why_it_blocks(self.method) else (BACKWARD, *self.timings)

    def _starts_early(self, plan: Round) -> bool:
        """During backward; an exact mean of weights needs the stepped ones."""
        return self.method.needs.replicated or self.method.overlaps(plan)

    @cached_property
    def _agreement(self) -> Agreement:
        return agreement(self._course)

    @cached_property
    def _plans(self) -> list[Round]:
        """The rounds of some periods."""
        period = self._course.period
        count = period * math.ceil(FEWEST / period)
        return [plan for _, plan in self._course.first(count)]

    def _loads(self, wire_dtype: str | None) -> list[list[Load]]:
        """What is exchanged in each stage of each of these rounds, cut into cells for this wire."""
        cell = largest_chunk(self.job.largest, self.job.dtype, wire_dtype)
        if cell not in self._counted:
            job = sampled(self.job, cell)
            self._counted[cell] = [[load(job) for load in stages] for stages in self._stages]
        return self._counted[cell]

    @cached_property
    def _stages(self) -> list[list[Callable[[Job], Load]]]:
        return [[loads_of(stage) for stage in plan.stages] for plan in self._plans]

    def _delayed(self, beats: list[Beat]) -> float:
        """Mean seconds of a step if nodes are late as the job says."""
        asked = tuple(beats)  # Several wire dtypes may have the same times.
        if asked not in self._known:
            rounds = zip(itertools.cycle(beats), self._sources, strict=False)
            met = [replace(beat, peers=sources) for beat, sources in rounds]
            delays = _delays(len(met), min(self.job.nodes, DRAWS), *self.job.late)
            self._known[asked] = pace(met, self.job.compute, delays)
        return self._known[asked]

    @cached_property
    def _sources(self) -> list[frozenset[int]]:
        """In each round, the nodes from which node 0 receives; empty for an exact mean."""
        count = len(self._plans) * 2 * math.ceil(STEPS / 2 / len(self._plans))
        nodes = min(self.job.nodes, DRAWS)
        course = course_of(self.method, nodes, self._course.segments)
        return [sources_of(plan) for _, plan in course.first(count)]


def predict(
    method: Method,
    job: Job,
    speeds: Speeds,
    timing: str = "atc",
    wire_dtype: str | None = None,
) -> Prediction:
    """What a step of a method costs.

    Args:
        method: the method.
        job: its nodes, its model and its computation.
        speeds: of the cluster.
        timing: ``"blocking"`` (``"atc"``) exchanges after the local step, ``"delayed"`` (``"awc"``)
            during the next one, and ``"backward"`` during backward, as PyTorch does by default. A
            method that cannot overlap with backward blocks, as it does in a job.
        wire_dtype: the dtype to which values are rounded on the wire; None for the model's own.

    Returns:
        The prediction. For several timings or wire dtypes use ``Study``, which plans once.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, predict
        >>> from gossip_hvd.methods import Crossover
        >>> job = Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0)
        >>> found = predict(Crossover("shift"), job, Speeds.of_link(200e6))
        >>> f"{found.seconds:.1f} s, of which {found.waiting:.1f} s waiting"
        '2.6 s, of which 1.6 s waiting'
    """
    return Study(method, job).predict(speeds, timing, wire_dtype)


def beat_of(
    loads: list[Load],
    job: Job,
    speeds: Speeds,
    wire_dtype: str | None,
    *,
    hidden: bool,
    early: bool = False,
    lead: bool = False,
) -> Beat:
    """How long a round takes, from its loads.

    Processors work while the link does. A round that runs during the next step is merged after it.
    Of one that starts during backward only the time after the computation counts: it begins with
    the first gradient, its stages are pipelined, and the last chunk, its latency and one mixing
    pass are never hidden behind computation.

    Args:
        loads: one for each stage.
        job: the nodes and their model.
        speeds: of the cluster.
        wire_dtype: the dtype to which values are rounded on the wire, or None.
        hidden: whether the round runs during the next step.
        early: whether it starts during backward.
        lead: whether the method keeps the weights ahead of the replica (``Needs.lead``).
    """
    if not loads:
        return Beat(0.0)
    gather = gather_seconds(loads[-1], job, speeds)
    beside = early and loads[-1].exact  # A site passes on a mean of gradients as it arrives.
    merging = merge_seconds(loads[-1], job, speeds) + (0.0 if beside else gather)
    merging += lead_seconds(job) if lead else 0.0
    seconds = latency = 0.0
    for load in loads:
        work = exchange_seconds(load, job, speeds) + quantizing_seconds(load, job, wire_dtype)
        work += merging if load is loads[-1] and not (hidden or early) else 0.0
        link = transfer_seconds(load, job, speeds, wire_dtype)
        seconds += max(link, work)
        latency += latency_seconds(load, speeds, wire_dtype)
    if early:
        seconds = max(seconds, gather) if beside else seconds
        return Beat(exposed(seconds, latency, after_first_gradient(job.compute), merging))
    follows = hidden and speeds.far and len(loads) == 1
    seconds = pipelined(job.compute, seconds, latency) if follows else seconds + latency
    return Beat(seconds, hidden=hidden, merging=merging if hidden else 0.0)


@lru_cache(maxsize=4)
def _delays(steps: int, nodes: int, chance: float, seconds: float) -> Seconds:
    """By how many seconds each node is late in each step, in several trials."""
    shape = steps, nodes, max(1, DRAWS // nodes)
    return np.where(np.random.default_rng(0).random(shape) < chance, seconds, 0.0)
