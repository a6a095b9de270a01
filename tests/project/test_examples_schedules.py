"""Every preset has its paper's learning rate and weight decay in every epoch, at full size."""

import argparse
import sys
from unittest import mock

import numpy as np
import pytest
from example_modules import example
from ranks import Job, on_ranks

IMAGENET = 1_281_167

RUNS = [
    ("--paper crossover", 8, 42, 11),
    ("--paper crossover --method sgp --batch 64", 64, 21, 9),
    ("--paper pga", 64, 1, 0.8),
    ("--paper aga --global-batch 8192", 64, 4, 3.2),
    ("--paper gossipgrad", 128, 1, 1.6),
    ("--global-batch 1024", 8, 4, 0.4),
]
"""Options and ranks, and the passes of a step and the highest rate that follow from them."""


def planned(options, ranks, passes):
    presets = example("presets")
    with mock.patch.object(sys, "argv", ["resnet50.py", "imagenet", *options.split()]):
        args = presets.parse(argparse.ArgumentParser(), "resnet50")
    schedule = presets.Schedule(args, ranks, IMAGENET)
    assert schedule.passes == passes
    assert schedule.steps == IMAGENET // (ranks * args.batch * passes)
    return args, schedule


def published(paper, highest):
    """The rate and the weight decay in the last step of each epoch."""
    if paper == "crossover":
        epochs = np.arange(1, 91)
        falling = 0.9975 * np.clip((88 - epochs) / 52, 0, 1) ** 2.2 + 0.0025
        factors = np.minimum(epochs / 36, falling)
        return np.stack([highest * factors, 5e-5 * factors], 1)
    lengths = (30, 30, 30, 30) if paper in ("pga", "aga") else (30, 30, 20, 10)
    factors = np.repeat([1, 0.1, 0.01, 0.001], lengths)
    factors[:4] = 0.2, 0.4, 0.6, 0.8
    return np.stack([highest * factors, np.full(len(factors), 1e-4)], 1)


@on_ranks([Job(2)])
def test_the_presets_under_pytorch(job):
    import torch

    resnet50 = example("resnet50")
    for options, ranks, passes, highest in RUNS:
        args, schedule = planned(options, ranks, passes)
        optimizer = resnet50.optimizer_for(torch.nn.Linear(1, 1), schedule)
        found = []
        for epoch in range(1, args.epochs + 1):
            resnet50.follow_schedule(optimizer, schedule, epoch * schedule.steps)
            (group,) = optimizer.param_groups
            found.append((group["lr"], group["weight_decay"]))
        np.testing.assert_allclose(found, published(args.paper, highest), 1e-6, err_msg=options)


@pytest.mark.extended
@pytest.mark.keras3
@on_ranks([Job(2, adapter="tensorflow")])
def test_the_presets_under_keras(job):
    """The counter is set to an epoch's last pass, and the update shows rate and decay."""
    import keras

    keras_resnet50 = example("keras_resnet50")
    for options, ranks, passes, highest in RUNS:
        args, schedule = planned(options, ranks, passes)
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        optimizer = keras_resnet50.optimizer_for(model, schedule, args.epochs)
        # With an input of zero, the kernel's gradient is its decay, and the bias's is 1.
        model.compile(optimizer, lambda _, output: output + 1)
        optimizer.build(model.trainable_weights)
        velocities = optimizer.velocities if schedule.uses_lars else optimizer.momentums
        counter = getattr(optimizer, "_iterations", optimizer.iterations)
        found = []
        for epoch in range(1, args.epochs + 1):
            optimizer.gossip.drain()
            model.set_weights([np.ones((1, 1)), np.zeros(1)])
            for velocity in velocities:
                velocity.assign(np.zeros(velocity.shape))
            counter.assign(epoch * schedule.steps * passes - 1)
            model.train_on_batch(np.zeros((1, 1)), np.zeros((1, 1)))
            of_kernel, of_bias = (abs(one.numpy().item()) for one in velocities)
            rate = of_bias * passes  # The step's other passes have added nothing.
            found.append((rate, of_kernel / (rate if schedule.uses_lars else of_bias)))
        np.testing.assert_allclose(found, published(args.paper, highest), 1e-5, err_msg=options)
