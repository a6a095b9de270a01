"""Gossip-PGA's transient stage: how much worse than all-reduce are the first steps?"""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Claim, Grid
from benchmarks.studies.pictures import COLOURS, picture

WHERE = "32 nodes"
PGA, LOCAL = "Gossip-PGA over a ring, H = 16", "local SGD, H = 16"
OFTEN, RARELY = "Gossip-PGA over a ring, H = 4", "Gossip-PGA over a ring, H = 64"
AGA = "Gossip-AGA over a ring"
RING, ONE_PEER = "gossip over a ring", "gossip, one-peer exponential"
SHOWN = (RING, PGA, LOCAL, ONE_PEER, AGA)
"""The methods in the picture."""

_OVER_RING = "--option base=gossip --option base.topology=ring"


class Transient(Grid):
    """A grid whose score is a loss over the whole run.

    The theory compares the numbers of steps at equal rates: after its transient stage, a method
    needs as many steps as all-reduce. So all methods have the rate that is best for all-reduce.
    """

    def score(self, curves: Mapping[str, Any]) -> float:
        """−1,000 times the loss of the merged model, as the mean over the run."""
        if curves["loss"][-1] is None:
            return -1e6
        return -1e3 * statistics.fmean(curves["merged_loss"])

    def plot(self, found: Found, path: Path) -> None:
        """Draw how much the loss of each method is above that of the baseline, over the steps."""
        baseline = self._curves(self.baseline, found)
        with picture(path) as axes:
            for number, method in enumerate(SHOWN):
                curves = self._curves(method, found)
                pairs = [(curves[seed], baseline[seed]) for seed in curves if seed in baseline]
                if len(pairs) < 2:
                    continue
                lines = [
                    [a - b for a, b in zip(one["merged_loss"], other["merged_loss"], strict=True)]
                    for one, other in pairs
                ]
                steps = pairs[0][0]["step"]
                means = [Interval.of(column) for column in zip(*lines, strict=True)]
                middle = [interval.mean for interval in means]
                axes.plot(steps, middle, color=COLOURS[number], label=method)
                low = [interval.mean - interval.half for interval in means]
                high = [interval.mean + interval.half for interval in means]
                axes.fill_between(steps, low, high, color=COLOURS[number], alpha=0.2, linewidth=0)
            axes.axhline(0, color="black", linewidth=1)
            axes.set_xlabel("steps")
            axes.set_ylabel(f"test loss above that of {self.baseline}")
            axes.set_title(self.title)
            axes.legend(frameon=False)

    def _curves(self, method: str, found: Found) -> dict[int, Any]:
        """The curves of each seed that has run."""
        keys = enumerate(self.keys((method, WHERE), found))
        return {seed: found[key] for seed, key in keys if key in found}


TRANSIENT = Transient(
    title="Gossip-PGA's transient stage",
    about="Softmax regression on images, a convex problem, with 32 nodes. Most nodes have only "
    "one to three of the ten labels (Dirichlet 0.1). All methods have the learning rate that is "
    "best for all-reduce. The score is the test loss of the merged model, as the mean over all "
    "steps. Gossip-AGA computes the number of steps until its next exact average as H ← ⌈(F₀ / F) "
    "· 4⌉, where F is the current loss and F₀ the loss in the first 20 steps. This formula was not "
    "compared with the paper.",
    common="--problem fashion --model linear --alpha 0.1 --steps 200 --every 10",
    conditions={WHERE: "--nodes 32 --batch 16"},
    methods={
        "all-reduce": "--method allreduce",
        RING: "--method gossip --option topology=ring",
        PGA: f"--method gossip_pga {_OVER_RING} --option period=16",
        LOCAL: "--method local_sgd --option period=16",
        ONE_PEER: "--method gossip",
        OFTEN: f"--method gossip_pga {_OVER_RING} --option period=4",
        RARELY: f"--method gossip_pga {_OVER_RING} --option period=64",
        AGA: f"--method gossip_aga {_OVER_RING} --option initial=4 --option warm_up=20",
    },
    claims=(
        Claim(
            "Periodic exact averages shorten the transient stage of gossip over a ring (Chen "
            "2021).",
            (PGA, WHERE),
            (RING, WHERE),
        ),
        Claim(
            "The transient stage of Gossip-PGA is shorter than that of local SGD.",
            (PGA, WHERE),
            (LOCAL, WHERE),
        ),
        Claim(
            "The transient stage of gossip is longer over a ring than over the one-peer "
            "exponential graph.",
            (ONE_PEER, WHERE),
            (RING, WHERE),
        ),
        Claim(
            "The transient stage of Gossip-PGA is shorter with H = 4 than with H = 64.",
            (OFTEN, WHERE),
            (RARELY, WHERE),
        ),
        Claim(
            "Gossip-AGA averages less and less often, and its loss is at most 0.01 above that of H "
            "= 4.",
            (AGA, WHERE),
            (OFTEN, WHERE),
            -10,
        ),
    ),
    measured="1,000 × mean test loss",
    unit="thousandths of the loss",
    sign=-1,
    one_rate=True,
    rate=0.05,
)
