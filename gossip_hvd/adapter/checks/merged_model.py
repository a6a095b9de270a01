"""Warns if the shared model that a merge takes breaks a rule that every replica keeps.

The mean of the replicas keeps their bounds, and any value that all of them have. The shared model
of ``recipe="sparse"`` is a sum of quantized messages, and need not. Two signs are looked for, in a
sample of every tensor:

- all replicas are clamped at one bound, and the merged weights exceed it;
- all replicas have the same value, and the merged model has another. The script writes it back
  after each step, or only weight decay changes it, by too little to be sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.checks.one_model import MergedWeights
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.registry import running
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.weights.edits import PRECISION, VALUES, places_in, sample_of
from gossip_hvd.settings import setting

FIRST = 20
"""The first round that is checked. Adam's first steps are equal wherever their signs are."""

FEWEST = 4
"""So many sampled values of a tensor must show a sign."""

TOLERANCE, ROUNDS = 0.01, 100
"""The relative difference that counts. A lost weight decay shows only as that of about the last
``ROUNDS`` rounds, so in longer runs a smaller difference counts."""

REMEDY = (
    "Apply the constraint after every merge too, for example with gossip.after_mixing, or merge "
    "with exact=True, which sends the whole model."
)


@contextmanager
def checking_merge(model: Model, *, exact: bool) -> Iterator[None]:
    """Surround every merge, for this check and that of ``one_model``; all ranks must call."""
    with _checking_constraints(model, exact=exact):
        yield
    current = model.session
    position = current.node_ranks.index(current.world.rank)
    if current.own_job and model.base_method.needs.exchanges and (model.sharded or not position):
        place = f"shard {position} of {len(current.node_ranks)}" if model.sharded else ""
        for adapter in running():
            if adapter.model is model:
                merged = MergedWeights(model.number, place, adapter.trained_weights())
                model.last_merge = merged


@contextmanager
def _checking_constraints(model: Model, *, exact: bool) -> Iterator[None]:
    """Compare the replicas before a merge with the model after it."""
    if (
        exact
        or model.ended
        or not model.base_method.needs.shared
        or model.session.roster.stays_alone
    ):
        yield
        return
    engine, replica = model.engine, _sample(model)
    yield
    # The first rank speaks for its node. Where the lowest value is the highest, all agree.
    extremes = np.nan_to_num(np.stack([replica, -replica]), nan=np.inf, posinf=np.inf)
    if engine.rank != engine.node_ranks[0]:
        extremes[...] = -np.inf
    model.session.world.reduce(extremes, "MAX", "average_parameters")
    if setting("CHECKS") != "on" or model.session.world.rank != 0 or engine.number < FIRST:
        return
    samples = np.stack([replica, extremes[0], -extremes[1], _sample(model)], axis=1)
    if (samples[:, 1] == samples[:, 2])[np.isfinite(replica)].all():  # All have the same data.
        return
    tolerance = TOLERANCE / max(1, engine.number / ROUNDS)
    for field, rows in zip(engine.layout.fields, samples, strict=True):
        if text := _violation(rows[:, np.isfinite(rows).all(axis=0)], tolerance, field.dtype):
            text = f"in the merged model, {field.name!r} {text} {REMEDY}"
            messages.warn(f"merged model: {model.number}", text, once=True)
            return


def _violation(samples: Array, tolerance: float, dtype: str) -> str:
    """What the merged values of one tensor break, as the end of a sentence; or empty.

    Args:
        samples: four rows as of ``_sample``: this node's replica, the highest and the lowest value
            of any replica, and the merged model.
        tolerance: the relative difference that counts.
        dtype: of the tensor. Values of 16 bits are often equal by chance.
    """
    if samples.shape[1] < FEWEST + 2:
        return ""
    (own, highest, lowest, merged), bounds = samples[:, :-2], samples[:, -2:]
    fewest = max(FEWEST, own.size // 4) if dtype in PRECISION else FEWEST
    size, rounding = np.abs(own).max(), 4 * 2.0 ** -PRECISION.get(dtype, 23)
    at_bound = np.zeros(own.size, bool)
    for (bound, high, low, reached), sign in zip(bounds.T, (-1, 1), strict=True):
        clamped = high == low and fewest <= np.count_nonzero(own == bound) < own.size
        at_bound |= clamped & (own == bound)
        if clamped and sign * (reached - bound) > max(TOLERANCE, rounding) * size:
            return f"has weights beyond {bound:.4g}, at which the replica of every node is clamped."
    differs = np.abs(merged - own) > max(tolerance, rounding) * np.abs(own) + rounding * size
    if np.count_nonzero(differs & (highest == lowest) & ~at_bound) < fewest:
        return ""
    return (
        "has other values where the replicas of all nodes are equal. The shared model of "
        "recipe='sparse' ignores what the script writes back after each step, and weights that "
        "change by weight decay alone do not decay in it."
    )


def _sample(model: Model) -> Array:
    """For each tensor its sampled weights, filled up with NaN; then the lowest and the highest."""
    layout = model.engine.layout
    places = [places_in(field.size) for field in layout.fields]
    rows = np.full((len(places), VALUES), np.nan, np.float32)
    if (found := sample_of(model.engine.memory, layout, places)) is not None:
        rows[np.arange(VALUES) < np.array([[some.size] for some in places])] = found
    return np.column_stack([rows, np.fmin.reduce(rows, axis=1), np.fmax.reduce(rows, axis=1)])
