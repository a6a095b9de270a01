"""Sends each node's sample of a step to rank 0, which publishes those of all nodes together.

With a named method the samples become rarer as the run goes on. With ``method="auto"`` they never
do, since the data may change at any time, and every step of this library's all-reduce is sampled
until the checks have their verdicts. So are the first steps of gossip, so that its trial already
shows drift. A step of the host library's all-reduce is never sampled.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from operator import methodcaller
from typing import Any

import numpy as np

from gossip_hvd.auto.sampling.sampler import Subscriber, Values
from gossip_hvd.auto.sampling.samples import (
    RAREST,
    RESOLUTION,
    WEIGHTS,
    Floats,
    JobSample,
    Probe,
    is_sampled,
)
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.buffer.sampling import VALUES

FIRST = 2
"""The first reduction whose step is compared, and the steps before weights are: many scripts
broadcast their state after the first iteration, in which a model may have several reductions."""

PERIOD = 8
"""The reductions between two samples of a job that chooses its method."""

FIRST_OF_GOSSIP = range(2, 7)
"""Such a job also samples these steps of each kind of gossip; the first has equal replicas."""

INCOMPLETE = 32
"""Steps for which rank 0 keeps samples while those of some nodes are missing."""


class SampleGatherer(Subscriber):
    """Runs on the first rank of each node under gossip; nobody waits for its messages."""

    topic, reads = "probe", Values.STEP
    guards_gossip = may_rest = True

    def start(self) -> bool:  # noqa: D102
        self._steps: dict[int, dict[int, Mapping[str, Any]]] = {}  # by round and node
        self._is_dense = self.sampler.chooses_method  # Rank 0 knows, and tells the others.
        return self.sampler.gossips and self.sampler.speaks_for_node

    def is_due(self) -> bool:  # noqa: D102
        sampler = self.sampler
        if sampler.total < FIRST or sampler.hides_own_gradient:
            return False
        if self._is_dense and sampler.all_reduces:
            return True
        is_early = sampler.total < RAREST and is_sampled(sampler.total)
        period = PERIOD if sampler.chooses_method else RAREST
        return is_early or (sampler.rounds + 1) % period == 0 or self._has_gossip_just_begun()

    def _has_gossip_just_begun(self) -> bool:
        sampler = self.sampler
        if not sampler.chooses_method or sampler.all_reduces or not (engine := sampler.engine):
            return False
        return sampler.rounds - tuner_of(engine).since in FIRST_OF_GOSSIP

    def on_sample(self, probe: Probe) -> None:  # noqa: D102
        sampler, self._own = self.sampler, probe
        content: dict[str, Any] = {"values": _encoded(probe), "step": sampler.total}
        if sampler.chooses_method:
            content["directions"] = _encoded_directions(probe)
            content |= {"averaged": sampler.may_have_averaged, "dense": self._is_dense}
        # Rounds name a step alike on all nodes, also after ``join`` and on one that came later.
        sampler.send([0], self.topic, round=sampler.rounds, **content)

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:  # noqa: D102
        sampler = self.sampler
        if "values" not in message:
            self._is_dense = message["dense"]
            return
        self._collect(sampler.session.cluster.node_of(sender), message)
        is_dense = bool(sampler.undecided) and not sampler.has_finding
        if message.get("dense", is_dense) != is_dense:
            sampler.send([sender], self.topic, dense=is_dense)

    def _collect(self, node: int, message: Mapping[str, Any]) -> None:
        """On rank 0: keep a node's sample, and publish its step once all nodes have sent one."""
        nodes = range(len(self.sampler.session.cluster.nodes))
        step = self._steps.setdefault(message["round"], {})
        step[node] = message
        if not all(one in step for one in nodes):
            if len(self._steps) > INCOMPLETE:  # A straggler still has to send the oldest.
                del self._steps[[*self._steps][INCOMPLETE // 2]]
            return
        rounds = [*self._steps]
        for number in rounds[: rounds.index(message["round"]) + 1]:  # Nodes send in order.
            del self._steps[number]
        sent = [step[one] for one in nodes]
        if {len(one["values"]) for one in sent} == {len(self._own.names)}:
            self.sampler.publish(methodcaller("on_job_sample", _job_sample(sent, self._own)))


def _job_sample(sent: Sequence[Mapping[str, Any]], own: Probe) -> JobSample:
    """Return the sample that these messages of all nodes hold."""
    first, values = sent[0], np.stack([_decoded(one["values"]) for one in sent])
    if "directions" not in first:
        return JobSample(first["step"], values, own)
    flat = [np.frombuffer(base64.b64decode(one["directions"]), np.int8) for one in sent]
    directions = np.array(flat, np.float64).reshape(*values.shape[:2], -1)
    return JobSample(first["step"], values, own, first["averaged"], directions)


def _encoded_directions(probe: Probe) -> str:
    """Return all sampled values of each gradient in 8 bits; zeros if one is not finite."""
    assert probe.gradient is not None
    with np.errstate(all="ignore"):
        scaled = 127 * probe.gradient / np.abs(probe.gradient).max(axis=1, keepdims=True)
    scaled[~np.isfinite(scaled).all(axis=1)] = 0.0
    return base64.b64encode(scaled.round().astype(np.int8).tobytes()).decode()


def _encoded(probe: Probe) -> list[str]:
    """Return for each parameter the rows ``GRADIENT`` to ``WEIGHTS``, then its epsilon."""
    with np.errstate(all="ignore"):
        values = np.column_stack([*probe.rows()[:, :, :VALUES], probe.epsilons]).astype("<f4")
    return [base64.b64encode(row.tobytes()).decode() for row in values]


def _decoded(texts: Sequence[str]) -> Floats:
    """Return by parameter the rows ``GRADIENT`` to ``RESOLUTION``; zeros if one is not finite."""
    flat = np.array([np.frombuffer(base64.b64decode(text), "<f4") for text in texts], np.float64)
    flat[~np.isfinite(flat).all(axis=1)] = 0.0
    rows = flat[:, :-1].reshape(len(texts), RESOLUTION, VALUES)
    return np.concatenate([rows, np.abs(rows[:, WEIGHTS:]) * flat[:, -1, None, None]], axis=1)
