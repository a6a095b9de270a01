"""Finds programs that divide the work of a step among ranks, as if all had the same gradient.

K-FAC, distributed Shampoo and Muon, and ZeRO give each layer an owner, which computes its update
for all ranks. Under gossip the owner has only its node's gradient. Which library carries the update
does not matter here, since the check looks at the effect. A few values of a step are sampled on
every node, and rank 0 looks for one of two signs:

- nodes have different gradients, and still apply the same update, which is not their mean;
- a node leaves out a parameter that another node updates, although it has a gradient for it.

Under all-reduce all nodes apply the same update anyway, so only the second sign counts there.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.advice import name_of
from gossip_hvd.auto.findings import SHARED_UPDATES, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.samples import (
    GRADIENT,
    RESOLUTION,
    UPDATE,
    USED,
    WEIGHTS,
    Floats,
    JobSample,
)
from gossip_hvd.buffer.sampling import VALUES, spread

PEERS = 7
"""With how many other nodes the first one is compared."""


class SharedUpdates(Check):
    """Warns if two sampled steps in a row show the same sign."""

    topic = SHARED_UPDATES
    guards_gossip = True

    def on_job_sample(self, sample: JobSample) -> None:  # noqa: D102
        sign = _sign(sample, self.sampler.session.cluster.node_sizes)
        if sign and self.is_undecided:
            self.report(
                Finding(SHARED_UPDATES, sample.step, sign),
                f"{sign}. The program seems to divide the work of a step among all ranks (as "
                "K-FAC, distributed Shampoo or Muon, and ZeRO do), which assumes that all ranks "
                f"have the same gradient. With method {self.method.name!r} gradients are "
                "averaged within a node only, so an update that one rank computes for all is "
                'made from one node\'s data. Pass recipe="accurate" (or method="allreduce") to '
                f"{name_of('DistributedOptimizer')}: then all ranks have the same gradient.",
            )
        self.is_undecided = bool(sign)


def _sign(sample: JobSample, sizes: Sequence[int]) -> str:
    samples, names = sample.values, sample.own.names
    if not sample.may_be_averaged and (place := shared(samples, sizes)) is not None:
        name = names[place]
        return f"nodes have different gradients of {name!r}, and still apply the same update"
    if (place := left_out(samples)) is not None:
        return f"all nodes have a gradient of {names[place]!r}, and only some of them update it"
    return ""


def shared(samples: Floats, ranks: Sequence[int]) -> int | None:
    """A parameter to which nodes apply one update that is not their mean gradient; or None.

    Args:
        samples: by node and parameter, the rows ``GRADIENT`` to ``RESOLUTION``.
        ranks: how many each node has.
    """
    sizes = np.abs(samples[:, :, GRADIENT]).max(axis=(0, 2))
    # Where the gradient all but vanishes, a penalty that is equal on all nodes makes the update.
    telling = np.flatnonzero(sizes > 1e-3 * sizes.max())
    first = samples[0]
    means = [np.average(samples[:, :, GRADIENT], 0, weights) for weights in (None, ranks)]
    for other in spread(range(1, len(samples)), PEERS):
        by_gradient = [i for i in telling if _same(USED, first[i], samples[other, i])]
        if by_gradient and any(_is_mean(first[:, USED], samples[other, :, USED], m) for m in means):
            return None
        by_update = [i for i in telling if _same(UPDATE, first[i], samples[other, i])]
        found = by_gradient or by_update
        if found and 4 * len(found) >= len(telling):
            return int(found[0])
    return None


def _is_mean(a: Floats, b: Floats, mean: Floats) -> bool:
    """Whether the gradients that two nodes have in common are a multiple of the mean.

    Then the program averages them over all ranks by itself.
    """
    common = [i for i in range(len(a)) if a[i].any() and _angle(a[i], b[i]) < 1e-3]
    return _angle(a[common], mean[common]) < 0.02 and (a[common] * mean[common]).sum() > 0


def _same(row: int, a: Floats, b: Floats) -> bool:
    """Whether two nodes agree in this row in a way that their own gradients cannot explain."""
    x, y = a[row], b[row]
    if row == UPDATE and np.array_equal(a[WEIGHTS], b[WEIGHTS]) and x.any() and y.any():
        y = x  # The owner's weights have replaced those of the other node.
    size, noise = np.abs(x).max(), a[RESOLUTION].max() * (row == UPDATE)
    if not size or not y.any():
        return False
    if row == UPDATE and _apart(x / _norm(x), -a[WEIGHTS] / _norm(a[WEIGHTS])) < 0.05:
        return False  # weight decay
    # Where gradients have equal signs, an optimizer that normalizes them may give equal updates.
    products = a[GRADIENT] * b[GRADIENT]
    if not (products < 0).any():
        return False
    distances = [_apart] if (products < 0).all() else []
    if _varied(x[products != 0], a[WEIGHTS, products != 0], noise):
        distances.append(_angle)  # Each node may scale the update, as K-FAC's clipping does.
    for distance in distances:
        expected = distance(a[GRADIENT], b[GRADIENT])
        if expected > max(0.02, 8 * noise / size) and distance(x, y) <= 1e-3 * expected:
            return True
    return False


def _varied(values: Floats, weights: Floats, noise: float) -> bool:
    """Whether they are more than signs and weight decay, which may be equal by chance."""
    if len(set(np.abs(values))) < 4:
        return False
    simple = np.column_stack([np.sign(values), weights])
    rest = values - simple @ np.linalg.lstsq(simple, values, rcond=None)[0]
    return bool(_norm(values) < 20 * np.linalg.norm(rest) and np.abs(rest).max() > 4 * noise)


def left_out(samples: Floats) -> int | None:
    """A parameter that one node updates, and another leaves out although it has stepped; or None.

    Args:
        samples: by node and parameter, the rows ``GRADIENT`` to ``RESOLUTION``.
    """
    sizes = np.abs(samples).max(axis=3)
    gradient, used, update = (sizes[:, :, row] for row in (GRADIENT, USED, UPDATE))
    moved = (update > 8 * sizes[:, :, RESOLUTION]) & (gradient > 0)
    owned = moved & (used > 0)
    # Dense and not much smaller than the owner's: its update would not have been rounded away.
    dense = np.count_nonzero(samples[:, :, GRADIENT], axis=2) > VALUES // 2
    comparable = dense & (4 * gradient > (gradient * moved).max(axis=0))
    dropped = dense & (used == 0) & owned.any(axis=0)
    idle = dropped | (comparable & (update == 0) & moved.any(axis=0))
    found = np.flatnonzero(idle[moved.any(axis=1)].any(axis=0))
    return int(found[0]) if found.size else None


def _norm(values: Floats) -> float:
    return float(np.linalg.norm(values)) or 1.0


def _apart(x: Floats, y: Floats) -> float:
    """The distance of two arrays, relative to the longer one."""
    return float(np.linalg.norm(x - y) / (max(np.linalg.norm(x), np.linalg.norm(y)) or 1.0))


def _angle(x: Floats, y: Floats) -> float:
    """The distance of the lines on which two arrays lie; 0 if one is a multiple of the other."""
    if not (x.any() and y.any()):
        return 0.0
    x, y = x / _norm(x), y / _norm(y)
    return min(_apart(x, y), _apart(x, -y))
