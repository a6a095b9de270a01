"""Predicts the time of a step with each candidate, if only the link and late peers hold it up.

    blocking, backward   step = compute + part · exposed(t)
    delayed              step = compute + part · (max(pipelined(t), compute) − compute)

Here t is the time of a round's bytes on that wire, and ``part`` of all steps have a round. Fewer
bits do not shorten the latency, and add the trip of the receiver's answer. An all-reduce on n nodes
sends 2(n−1)/n copies of the model, in two trips. To each step comes the wait for late peers.
Processor time is left to the job's trials. ``plan`` predicts with the same ``exposed`` and
``pipelined``, from the numbers of a cluster (``tools/costs/prediction.py``).
"""

from __future__ import annotations

from typing import NamedTuple

from gossip_hvd.auto.candidates import ALL_REDUCES, HOST_FP16, ExchangeConfig
from gossip_hvd.auto.rule import BRIEF
from gossip_hvd.auto.step_times.measurements import Lateness, RecentSteps
from gossip_hvd.auto.steps_needed import (
    OptimizerKind,
    gossip_steps,
    long_run_steps,
    worst_gossip_steps,
)
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import HALF
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce

FORWARD = 1 / 3
"""The part of a step's computation that comes before backward."""

LAYERS = 16
"""In how many equal parts backward is assumed to yield the gradients."""


def after_first_gradient(compute: float) -> float:
    """Seconds of a step's computation in which gradients can travel, if nothing is measured."""
    return compute * (1 - FORWARD) * (1 - 1 / LAYERS)


def exposed(transfer: float, latency: float, hidden: float, mixing: float = 0.0) -> float:
    """Seconds for which a step waits for a round that begins ``hidden`` seconds before its end.

    The last gradient, its latency and the mixing are never hidden.
    """
    return max(transfer - hidden, transfer / LAYERS + mixing) + latency


def pipelined(compute: float, transfer: float, latency: float) -> float:
    """Seconds from one delayed exchange to the next, if each chunk is sent again once applied.

    Two rounds are then under way at a time, so a round has two steps for its bytes and its latency.
    """
    return max(transfer, latency, (min(compute, transfer + latency) + transfer + latency) / 2)


class StepModel(NamedTuple):
    """All that the time of a job's step depends on, in seconds.

    Attributes:
        compute: of the program alone, between two rounds.
        transfer: that the link needs for the values of a round of gossip, as they are in memory.
            For a named all-reduce: for the bytes of its round without a delay.
        bits: of a weight in memory.
        latency: of one way to the farthest peer, if that counts.
        hidden: from the first gradient to the round; 0 if nothing can be sent then.
        part: of the rounds that mix, 0 to 1.
        late: what late peers cost; None if nothing.
        is_tiny: whether a round is a few packets, which fewer bits would not shorten.
        nodes: how many train together.
        optimizer: its kind.
        chooses_method: whether the job has ``method="auto"``.
        gossip_overlaps: whether gossip can send during backward, as an all-reduce can.
        compresses: whether the script asks for its gradients to travel in fp16.
        drift_correction: the rules that the job's gossip has.
        host_widening: the bits that the host library sends uncompressed, over ``bits``.
    """

    compute: float = 0.0
    transfer: float = 0.0
    bits: float = 32
    latency: float = 0.0
    hidden: float = 0.0
    part: float = 1.0
    late: Lateness | None = None
    is_tiny: bool = False
    nodes: int = 2
    optimizer: OptimizerKind = OptimizerKind.SGD
    chooses_method: bool = False
    gossip_overlaps: bool = True
    compresses: bool = False
    drift_correction: DriftCorrection = DriftCorrection()
    host_widening: float = 1.0

    def step(self, config: ExchangeConfig) -> float:
        """Return the seconds of a step with these options."""
        return self.punctual_step(config) + self.late_wait(config)

    def steps_needed(self, config: ExchangeConfig) -> float:
        """Return the multiple of Horovod's steps that these options need for its loss."""
        if config.method:
            return 1.0 if config.is_host else ALL_REDUCES[config.method].more_steps
        steps = worst_gossip_steps if self.chooses_method else gossip_steps
        rules, delayed = self.drift_correction, config.is_delayed
        needed = steps(
            self.nodes,
            self.optimizer,
            delayed=delayed,
            one_peer=config.has_one_peer,
            drift_correction=bool(rules.momentum) if delayed else rules.shares_second_moment,
        )
        if self.chooses_method and self.late is None:
            return min(needed, long_run_steps(self.nodes, self.optimizer))
        return needed

    def allows(self, config: ExchangeConfig) -> bool:
        """Whether these options are a candidate: one peer is only if nodes are late."""
        return self.late is not None or not config.has_one_peer

    def bits_with(self, config: ExchangeConfig) -> float:
        """Return the bits that a node sends for each weight in a round with these options."""
        if all_reduce := config.all_reduce:
            whole = self.bits * (self.host_widening if config.is_host else 1)
            bits = HALF if self.compresses or config.method == HOST_FP16 else whole
            if isinstance(all_reduce, RoundedAllReduce):
                bits = all_reduce.bits_per_value
            return 2 * (self.nodes - 1) / self.nodes * min(whole, bits)
        name = config.weights_dtype
        return min(self.bits, CODECS[name].bits) if name else self.bits

    def transfer_with(self, config: ExchangeConfig) -> float:
        """Return the seconds that the link needs for a round's bytes with these options."""
        transfer = self.transfer * self.bits_with(config) / self.bits
        return max(transfer, min(self.transfer, BRIEF))

    def longest_transfer(self, config: ExchangeConfig, steps: RecentSteps) -> float:
        """Return the longest ``transfer`` with which these options can have had these steps."""
        if self.is_tiny:
            return 0.0
        if config.is_delayed:
            seconds = steps.waited + steps.compute
        else:  # the inverse of ``exposed``
            waited = max(0.0, steps.waited - self._latency(config))
            hidden = after_first_gradient(steps.compute) if config.is_host else steps.hidden
            seconds = min(waited + hidden, LAYERS * waited)
        return seconds * self.bits / self.bits_with(config)

    def punctual_step(self, config: ExchangeConfig) -> float:
        """Return the seconds of a step if no peer is late."""
        transfer, latency = self.transfer_with(config), self._latency(config)
        if not config.is_delayed:
            return self.compute + self.part * exposed(transfer, latency, self._hidden(config))
        step = max(self.compute, pipelined(self.compute, transfer, latency))
        return self.compute + self.part * (step - self.compute)

    def late_wait(self, config: ExchangeConfig) -> float:
        """Return the seconds that late peers add to a step.

        A delay gives a late peer the time that the exchange leaves of a step. An exchange that is
        longer than the computation leaves none, but hides a part of the lateness itself. The
        curve between these ends is fitted to ``pace``.
        """
        if (late := self.late) is None:
            return 0.0
        if config.method:
            return max(late.all_nodes, late.many_peers)
        undelayed = late.one_peer if config.has_one_peer else late.many_peers
        if not config.is_delayed:
            return undelayed
        delayed = late.one_peer_delayed if config.has_one_peer else late.many_peers_delayed
        load = (self.transfer_with(config) + self._latency(config)) / late.compute
        return delayed + (undelayed - delayed) * load**2 if load < 1 else undelayed / load

    def _hidden(self, config: ExchangeConfig) -> float:
        if config.is_host:
            return after_first_gradient(self.compute)
        return self.hidden if self.gossip_overlaps or config.method else 0.0

    def _latency(self, config: ExchangeConfig) -> float:
        return 2 * self.latency if config.is_quantized or config.method else self.latency
