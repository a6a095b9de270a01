"""Samples that a random network has labelled, so that another network can learn them exactly."""

from __future__ import annotations

import numpy as np

from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.simulation.problems.samples import Samples


def teacher_samples(
    *,
    samples: int = 32768,
    tests: int = 4096,
    inputs: int = 32,
    hidden: int = 16,
    classes: int = 10,
    noise: float = 0.0,
    seed: int = 0,
) -> Samples:
    """Make a teacher and let it label normally distributed inputs.

    Args:
        samples: to train with.
        tests: to test with; their labels have no noise.
        inputs: length of one input.
        hidden: width of the teacher's hidden layer.
        classes: number of labels, all about equally frequent.
        noise: which part of the training labels is replaced by random ones, from 0 to 1.
        seed: of all random numbers.

    Raises:
        ConfigError: if ``noise`` is outside 0 to 1.
    """
    if not 0 <= noise <= 1:
        raise ConfigError(f"noise={noise}: it is the part of wrong labels, from 0 to 1.")
    random = np.random.default_rng(seed)
    x = random.standard_normal((samples + tests, inputs), np.float32)
    inner = np.maximum(x @ random.standard_normal((inputs, hidden), np.float32), 0)
    scores = inner @ random.standard_normal((hidden, classes), np.float32)
    # Without this most samples would have the few labels with the largest mean score.
    labels = (scores - scores.mean(axis=0)).argmax(axis=1)
    wrong = random.random(samples) < noise
    labels[:samples][wrong] = random.integers(0, classes, int(wrong.sum()))
    return Samples(x[:samples], labels[:samples], x[samples:], labels[samples:])
