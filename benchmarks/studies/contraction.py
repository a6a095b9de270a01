"""Counts the rounds until nodes agree, for every graph, and compares the number with theory.

Each node has one number, and there is no training. The first numbers form the wave that the graph
removes most slowly: for it, theory gives an exact value and not only a bound. The result is the
number of rounds until the disagreement Ξ is a tenth of its first value.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.studies.claims import Finding
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods import Ceca, Crossover, Gossip, Method
from gossip_hvd.simulate import VectorSimulation

CLAIM = (
    "One-peer exponential graphs, GossipGraD's dissemination and CECA agree exactly after log₂ n "
    "rounds; random peers need seven rounds or fewer for any n; a ring needs n² "
    "(Ying 2021, Daily 2018, Ding 2023, Lian 2017)."
)

NODES = (4, 16, 64, 256, 1024)
SEEDS = 5
MAX_COST = 50_000
"""Nodes × rounds. Runs that cost more are not made, and the table has only the theory."""


@dataclass(frozen=True)
class Graph:
    """A graph with its theory.

    Attributes:
        method: mixes over this graph.
        rounds: the theoretical number of rounds until Ξ is a tenth, for n nodes.
        start: the first numbers of n nodes.
        seeds: number of seeds; 1 if the graph is not random.
        shown: whether the picture shows the graph.
    """

    method: Method
    rounds: Callable[[int], int]
    start: Callable[[int], Array] = lambda n: _wave(n, n)
    seeds: int = 1
    shown: bool = True


def _wave(n: int, length: int) -> Array:
    return np.sin(2 * np.pi * (np.arange(n) + 0.5) / length)


def _until_a_tenth(factor: float) -> int:
    """The number of rounds if each round multiplies Ξ by this factor."""
    return math.ceil(math.log(0.1) / math.log(factor) - 1e-9)


def _random(n: int) -> int:
    """If all peers are equally likely, a round multiplies E Ξ² by (n − 2) / (2 (n − 1))."""
    return _until_a_tenth(math.sqrt((n - 2) / (2 * (n - 1))))


def _exact(n: int) -> int:
    return math.ceil(math.log2(n))


GRAPHS: Mapping[str, Graph] = {
    "ring": Graph(
        Gossip("ring"), lambda n: _until_a_tenth((1 + 2 * math.cos(2 * math.pi / n)) / 3)
    ),
    "torus": Graph(
        Gossip("torus"),
        # A torus of 2 × 2 nodes is a ring of four.
        lambda n: (
            _until_a_tenth((3 + 2 * math.cos(2 * math.pi / math.isqrt(n))) / 5)
            if n > 4
            else _until_a_tenth(1 / 3)
        ),
        lambda n: _wave(n, math.isqrt(n)),
    ),
    "static exponential": Graph(
        Gossip("static_exponential"),
        lambda n: _until_a_tenth((math.log2(n) - 1) / (math.log2(n) + 1)),
        lambda n: _wave(n, 2),
    ),
    "one-peer exponential": Graph(Gossip("one_peer_exponential"), _exact),
    "Crossover": Graph(Crossover(), _random, seeds=SEEDS),
    "Crossover, uniform": Graph(Crossover("uniform"), _random, seeds=SEEDS, shown=False),
    "random pairs": Graph(Gossip("random_matching"), _random, seeds=SEEDS, shown=False),
    "hypercube": Graph(Gossip("hypercube"), _exact, lambda n: np.sign(_wave(n, n)), shown=False),
    "GossipGraD's dissemination": Graph(Gossip("dissemination"), _exact, shown=False),
    "CECA": Graph(Ceca(), _exact, shown=False),
}


class Contraction:
    """Counts rounds for every graph; see the top of this module."""

    title = "How fast nodes agree"
    about = (
        "Each node has one number, and there is no training. The first numbers form the wave that "
        "the graph removes most slowly. The table shows the rounds until the disagreement Ξ is a "
        f"tenth of its first value; for random peers, the mean over {SEEDS} seeds. Graphs that "
        "need many rounds are measured only with few nodes."
    )

    def wanted(self, found: Found) -> list[str]:
        """All runs that are missing."""
        keys = [
            f"{name}; {n} nodes; seed {seed}"
            for n in NODES
            for name, graph in GRAPHS.items()
            for seed in range(graph.seeds)
            if n * graph.rounds(n) <= MAX_COST
        ]
        return [key for key in keys if key not in found]

    def run(self, key: str) -> int:
        """Count the rounds of one run."""
        name, nodes, seed = key.split("; ")
        graph, n = GRAPHS[name], int(nodes.split()[0])
        simulation = VectorSimulation.of_vector(n, graph.method, seed=int(seed.split()[1]))
        simulation.values()[:, 0] = graph.start(n)
        first, rounds = simulation.disagreement(), 0
        while simulation.disagreement() > 0.1 * first:
            simulation.step()
            rounds += 1
        return rounds

    def findings(self, found: Found) -> list[Finding]:
        """The claim is held if every measured mean differs from theory by at most 1 or 2 %.

        For random peers, theory gives the mean of Ξ² over all draws. A few draws that mix badly
        increase this mean, so most runs need fewer rounds.
        """
        if self.wanted(found):
            return [Finding(CLAIM, "not run", "")]
        cells = [
            (f"{name}, {n} nodes", mean, graph.rounds(n), graph.seeds > 1)
            for name, graph in GRAPHS.items()
            for n in NODES
            if (mean := _mean(found, name, n))
        ]
        wrong = [
            f"{where}: {mean:g} rounds, not {theory}"
            for where, mean, theory, may_be_fewer in cells
            if mean - theory > (margin := max(1, 0.02 * theory))
            or (theory - mean > margin and not may_be_fewer)
        ]
        if wrong:
            return [Finding(CLAIM, "refuted", "; ".join(wrong) + ".")]
        reason = (
            f"all {len(cells)} measured numbers differ from theory by at most one round or 2 %, "
            "except that random peers with few nodes need fewer rounds."
        )
        return [Finding(CLAIM, "held", reason)]

    def table(self, found: Found) -> list[Sequence[str]]:
        """The measured rounds, with the theoretical number in brackets."""
        rows: list[Sequence[str]] = [["rounds (theory)", *(f"n = {n:,}" for n in NODES)]]
        for name, graph in GRAPHS.items():
            means = [_mean(found, name, n) for n in NODES]
            texts = [f"{mean:g}" if mean else "–" for mean in means]
            rows.append(
                [name, *(f"{t} ({graph.rounds(n):,})" for t, n in zip(texts, NODES, strict=True))]
            )
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the rounds over the number of nodes: theory as lines, measurements as markers."""
        with picture(path) as axes:
            for place, (name, graph) in enumerate((k, g) for k, g in GRAPHS.items() if g.shown):
                style = {"color": COLOURS[place], "marker": MARKERS[place]}
                theory = [graph.rounds(n) for n in NODES]
                axes.plot(NODES, theory, color=COLOURS[place], linewidth=1.5)
                means = [_mean(found, name, n) or math.nan for n in NODES]
                axes.plot(NODES, means, linestyle="", markersize=8, label=name, **style)
            axes.set_xscale("log", base=2)
            axes.set_yscale("log")
            axes.set_xticks(NODES, [f"{n:,}" for n in NODES])
            axes.set_xlabel("nodes")
            axes.set_ylabel("rounds until the disagreement is a tenth")
            axes.set_title(self.title)
            axes.legend(title="marker: simulated; line: theory", frameon=False)


def _mean(found: Found, name: str, n: int) -> float:
    """The mean rounds over all seeds that have run; 0 if there is none."""
    keys = (f"{name}; {n} nodes; seed {seed}" for seed in range(GRAPHS[name].seeds))
    rounds = [found[key] for key in keys if key in found]
    return statistics.fmean(rounds) if rounds else 0.0
