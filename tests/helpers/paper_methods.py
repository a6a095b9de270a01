"""The papers' methods with the options that a user types, and the weights that they must give.

The model is four vectors, which together are large enough to overlap with backward. A rank's loss
is their mean squared distance from its own targets. The expected weights come from ``reference``,
which shares no code with the engine.
"""

from __future__ import annotations

import numpy as np
import reference

from gossip_hvd.topology import Dissemination, Fair, OnePeerExponential, Rotated

SIZES = (17_000, 17_008, 17_016, 17_024)
COLUMNS = sum(SIZES)
SEED, STEPS, MOMENTUM = 7, 9, 0.6
RATE = 0.05 * COLUMNS
"""The gradient of a mean over so many values is small."""

START = np.linspace(-1, 1, COLUMNS, dtype=np.float32)

PAPERS = {
    "crossover": ({"segments": 5}, reference.Gossip, Fair(), {}),
    "gossip_pga": ({"period": 3}, reference.PGA, OnePeerExponential(), {"H": 3}),
    "gossip_aga": (
        {"initial": 2, "warm_up": 2, "longest": 5},
        reference.AGA,
        OnePeerExponential(),
        {"initial": 2, "warm_up": 2, "longest": 5},
    ),
    "gossipgrad": ({}, reference.Gossip, Rotated(Dissemination()), {"slots": ("X", "V")}),
}
"""By method: its options, and the class, topology and arguments of its reference."""


def options_of(method):
    return {"method": method, "seed": SEED, **PAPERS[method][0]}


def targets_of(rank):
    return 3 + 0.3 * np.random.default_rng(rank).normal(size=COLUMNS).astype(np.float32)


def segments_of_columns(layout):
    """The adapters order the vectors differently, and each vector has another size."""
    offsets = {field.size: at for field, at in zip(layout.fields, layout.offsets, strict=True)}
    addresses = np.concatenate([offsets[size] + 4 * np.arange(size) for size in SIZES])
    return np.searchsorted([segment.start for segment in layout.segments], addresses, "right") - 1


def expected_weights(method, nodes, layout):
    """Return one row for each node. A node's gradient counts as much as it has ranks."""
    _, kind, topology, arguments = PAPERS[method]
    targets = [np.array([targets_of(rank) for rank in ranks], np.float64) for ranks in nodes]
    means = np.array([own.mean(axis=0) for own in targets])
    ranks = np.array([[len(own)] for own in targets])
    dense = kind(
        np.tile(START.astype(np.float64), (len(nodes), 1)),
        segments_of_columns(layout),
        rate=RATE,
        mu=MOMENTUM,
        mixing=lambda step, segment: topology.matrix(len(nodes), SEED, step, segment),
        **arguments,
    )
    for _ in range(STEPS):
        dense.losses = [np.mean((x - own) ** 2) for x, own in zip(dense.X, targets, strict=True)]
        dense.step(lambda X: 2 * (X - means) / COLUMNS * ranks / ranks.mean())
    return dense.X


def assert_as_the_reference(me, method, weights, layout):
    expected, *_ = me.gather(None if me.rank else expected_weights(method, me.nodes, layout))
    np.testing.assert_allclose(weights, expected[me.node], atol=2e-5, err_msg=method)
    every = me.gather(weights.tobytes())
    assert len({every[rank] for rank in me.nodes[me.node]}) == 1, method
