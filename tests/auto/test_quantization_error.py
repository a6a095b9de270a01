"""The estimate tells harmful quantization from harmless, and the range of fp16."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.auto.guards.codec_error import LIMIT, PROOF, GradientSamples, why_not_fp16
from gossip_hvd.buffer.sampling import BLOCK, places_of_blocks
from gossip_hvd.methods import RotatedAllReduce, RoundedAllReduce

SHAPE, SIZES = (8, 8, 2, 256), (50_000, 5_000)
RAW = np.resize([40.0] + [1.0] * 15, 256)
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
    samples = GradientSamples(gradients, is_linear=is_linear)
    return {name for name, method in METHODS.items() if samples.excess(*method.codecs) > LIMIT}


@pytest.mark.parametrize("nodes", [2, 8, 64])
def test_raw_features_need_normalization_under_adam_only(nodes):
    gradients = noise(shape=(8, nodes, 2, 256))
    assert too_coarse(gradients) == {"2"}
    on_many_nodes = {"7"} if nodes == 64 else set()
    assert too_coarse(RAW * gradients) == {"4", "2", "rotated"} | on_many_nodes
    assert too_coarse(RAW * gradients, is_linear=True) == {"2"}


def test_each_tensor_counts_by_itself_and_a_step_not_by_its_loss_scale():
    in_one_tensor = noise() * np.stack([np.ones(256), RAW / 2])
    assert "4" in too_coarse(in_one_tensor)
    assert "4" in too_coarse(in_one_tensor[:, :, ::-1])
    assert too_coarse(noise() * 16.0 ** np.arange(-4, 4)[:, None, None, None]) == {"2"}


@pytest.mark.parametrize("nodes", [2, 8])
def test_candidates_rank_as_their_losses_do_where_features_are_300_times_the_others(nodes):
    """The order is that of ``benchmarks.error_check``, for a linear fit."""
    samples = GradientSamples(
        np.minimum(RAW**2, 300) * noise(shape=(8, nodes, 2, 256)), is_linear=False
    )
    excesses = [
        samples.excess(*METHODS[name].codecs) for name in ("levels", "normalized", "7", "4")
    ]
    assert excesses[0] < excesses[1] < min(excesses[2:])
    assert excesses[1] > LIMIT


def test_what_persists_of_a_nodes_deviation_is_no_noise():
    deviations = noise(1, SHAPE[1:])
    sorted_data = noise() + 8 * (deviations - deviations.mean(axis=0))
    assert "4" in too_coarse(sorted_data, is_linear=True)
    assert "4" not in too_coarse(8 * noise(), is_linear=True)


def test_rare_rows_and_equal_gradients_get_a_verdict_and_zeros_none():
    is_used = np.random.default_rng(1).random((*SHAPE[:3], 16)).repeat(16, axis=3) < 0.02
    for gradients in (noise()[:, :1].repeat(8, axis=1), is_used * noise()):
        assert GradientSamples(gradients, is_linear=False).excess(*METHODS["4"].codecs) < PROOF
    assert np.isnan(GradientSamples(0 * noise(), is_linear=False).excess(*METHODS["4"].codecs))


@pytest.mark.parametrize(
    ("sizes", "is_linear", "words"),
    [
        ((1e-4, 1), False, ""),
        ((1e-7, 1), False, "91% of the gradients are too small"),
        ((1e-7, 1), True, ""),
        ((1e-7, 1e-7), True, "100% of the gradients are too small"),
        ((1, 500), True, "may overflow"),
    ],
)
def test_the_range_of_fp16(sizes, is_linear, words):
    found = why_not_fp16(noise() * np.array(sizes)[:, None], SIZES, 8, is_linear=is_linear)
    assert words in found
    assert bool(found) == bool(words)


def test_scaled_gradients_fit_fp16_on_many_ranks_if_these_divide_first():
    assert "may overflow" in why_not_fp16(100 * noise(), SIZES, 256, is_linear=False)
    assert not why_not_fp16(100 * noise(), SIZES, 256, is_linear=False, divides_first=True)


@pytest.mark.parametrize("nodes", [2, 8])
def test_five_levels_wait_under_adam_until_the_noise_limits_the_loss(nodes):
    def fitting(gradients, *, is_linear=False):
        samples = GradientSamples(gradients, is_linear=is_linear)
        return {
            name for name in ("7", "normalized", "levels") if samples.fits(*METHODS[name].codecs)
        }

    noisy, signal = noise(shape=(8, nodes, 2, 256)), noise(1, (8, 1, 2, 256))
    assert fitting(noisy + signal) == {"7", "normalized"}
    assert (
        fitting(noisy + signal, is_linear=True) == fitting(noisy) == {"7", "normalized", "levels"}
    )
    signal[5:] = 0
    assert "levels" in fitting(noisy + signal)


def test_a_few_dying_units_do_not_rule_out_a_codec():
    gradients = noise(shape=(16, 8, 2, 256))
    gradients[..., ::16] *= 1e-3
    assert "7" not in too_coarse(gradients[:8])
    gradients[8:, ..., 1::3] *= 1e-3  # Adam remembers their earlier gradients.
    assert "7" in too_coarse(gradients[8:])
    assert "7" not in too_coarse(gradients)


@pytest.mark.parametrize("shape", [(96, 64), (64, 96), (128, 128), (1000, 48), (32, 16, 2, 2)])
def test_the_sample_has_each_part_of_the_columns_and_of_the_rows(shape):
    places = places_of_blocks({"matrix": shape, "bias": shape[:1]})["matrix"][::BLOCK]
    columns = int(np.prod(shape[1:]))
    for positions, size in ((places % columns, columns), (places // columns, shape[0])):
        parts = min(4, size // BLOCK)
        assert np.bincount(positions * parts // size, minlength=parts).min() >= 5
