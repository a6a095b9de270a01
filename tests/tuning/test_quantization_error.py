"""The estimate tells harmful quantization from harmless, and the range of fp16."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.methods import RotatedAllReduce, RoundedAllReduce
from gossip_hvd.tuning.quantization_error import LIMIT, GradientSamples, why_not_fp16

SHAPE, SIZES = (8, 8, 2, 256), (50_000, 5_000)
RAW = np.resize([100.0] + [1.0] * 15, 256)
METHODS = {
    "7": RoundedAllReduce(),
    "4": RoundedAllReduce(4),
    "2": RoundedAllReduce(2),
    "rotated": RotatedAllReduce(),
    "normalized": RoundedAllReduce(4, normalize=True),
    "levels": RoundedAllReduce(levels=5),
}


def noise(seed=0, shape=SHAPE):
    return np.random.default_rng(seed).normal(size=shape)


def too_coarse(gradients, *, is_linear=False):
    samples = GradientSamples(gradients, SIZES, is_linear=is_linear)
    return {name for name, method in METHODS.items() if samples.excess(*method.codecs) > LIMIT}


@pytest.mark.parametrize("nodes", [2, 8, 64])
def test_raw_features_need_normalization_under_adam_only(nodes):
    gradients = noise(shape=(8, nodes, 2, 256))
    assert too_coarse(gradients) == {"2"}
    assert too_coarse(RAW * gradients) == {"7", "4", "2", "rotated"}
    assert too_coarse(RAW * gradients, is_linear=True) == {"2"}


def test_a_tensor_counts_by_its_size_and_a_step_not_by_its_loss_scale():
    in_small_tensor = noise() * np.stack([np.ones(256), RAW**0.5])
    assert "4" not in too_coarse(in_small_tensor)
    assert "4" in too_coarse(in_small_tensor[:, :, ::-1])
    assert too_coarse(noise() * 16.0 ** np.arange(-4, 4)[:, None, None, None]) == {"2"}


def test_what_persists_of_a_nodes_deviation_is_no_noise():
    deviations = noise(1, SHAPE[1:])
    sorted_data = noise() + 8 * (deviations - deviations.mean(axis=0))
    assert "4" in too_coarse(sorted_data, is_linear=True)
    assert "4" not in too_coarse(8 * noise(), is_linear=True)


def test_equal_gradients_zeros_and_rare_rows_give_no_verdict():
    is_used = np.random.default_rng(1).random((*SHAPE[:3], 16)).repeat(16, axis=3) < 0.02
    for gradients in (RAW * noise()[:, :1].repeat(8, axis=1), 0 * noise(), is_used * noise()):
        assert not too_coarse(gradients)


@pytest.mark.parametrize(
    ("sizes", "is_linear", "words"),
    [
        ((1e-4, 1), False, ""),
        ((1e-7, 1), False, "91% of the gradients are too small"),
        ((1e-7, 1), True, ""),
        ((1e-7, 1e-7), True, "100% of the gradients are too small"),
        ((0, 0), True, "are zero"),
        ((1, 500), True, "may overflow"),
    ],
)
def test_the_range_of_fp16(sizes, is_linear, words):
    found = why_not_fp16(noise()[:, 0] * np.array(sizes)[:, None], SIZES, 8, is_linear=is_linear)
    assert words in found
    assert bool(found) == bool(words)
