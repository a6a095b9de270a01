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

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Integral
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.buffer.split import AGREEMENT, Split
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import WAIT, Method, Reducer, State, Vector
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

    - A step waits for ``directions`` × (rows + columns) values of each matrix, in 8 bits: 3 % of a
      1,024 × 1,024 one. Biases are not delayed. ``plan`` leaves this part out.
    - It waits for everything in the first ``warm_up`` steps, and for as many after a skipped step,
      a non-finite gradient, a change in which matrices have gradients, or new weights. A loop that
      does this every 100 rounds, as GANs do, stops overlapping, with a warning.
    - One late part is lost at the end of a run, at a skipped step or a load of weights, when
      parameters are added, and in a merging ``restore``. An exact resume loses nothing.
    - Clipping and loss scalers see g, so a spike shows in two steps. ``SparseAdam`` moves rare rows
      too far: do not delay it.
    - Every rank computes about 12 × ``directions`` operations a weight on the host. That often
      takes longer than the delay saves.
    - With another timing, in a schedule or as a base it is ``quantized_allreduce``. ``staleness``
      and gradient tapes are refused.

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

    def reduces_late(self, timing: str) -> bool:
        return timing == "awc"

    def reducer(self, layout: Layout, nodes: int, staleness: int, held: int = 1) -> Reducer | None:
        if staleness:
            raise ConfigError(
                f"staleness={staleness} does not fit method {self.name!r}, whose mean is always "
                "one step late: leave it out."
            )
        split = Split(layout, GRADIENTS, int(self.directions), int(self.warm_up))
        return SplitReducer(self, split, held) if split.matrices and nodes > 1 else None


class SplitReducer:
    """The rounds of ``split_allreduce`` under AWC; see ``Reducer``.

    The late average changes no tensor of the program, so it may end at any time: no drain and no
    checkpoint changes the run.

    Args:
        method: plans the late average.
        split: of the model; equal on all nodes.
        held: the number of nodes whose gradients it is given.
    """

    def __init__(self, method: Method, split: Split, held: int) -> None:
        self.split, self.warm_up = split, split.calm.warm_up
        self.vectors = {"timely": (TIMELY, split.timely_size), "late": (method, split.late_size)}
        self._own = np.zeros((held, split.late_size), np.float32)
        self._stepped = self._replaced = False

    def round(
        self, number: int, nodes: Sequence[Memory], vectors: Mapping[str, Vector]
    ) -> Iterator[str | None]:
        split, timely, late = self.split, vectors["timely"].values, vectors["late"]
        if number % AGREEMENT == AGREEMENT - 1:
            split.propose(timely[0])
            timely[1:] = timely[0]
            yield from ("timely", WAIT)
            split.agree(timely[0])
        for memory, sketch, own in zip(nodes, timely, self._own, strict=True):
            split.take(memory, sketch, own, stepped=self._stepped, replaced=self._replaced)
        self._stepped = self._replaced = False
        yield from ("timely", WAIT)
        split.give(nodes[0], timely[0], late.values[0])  # g ← T + (Ḡ′ − T′)
        late.values[:, late.share] = self._own[:, late.share]
        yield "late"
        if not split.calm.overlaps:
            yield WAIT
            split.complete(nodes[0], late.values[0])

    def stepped(self) -> None:
        self._stepped = True

    def replaced(self) -> None:
        """The late part belongs to the old weights, as if its gradient had had no step."""
        self._stepped, self._replaced = False, True

    def saved(self, vectors: Mapping[str, Vector]) -> dict[str, Bytes]:
        """What all ranks have in ``common``, and what this one has ``sent`` late."""
        axes = np.array([n for matrix in self.split.matrices for n in matrix.field.shape], np.int64)
        return {
            "axes": axes.view(np.uint8),
            "common": self.split.saved(),
            "sent": self._own[0, vectors["late"].share].copy().view(np.uint8),
            "stepped": np.array([self._stepped], np.uint8),
            **({"replaced": np.ones(1, np.uint8)} if self._replaced else {}),
        }

    def restore(self, saved: Mapping[str, Bytes], vectors: Mapping[str, Vector]) -> Sequence[str]:
        """If a rank lacks its own entries, no step gets the late average."""
        late = vectors["late"]
        self._own[...], self._stepped, self._replaced = 0, False, "replaced" in saved
        if "common" in saved:
            self.split.restore(saved["common"])
        if "sent" in saved:
            self._own[0, late.share] = saved["sent"].view(np.float32)
            self._stepped = bool(saved["stepped"][0])
        late.values[:, late.share] = self._own[:, late.share]
        return ["late"]
