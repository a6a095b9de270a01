"""The factor of ``lr_correction``, from samples whose noise is known."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.buffer.sampling import STEP_TENSORS, STEP_VALUES
from gossip_hvd.engine.lr_correction.factor import (
    LONGEST_RELATIVE_STEP,
    Estimate,
    is_measured,
    updated_estimate,
)
from gossip_hvd.engine.lr_correction.history import measure_history
from gossip_hvd.engine.lr_correction.response import LINEAR, NORMALIZED, StepResponse
from gossip_hvd.engine.lr_correction.sample import NO_SAMPLE, pack_sample, relative_step_size
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE
from gossip_hvd.tools.simulation.optimizers import Adam

SIZES = [1000] * STEP_TENSORS


def updated_factor(old, sent, shares=()):
    estimate = Estimate(old, *[old**-2] * 3) if old else Estimate()
    return updated_estimate(estimate, sent, 2, shares).factor or None


def gradients(nodes, signal, seed=0):
    """By node, tensor and value: a common part of this size, and noise of size 1."""
    random = np.random.default_rng(seed)
    shape = STEP_TENSORS, STEP_VALUES
    return signal * random.normal(size=shape) + random.normal(size=(nodes, *shape))


def messages(of_nodes, response=NORMALIZED, multiples=None, steps=None):
    multiples = np.ones(len(of_nodes)) if multiples is None else multiples
    steps = of_nodes if steps is None else steps
    return [
        pack_sample(own, multiple * own, step, SIZES, [response] * STEP_TENSORS)
        for own, multiple, step in zip(of_nodes, multiples, steps, strict=True)
    ]


@pytest.mark.parametrize("nodes", [2, 8, 64])
@pytest.mark.parametrize("signal", [0, 0.3, 1, 10])
def test_the_factor_is_the_ratio_of_the_gradients_sizes(nodes, signal):
    expected = np.sqrt((signal**2 + 1) / (signal**2 + 1 / nodes))
    found = updated_factor(None, messages(gradients(nodes, signal)))
    assert found == pytest.approx(expected, rel=0.07)
    assert 1 <= found <= round(nodes**0.5, 2)


@pytest.mark.parametrize(("room", "expected"), [(100, 4), (2.5, 2.5), (0.5, 1)])
def test_long_steps_limit_the_factor_but_never_to_less_than_1(room, expected):
    how = {"relative_step": LONGEST_RELATIVE_STEP / room}
    responses = [NORMALIZED] * STEP_TENSORS
    sent = [pack_sample(own, own, own, SIZES, responses, **how) for own in gradients(16, 0)]
    estimate = updated_estimate(Estimate(), sent, 2)
    assert estimate.factor == pytest.approx(expected, rel=0.05)
    assert estimate.recent == pytest.approx(1 / 16, rel=0.1)


def test_the_relative_step_ignores_tensors_that_began_at_zero_or_do_not_move():
    weights, steps = np.ones((2, STEP_TENSORS, STEP_VALUES)) * [[[1]], [[0.01]]]
    weights[::2] = steps[::2]
    steps[1] = 0
    assert relative_step_size(steps, weights) == pytest.approx(0.01)
    assert relative_step_size(0 * steps, weights) == 0


def test_a_new_measurement_is_averaged_with_the_last():
    assert updated_factor(2.0, messages(gradients(4, 1000))) == round((1.25 / 2) ** -0.5, 2)


def test_the_scale_of_a_nodes_gradient_does_not_matter():
    own = gradients(4, 0.5)
    scaled = own * np.array([1, 3, 65536, 0.01])[:, None, None]
    assert updated_factor(None, messages(scaled)) == updated_factor(None, messages(own))


def test_sites_count_by_their_shares():
    shares = 0.9, 0.05, 0.05
    found = updated_factor(None, messages(gradients(3, 0)), shares)
    assert found == pytest.approx(np.dot(shares, shares) ** -0.5, abs=0.03)


@pytest.mark.parametrize("multiples", [[1] * 4, [0.3] * 4, [2**-16, 2**-15, 2**-16, 2**-14]])
def test_sgd_needs_none_also_if_gradients_are_scaled(multiples):
    assert updated_factor(None, messages(gradients(4, 0), LINEAR, multiples)) == 1


@pytest.mark.parametrize(("clipping", "expected"), [(0.1, 2), (0.8, 1.25)])
def test_clipped_sgd_is_corrected_until_all_reduce_would_not_clip(clipping, expected):
    multiples = clipping * np.array([0.97, 0.99, 1.01, 1.03])
    found = updated_factor(None, messages(gradients(4, 0), LINEAR, multiples))
    assert found == pytest.approx(expected, rel=0.05)


def test_a_constant_that_two_nodes_show_is_no_clipping_later_either():
    own = gradients(4, 0)
    first = updated_estimate(Estimate(), messages(own, LINEAR, [0.3, 0.3, 0.27, 0.21]), 2)
    assert first.factor == pytest.approx(1 / 0.9, abs=0.01)
    second = updated_estimate(first, messages(own, LINEAR, [0.29, 0.28, 0.27, 0.24]), 4)
    assert second.factor == first.factor


def history_of(gradient, variance, epsilon=1e-12):
    """That of Adam after many steps, whose second moment is so many times the squared gradient."""
    state = {
        MOMENTUM: 0.1 * gradient.reshape(1, -1),
        VARIANCE: variance * gradient.reshape(1, -1) ** 2,
    }
    columns = np.arange(gradient.size).reshape(gradient.shape)
    trial = Adam(epsilon=epsilon, steps=10**5).trial(state, columns)
    return measure_history(trial, gradient, is_included=False)


@pytest.mark.parametrize(("epsilon", "p"), [(1e-12, 1), (1.0, np.log2(4 / 3)), (1e3, 0)])
def test_trials_find_how_adam_normalizes_and_forgets(epsilon, p):
    history = history_of(np.sign(gradients(1, 0)[0]), 1.0, epsilon)
    assert history.normalization == pytest.approx(p, abs=0.01)
    if p:
        assert history.renewal == pytest.approx(1e-3, rel=0.25)
        assert history.forgetting == pytest.approx(1e-3, rel=0.25)


@pytest.mark.parametrize(("variance", "expected"), [(1.0, 2.0), (0.25, 1.0), (100.0, 1.0)])
def test_a_history_that_the_job_finds_is_corrected_only_if_it_is_a_nodes_own(variance, expected):
    responses = [NORMALIZED] * STEP_TENSORS
    sent = [
        pack_sample(g, g, g, SIZES, responses, history_of(g, variance)) for g in gradients(4, 0)
    ]
    assert updated_factor(None, sent) == pytest.approx(expected, rel=0.05)


def test_a_mask_is_no_clipping():
    own = gradients(4, 0)
    masked = own * (np.arange(STEP_VALUES) % 3 == 0)
    responses = [LINEAR] * STEP_TENSORS
    sent = [pack_sample(a, b, b, SIZES, responses) for a, b in zip(own, masked, strict=True)]
    assert updated_factor(None, sent) == 1


def test_steps_of_a_fixed_length_are_compared_in_place_of_the_gradients():
    response = StepResponse(NORMALIZED.normalization, has_fixed_length=True)
    found = updated_factor(None, messages(gradients(4, 0), response, steps=gradients(4, 1, 1)))
    assert found == pytest.approx((2 / 1.25) ** 0.5, rel=0.05)


def test_gradients_far_below_epsilon_need_none():
    response = StepResponse((0, 0, 0, 0, 0.5, 1, 1))
    small, large = (messages(size * gradients(4, 0), response) for size in (1e-5, 1.0))
    assert updated_factor(None, small) == 1
    assert updated_factor(None, large) > 1.9


@pytest.mark.parametrize("value", [np.nan, np.inf])
@pytest.mark.parametrize("before", [None, 1.7])
def test_a_sample_that_is_not_finite_changes_nothing(value, before):
    own = gradients(4, 0)
    own[2, 3, 4] = value
    assert messages(own)[2] == NO_SAMPLE
    assert updated_factor(before, messages(own)) == before


def test_tensors_without_a_gradient_are_left_out():
    own = gradients(4, 0)
    own[:, 1:] = 0
    assert updated_factor(None, messages(own)) > 1.7
    assert updated_factor(1.5, messages(0 * own)) == 1.5


def test_the_samples_of_eight_nodes_add_under_a_hundredth_to_a_tiny_model_in_four_bits():
    measured = [step for step in range(401) if is_measured(step)]
    assert measured[:10] == [2, 4, 6, 8, 10, 12, 14, 16, 20, 24]
    assert max(np.diff(measured)) == 32
    assert len(measured) * 7 * len(NO_SAMPLE) < 0.01 * 400 * 78_000 / 2
