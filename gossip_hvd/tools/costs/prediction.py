"""The formula for the time of a step, which ``docs/reference/choosing.md`` works through.

    step     = compute + transfer + latency − hidden + codec
    transfer = the bytes that a node sends / bandwidth
    latency  = one way, for each of the two stages of an all-reduce, or the one of gossip
    hidden   = the part of these two that passes while the node computes
    codec    = passes · model / encoding rate + 2 · bytes sent / copying rate + 5 ms

A CPU encodes and copies at ``Speeds.mixing``. A GPU encodes at a third of its memory's bandwidth,
and copies over PCIe. These two rates are those of data sheets.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple

from gossip_hvd.auto.step_times.step_time import after_first_gradient, exposed, pipelined
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.errors import unknown
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD, BLOCKING, DELAYED, HALF, TIMINGS, Round, of_method
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.rounds import bytes_sent, rounds_of
from gossip_hvd.tools.costs.speeds import Speeds

GPU_MEMORY = 300e9
"""Bytes a second of the memory of a small GPU for data centres, such as a T4 or an L4."""

ACCESSES = 3
"""How often a pass on a GPU reads or writes each value."""

ROUND_OVERHEAD = 0.005
"""Seconds of Python and of polling in each of our rounds, whatever the model's size."""

FIRST_BUCKET = 8e6
"""Bytes of gradients that backward must have finished before our all-reduce sends any."""

SEGMENTS = 16
"""The most segments for which rounds are planned; more would send the same bytes."""


class Terms(NamedTuple):
    """The bytes of one round, and the terms of the formula in seconds; see ``Prediction``."""

    sent: float = 0.0
    transfer: float = 0.0
    latency: float = 0.0
    hidden: float = 0.0
    codec: float = 0.0


@dataclass(frozen=True)
class Prediction:
    """What a step costs on average; all times are in seconds.

    Attributes:
        method: name of the method.
        timing: ``"backward"``, ``"atc"`` (blocking) or ``"awc"`` (delayed).
        wire_dtype: the dtype to which values are rounded on the wire, or None.
        compute: of the job.
        sent: bytes that a node sends to others.
        transfer: that these bytes need on the link.
        latency: that messages need to cross it.
        hidden: the part of ``transfer`` and ``latency`` that passes while the node computes.
        codec: of encoding, decoding, mixing and copying.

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
    compute: float
    sent: float
    transfer: float
    latency: float
    hidden: float
    codec: float

    @property
    def waiting(self) -> float:
        """What the exchange adds to the computation."""
        return self.transfer + self.latency - self.hidden + self.codec

    @property
    def seconds(self) -> float:
        """The whole step."""
        return self.compute + self.waiting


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
        The prediction; if the method's rounds differ, their mean.

    Raises:
        ConfigError: if ``timing`` is none of these.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, predict
        >>> from gossip_hvd.methods import Crossover
        >>> job = Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0)
        >>> found = predict(Crossover("shift"), job, Speeds.of_link(200e6))
        >>> f"{found.seconds:.1f} s, of which {found.waiting:.1f} s waiting"
        '2.5 s, of which 1.5 s waiting'
    """
    if timing not in TIMINGS:
        raise unknown("timing", timing, TIMINGS)
    early = timing == BACKWARD and not why_it_blocks(method)
    timing = BACKWARD if early else of_method(timing)
    if len(job.layout.segments) > SEGMENTS:
        job = replace(job, layout=Layout.equal(job.layout.fields, SEGMENTS))
    rounds = [
        terms_of(plan, method, job, speeds, _timing_of(plan, method, timing), wire_dtype)
        for plan in rounds_of(method, job.nodes, len(job.layout.segments))
    ]
    means = map(fmean, zip(*rounds, strict=True))
    return Prediction(method.name, timing, wire_dtype, job.compute, *means)


def predict_horovod(job: Job, speeds: Speeds, *, fp16: bool) -> Prediction:
    """Return what a step costs with Horovod's own all-reduce, a ring through all ranks.

    Its casts count as free, and so do NCCL's copies, which run while the link does.
    """
    ranks, nbytes = job.nodes * job.ranks, job.weights * (2 if fp16 else 4)
    sent = 2 * (ranks - 1) / ranks * nbytes if job.nodes > 1 else 0.0
    transfer, latency = _transfer(sent, job, speeds), 2 * speeds.latency * bool(sent)
    waited = exposed(transfer, latency, after_first_gradient(job.compute))
    copies = 2 * sent / speeds.mixing if job.pcie is None else 0.0
    terms = Terms(sent, transfer, latency, transfer + latency - waited, copies)
    return Prediction("horovod", BACKWARD, "float16" if fp16 else None, job.compute, *terms)


def terms_of(
    plan: Round, method: Method, job: Job, speeds: Speeds, timing: str, wire_dtype: str | None
) -> Terms:
    """Return the terms of one round, whose timing is ``BACKWARD``, ``BLOCKING`` or ``DELAYED``."""
    if not (sent := sum(bytes_sent(stage, job, wire_dtype) for stage in plan.stages)):
        return Terms()
    is_quantized_gossip = wire_dtype in NARROW and plan.stages[0].rule == "mix"
    trips = len(plan.stages) + is_quantized_gossip  # Its receiver answers.
    transfer, latency = _transfer(sent, job, speeds), trips * speeds.latency
    waited = transfer + latency
    if timing == DELAYED:
        waited = max(0.0, pipelined(job.compute, transfer, latency) - job.compute)
    elif timing == BACKWARD:
        first = FIRST_BUCKET / job.layout.nbytes if method.needs.replicated else 0.0
        waited = exposed(transfer, latency, after_first_gradient(job.compute) * max(0.0, 1 - first))
    codec = _codec_seconds(_passes(plan, method) + is_quantized_gossip, sent, job, speeds)
    return Terms(sent, transfer, latency, transfer + latency - waited, codec)


def _timing_of(plan: Round, method: Method, timing: str) -> str:
    """Return the timing of one round: an exact mean of weights blocks in any case."""
    if timing == BACKWARD and (method.needs.replicated or method.overlaps(plan)):
        return BACKWARD
    return DELAYED if timing == of_method(DELAYED) and method.overlaps(plan) else BLOCKING


def _transfer(sent: float, job: Job, speeds: Speeds) -> float:
    """Return the seconds of these bytes; those of a site also pass the links of its machines."""
    if job.sites and speeds.site:
        return sent / min(speeds.bandwidth, min(job.sites) * speeds.site.bandwidth)
    return sent / speeds.bandwidth


def _passes(plan: Round, method: Method) -> int:
    """Return how many passes over the model a round's arithmetic is worth."""
    if plan.sparse:
        return 4
    if isinstance(method, RoundedAllReduce):
        return (method.bits != HALF) + method.is_normalized
    return int(plan.stages[0].rule == "mix")


def _codec_seconds(passes: int, sent: float, job: Job, speeds: Speeds) -> float:
    """Return the processor's time for these passes, and for copying messages out and in."""
    model = job.layout.nbytes
    if job.pcie is not None and not job.keras:
        return passes * ACCESSES * model / GPU_MEMORY + 2 * sent / job.pcie + ROUND_OVERHEAD
    seconds = (passes * model + 2 * sent) / speeds.mixing + ROUND_OVERHEAD
    if job.keras:  # It copies whole tensors; a GPU's go out and come back.
        seconds += model / speeds.mixing if job.pcie is None else 2 * model / job.pcie
    return seconds
