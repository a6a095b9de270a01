"""What the recorded steps of 16 nodes say of late peers, and what the rule then chooses."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
from policy_run import forecast

from benchmarks.delays import delays
from gossip_hvd.auto.candidates import ExchangeConfig, candidates
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.step_times.measurements import Processor, RankSamples, StepSample
from gossip_hvd.auto.step_times.round_timer import KEPT
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.auto.step_times.stragglers import Timeline
from gossip_hvd.methods import Crossover

NODES, STEP, METHOD = 16, 0.3, Crossover("shift")
CHOICES = candidates(ExchangeConfig("auto", "auto", "auto"), METHOD, NODES)
DEFAULT, BOTH = ExchangeConfig("backward", None), ExchangeConfig("delayed", None, "one")
ONE_PEER = ExchangeConfig("backward", None, "one")
FIRST_REVIEW = TRIAL - 1


def samples(multiples, cpu=0.0, cores=None):
    """Each node's samples under a barrier; with ``cores`` all share them."""
    compute = STEP * multiples
    slowest = compute.max(axis=1)
    began = np.cumsum(slowest) - slowest
    return [
        RankSamples(
            Processor(0, cores) if cores else Processor(node, 1),
            [StepSample(k, began[k], c, slowest[k] - c, cpu) for k, c in enumerate(own.tolist())],
        )
        for node, own in enumerate(compute.T)
    ]


def timeline(multiples, **more):
    return Timeline.of([[one] for one in samples(multiples, **more)])


def lateness(multiples, segments=18, **more):
    found = timeline(multiples, **more)
    return found and found.lateness(METHOD, METHOD.start(multiples.shape[1], segments, 0))


def chosen(multiples, transfer=0.0, **more):
    late = lateness(multiples, **more)
    compute = late.compute if late else STEP
    model = StepModel(compute, transfer, hidden=0.6 * STEP, nodes=NODES, late=late)
    return forecast(CHOICES, model)


def noise(sigma, steps, seed):
    return np.random.default_rng(seed).lognormal(0, sigma, (steps, NODES))


@pytest.mark.parametrize(
    ("pattern", "calculated"), [("jitter", [1.60, 1.31, 1.09]), ("pauses", [2.20, 1.64, 1.31])]
)
def test_the_replay_gives_the_calculated_steps(pattern, calculated):
    late = lateness(delays(pattern, 300, NODES))
    waits = np.array([late.many_peers, late.one_peer, late.one_peer_delayed])
    assert 1 + waits / late.compute == pytest.approx(calculated, rel=0.05)


@pytest.mark.parametrize("pattern", ["jitter", "pauses"])
def test_the_first_review_nearly_always_takes_one_peer(pattern):
    """On 16 nodes, the further steps that a delay needs cost about as much as it saves."""
    found = Counter(chosen(delays(pattern, FIRST_REVIEW, NODES, s), segments=5) for s in range(10))
    assert found[BOTH] + found[ONE_PEER] >= 9
    assert found[BOTH] >= 4


@pytest.mark.parametrize("pattern", ["jitter", "pauses"])
def test_later_reviews_take_one_peer_with_all_bits(pattern):
    found = {chosen(delays(pattern, KEPT, NODES, s), segments=5) for s in range(5)}
    assert found <= {BOTH, ONE_PEER}


def test_fewer_peers_come_before_a_delay_and_fewer_bits_beside_them():
    assert chosen(noise(0.16, KEPT, 0)) == ONE_PEER
    slow_link = chosen(delays("pauses", KEPT, NODES), transfer=0.5)
    assert (slow_link.wire_dtype, slow_link.segments) == ("int4", "one")


@pytest.mark.parametrize("steps", [FIRST_REVIEW, KEPT])
def test_ordinary_noise_is_no_lateness(steps):
    assert not any(lateness(noise(0.06, steps, seed)) for seed in range(5))


def test_a_pause_of_all_nodes_or_one_long_step_is_no_lateness():
    compiling, saving = noise(0.02, 15, 0), noise(0.02, 15, 0)
    compiling[[0, 1, 2, 9]] += 20 * noise(0.3, 4, 1)
    saving[5, 0] = 30
    assert timeline(compiling).numbers == [3, 4, 5, 6, 7, 8, 10, 11, 12, 13, 14]
    assert lateness(compiling) is lateness(saving) is None


def test_ranks_that_take_turns_on_two_cores_are_not_late():
    multiples = delays("jitter", KEPT, NODES)
    assert lateness(multiples, cpu=STEP / 7, cores=2) is None
    assert lateness(multiples, cpu=STEP / 30, cores=2)
    assert lateness(multiples, cpu=STEP, cores=NODES)


def test_turns_on_two_cores_are_no_lateness_although_the_cores_have_time_to_spare():
    """Eight ranks load data for 0.4 steps, and then need a core for 0.2, two at a time."""
    random = np.random.default_rng(0)
    turns = np.array([random.permutation(8) // 2 for _ in range(KEPT)])
    multiples = 0.4 + 0.2 * (1 + turns)
    assert lateness(multiples, cpu=0.2 * STEP, cores=2) is None
    assert lateness(multiples, cpu=0.2 * STEP)


@pytest.mark.parametrize(("cores", "is_late"), [(2, False), (NODES, True)])
def test_waits_for_a_core_count_only_if_other_programs_must_have_caused_them(cores, is_late):
    ranks = [
        one._replace(steps=[step._replace(queued=step.compute - 0.05) for step in one.steps])
        for one in samples(delays("jitter", KEPT, NODES), cores=cores)
    ]
    found = Timeline.of([[one] for one in ranks]).lateness(METHOD, METHOD.start(NODES, 18, 0))
    assert bool(found) == is_late


def test_a_node_that_is_always_slower_changes_nothing():
    slow = delays("slow", KEPT, NODES)
    for multiples in (slow[:FIRST_REVIEW], slow * noise(0.05, KEPT, 0), slow[:, :2]):
        assert lateness(multiples) is None
