"""All-reduce that travels during the next step, but for the few directions that cannot wait.

    g ← T + (Ḡ′ − T′)

Ḡ is the mean gradient of all nodes, T its part in the k directions in which a matrix's gradients
are largest, and ′ marks the step before. So a step waits for T alone, and gets the rest of Ḡ one
step late. Nothing is lost, and all nodes step with the same g.

Why: a delay of one step lowers the largest stable γλ, for a curvature λ and momentum μ, from
2(1 + μ) to 1 − μ. So it is harmful only in the few directions of high curvature, and these are the
ones in which gradients are largest (Gur-Ari et al.).

| symbol | here |
|---|---|
| Ḡ | the mean of ``rounded_allreduce``, in ``bits`` |
| T | ``buffer/directions.py``, with k = ``directions``; its mean has 8 bits |

Cost: the bytes of ``rounded_allreduce``, hidden; a step waits for k(rows + columns) values of each
matrix, and for small tensors such as biases. Every rank keeps 9 bytes for each weight.

Under ATC, as a phase of a schedule and below another method it is ``rounded_allreduce``.

References: the split is ours. A late mean: Li et al., "Pipe-SGD", NeurIPS 2018 (arXiv 1811.03619).
The sketch is like that of Vogels et al., "PowerSGD", NeurIPS 2019 (arXiv 1905.13727), who keep
the rest for later sketches. Gur-Ari et al., "Gradient descent happens in a tiny subspace", 2018
(arXiv 1812.04754).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from numbers import Integral
from typing import ClassVar

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.split import Split
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.methods.registry import registered
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce

TIMELY = RoundedAllReduce(bits=8)
"""The mean that a step waits for."""


@registered
@dataclass(frozen=True)
class SplitAllReduce(RoundedAllReduce):
    """The mean of all nodes' gradients; with ``timing="awc"`` most of it arrives one step late.

    A step waits only for a sketch like that of Vogels et al., "PowerSGD", NeurIPS 2019
    (arXiv 1905.13727).

    Attributes:
        bits: of each value of the late mean, from 2 to 8.
        directions: on each side of a matrix, for which a step waits; fewer in small matrices.
        warm_up: so many steps wait for the whole mean: at first, and after a gradient without a
            step (see ``buffer/calm.py``).

    Example:
        >>> from gossip_hvd.methods import SplitAllReduce
        >>> SplitAllReduce(directions=4).timings
        ('atc', 'awc')
    """

    name: ClassVar[str] = "split_allreduce"

    bits: int = 4
    directions: int = 16
    warm_up: int = 10

    @property
    def needs(self) -> Needs:
        """The step needs a part of the result only."""
        return replace(super().needs, timings=("atc", "awc"), late=True)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        for name in ("directions", "warm_up"):
            value = getattr(self, name)
            if not isinstance(value, Integral) or int(value) < 1:
                raise ConfigError(f"{self}: {name} is a whole number, 1 or more.")
        return super().start(nodes, segments, seed)


def splits(method: Method, timing: str) -> bool:
    """Whether a method's mean has a late part with this timing."""
    return isinstance(method, SplitAllReduce) and timing == "awc"


def split_for(
    method: Method, layout: Layout, nodes: int, timing: str, staleness: int
) -> Split | None:
    """The split of a model; None if nothing of it is late.

    Raises:
        ConfigError: for options that do not fit.
    """
    if not (isinstance(method, SplitAllReduce) and splits(method, timing)):
        return None
    if staleness:
        raise ConfigError(
            f"staleness={staleness} does not fit method {method.name!r}, whose mean is always one "
            "step late: leave it out."
        )
    method.start(nodes, len(layout.segments), 0)
    split = Split(layout, GRADIENTS, int(method.directions), int(method.warm_up))
    return split if split.matrices and nodes > 1 else None
