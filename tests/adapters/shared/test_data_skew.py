"""The check for skewed data warns of gradients that keep disagreeing, and not of noise."""

from types import SimpleNamespace

import numpy as np
import pytest
from lone_check import lone_check

from gossip_hvd.auto.findings import DATA_SKEW
from gossip_hvd.auto.guards.data_skew import DataSkew, Disagreement
from gossip_hvd.auto.sampling.gathering import PERIOD
from gossip_hvd.auto.sampling.samples import JobSample, is_sampled
from gossip_hvd.buffer.sampling import VALUES


def first_warning(nodes, skew, seed, steps=3000, engine=None):
    """Nodes share a gradient, and have noise, lengths of their own and a bias of size ``skew``."""
    random, (check, said) = np.random.default_rng(seed), lone_check(DataSkew, engine)
    common, own = random.normal(size=(3, VALUES)), random.normal(size=(nodes, 3, VALUES))
    lengths = 2.0 ** np.arange(nodes)[:, None, None]
    for step in filter(is_sampled, range(2, steps)):
        gradients = lengths * (common + skew * own + random.normal(size=own.shape))
        if check.sampler.enabled:
            check.on_job_sample(JobSample(step, gradients[:, :, None], None))
        if said:
            return step, said[0]
    return None


@pytest.mark.extended
@pytest.mark.parametrize("nodes", [2, 4, 16])
def test_noise_gives_no_warning(nodes):
    assert not any(first_warning(nodes, 0, seed) for seed in range(30))


@pytest.mark.parametrize("nodes", [2, 4, 16])
def test_a_bias_of_each_node_is_named_with_the_remedy(nodes):
    step, text = first_warning(nodes, 0.6, 0)
    assert step <= 256
    assert 'use method="auto"' in text


@pytest.mark.parametrize("is_taken", [True, False])
def test_it_warns_only_if_the_tuner_does_not_take_the_finding(is_taken):
    findings = []
    tuner = SimpleNamespace(take_finding=lambda finding: findings.append(finding) or is_taken)
    warning = first_warning(4, 0.6, 0, 300, SimpleNamespace(tuner=tuner))
    (finding,) = findings
    assert (warning is None) == is_taken
    assert (finding.topic, finding.step) == (DATA_SKEW, first_warning(4, 0.6, 0)[0])
    assert finding.reason.startswith("the nodes' data differ (correlation 0.")


def test_equal_or_missing_gradients_and_lost_nodes_are_no_skew():
    check, random = Disagreement(), np.random.default_rng(0)
    for step in range(100, 130):
        assert not check.add_sample(step, np.zeros((3, 3, VALUES)))
        assert not check.add_sample(step, np.tile(random.normal(size=(3, VALUES)), (3, 1, 1)))
        assert not check.add_sample(step, random.normal(size=(3 - step // 115, 3, VALUES)))
    assert abs(check.correlation) < 0.05


def verdicts_at_equal_weights(nodes, skew, seed):
    """Return whether the data count as shuffled and as skewed, after steps 2 to 7."""
    random, found = np.random.default_rng(seed), Disagreement(first=0)
    common, own = random.normal(size=(4, VALUES)), random.normal(size=(nodes, 4, VALUES))
    for step in range(2, 8):
        assert step > 6 or not (found.is_shuffled or found.is_skewed_at_equal_weights)
        found.add_sample(step, common + skew * own + random.normal(size=own.shape))
    return found.is_shuffled, found.is_skewed_at_equal_weights


@pytest.mark.parametrize("nodes", [4, 16])
def test_six_steps_of_all_reduce_tell_skew_from_noise(nodes):
    noise = [verdicts_at_equal_weights(nodes, 0, seed) for seed in range(30)]
    assert noise.count((True, False)) >= 27
    assert not any(is_skewed for _, is_skewed in noise)
    assert {verdicts_at_equal_weights(nodes, 0.6, seed) for seed in range(30)} == {(False, True)}


def first_finding_under_gossip(nodes, seed, turn, steps):
    """Return when ``method="auto"`` finds a bias of each node that begins at step ``turn``."""
    random, found = np.random.default_rng(seed), []
    tuner = SimpleNamespace(take_finding=found.append)
    check, _ = lone_check(DataSkew, SimpleNamespace(tuner=tuner), auto=True)
    common, own = random.normal(size=(3, 32)), random.normal(size=(nodes, 3, 32))
    for step in range(PERIOD, steps, PERIOD):
        gradients = common + 0.7 * own * (step > turn) + random.normal(size=own.shape)
        check.on_job_sample(JobSample(step, None, None, directions=gradients))
        if found:
            return step
    return None


@pytest.mark.parametrize("nodes", [2, 8])
def test_a_long_run_has_no_finding_until_its_data_change_and_then_one_soon(nodes):
    for seed in range(3):
        assert 4000 < first_finding_under_gossip(nodes, seed, 4000, 4100) <= 4080
