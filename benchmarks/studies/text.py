"""Gossip and narrow wires on text: how much higher is the loss of a small transformer?"""

from __future__ import annotations

import platform
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Cell, Claim, Grid
from benchmarks.studies.pictures import COLOURS, picture

WHERE = "4 nodes"
GOSSIP = "Crossover-SGD, AWC"
WIRES = {"16 bits": "bfloat16", "8 bits": "int8", "4 bits": "int4"}


class Text(Grid):
    """A grid whose score is the loss of the merged model at the end."""

    def run(self, key: str) -> Any:
        """Make one run, and note the version of Python, since its text comes from there."""
        return {**self.trained(key), "python": [platform.python_version()]}

    def trained(self, key: str) -> Any:
        """The curves of one run."""
        return super().run(key)

    def difference(self, better: Cell, than: Cell, found: Found) -> Interval | None:
        """See ``Grid.difference``; raises ValueError for a pair of runs on different texts."""
        for pair in zip(self.keys(better, found), self.keys(than, found), strict=False):
            if len({f"{found[key].get('python')}" for key in pair if key in found}) > 1:
                raise ValueError(
                    f"two versions of Python have made the runs {pair}, so their texts differ: "
                    "remove the older one from the results, and run the study again."
                )
        return super().difference(better, than, found)

    def score(self, curves: Mapping[str, Any]) -> float:
        """−1,000 times the test loss of the merged model after the last step."""
        if curves["loss"][-1] is None:
            return -1e6
        return -1e3 * float(curves["merged_loss"][-1])

    def plot(self, found: Found, path: Path) -> None:
        """Draw how much the loss of each method is above that of the baseline."""
        others = [method for method in self.methods if method != self.baseline]
        with picture(path) as axes:
            for place, method in enumerate(reversed(others)):
                if interval := self.above_baseline(method, WHERE, found):
                    axes.errorbar(
                        -interval.mean / 1e3,
                        place,
                        xerr=interval.half / 1e3,
                        fmt="o",
                        color=COLOURS[0],
                        capsize=4,
                    )
            axes.axvline(0, color="black", linewidth=1)
            axes.set_yticks(range(len(others)), others[::-1])
            axes.set_xlabel(f"test loss above that of {self.baseline}, {WHERE}")
            axes.set_title(self.title)


TEXT = Text(
    title="A transformer on text",
    about="A transformer with 120,000 weights learns to predict the next character in the text of "
    "Python's library. Each of 4 nodes takes 8 pieces of 64 characters in a step. All methods have "
    "the learning rate that is best for all-reduce. The score is the test loss of the merged model "
    "after 300 steps.",
    common="--problem text --batch 8 --steps 300 --every 300 --decay cosine",
    rate=4e-3,
    measured="1,000 × test loss",
    unit="thousandths of the loss",
    sign=-1,
    one_rate=True,
    conditions={WHERE: "--nodes 4"},
    methods={
        "all-reduce": "--method allreduce",
        GOSSIP: "--method crossover --timing awc",
        **{
            f"{GOSSIP}, {bits}": f"--method crossover --timing awc --wire-dtype {dtype}"
            for bits, dtype in WIRES.items()
        },
    },
    claims=(
        Claim(
            "On text the loss of Crossover-SGD is at most 0.02 above that of all-reduce.",
            (GOSSIP, WHERE),
            ("all-reduce", WHERE),
            -20,
        ),
        *(
            Claim(
                f"On text {bits} for each value on the wire raise the loss by at most 0.01.",
                (f"{GOSSIP}, {bits}", WHERE),
                (GOSSIP, WHERE),
                -10,
            )
            for bits in WIRES
        ),
    ),
)
