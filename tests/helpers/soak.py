"""Trains every method in thousands of small simulated runs, with faults of messages and ranks.

    python tests/helpers/soak.py [--runs 1000] [--method gossip] [--seed 17]

The seed decides everything: size, timing, the faults of messages, and which rank is slow or stops.
A run must end with exactly the bits of the same run without faults, or with an error that names a
rank. It must not hang, and it must not end with another result.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import Counter
from dataclasses import dataclass, replace
from functools import cache

from rows import ROWS, SLOTS, Quadratic, simulation, train

from gossip_hvd.errors import PeerLostError, StallError
from gossip_hvd.methods import METHODS
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.transport.simulated import HARMFUL, HARMLESS, Faults

STEPS = 6
SIZES = (2, 3, 4, 5)
OUTCOMES = ("same", "same after faults", "named")


@dataclass(frozen=True)
class Case:
    """One run, without its faults.

    Attributes:
        name: name of the method's row in ``rows.py``.
        nodes: number of nodes.
        timing: timing of the engine.
    """

    name: str
    nodes: int
    timing: str


def case_of(method: str, seed: int) -> Case:
    """The run that belongs to a seed."""
    draw = random.Random(f"{method} {seed}")
    name = draw.choice([name for name, row in ROWS.items() if row.method.name == method])
    row = ROWS[name]
    sizes = [n for n in SIZES if n % 2 == 0 or not row.even]
    nodes, timing = draw.choice(sizes), draw.choice(row.method.timings)
    return Case(name, nodes, "backward" if timing == "atc" and draw.random() < 0.5 else timing)


def faults_of(case: Case, seed: int) -> Faults:
    """The faults that belong to a seed."""
    draw = random.Random(f"faults {seed}")
    ranks = range(simulation(ROWS[case.name], case.nodes, case.timing).cluster.size)
    kind = draw.choice(["harmless", "slow", "lost", "cut", "stopped", "all"])
    rates = {k: draw.choice([0.0, 0.02, 0.3]) for k in HARMLESS}
    if kind == "slow":
        return Faults(seed, rates, slow={r: draw.choice([0.0, 0.5, 0.8]) for r in ranks})
    if kind == "stopped":
        return Faults(seed, rates, stopped={draw.choice(ranks): draw.randrange(60)})
    if kind in ("lost", "cut"):
        what = {"lost": "drop", "cut": "truncate"}[kind]
        return Faults(seed, rates, {draw.randrange(200): what})
    if kind == "all":
        return Faults(seed, {**rates, **dict.fromkeys(HARMFUL, 0.002)})
    return Faults(seed, rates)


def trained(case: Case, faults: Faults, order: int) -> tuple[list[bytes], int]:
    """The bits of every rank and slot after all steps, and the number of messages with a fault."""
    row, task = ROWS[case.name], Quadratic.draw(case.nodes, 1.0)
    sim = simulation(row, case.nodes, case.timing, faults=faults, order=order)
    for t in range(STEPS):
        train(sim, row, task, t)
    sim.drain()
    ranks = range(sim.cluster.size)
    hit = sum(bool(faults.fate(i)) for i in range(sim.board.sent))
    return [sim.values(r, slot).tobytes() for r in ranks for slot in (WEIGHTS, *SLOTS)], hit


@cache
def expected(case: Case) -> list[bytes]:
    """The result of a run without faults; rounds during backward have the bits of blocking ones."""
    blocking = replace(case, timing="atc") if case.timing == "backward" else case
    return trained(blocking, Faults(), 0)[0]


def run(method: str, seed: int) -> str:
    """Do one run; returns its outcome.

    Raises:
        AssertionError: the result is wrong; the text contains the command that repeats the run.
    """
    case = case_of(method, seed)
    faults = faults_of(case, seed)
    try:
        found, hit = trained(case, faults, seed)
    except (StallError, PeerLostError) as error:
        harmful = bool(faults.stopped) or any(
            kind in HARMFUL for kind in (*faults.rates, *faults.schedule.values())
        )
        assert harmful, (
            f"an error was raised without a harmful fault: {error}\n{again(method, seed)}"
        )
        assert "rank " in str(error), f"the error names no rank: {error}\n{again(method, seed)}"
        return "named"
    assert found == expected(case), (
        f"the result differs, and no error was raised: {case}, {faults}\n{again(method, seed)}"
    )
    return "same after faults" if hit or faults.slow else "same"


def again(method: str, seed: int) -> str:
    """The command that repeats a run."""
    return f"to repeat it: python tests/helpers/soak.py --method {method} --seed {seed}"


def main() -> int:
    """Run all seeds; prints one line for each method."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=1000, help="seeds of each method")
    parser.add_argument("--method", help="one method only")
    parser.add_argument("--seed", type=int, help="one seed only")
    options = parser.parse_args()
    seeds = range(options.runs) if options.seed is None else [options.seed]
    print(f"{'method':24}{'runs':>7}{'seconds':>9}" + "".join(f"{o:>20}" for o in OUTCOMES))
    for method in sorted(METHODS) if options.method is None else [options.method]:
        since, seen = time.monotonic(), Counter[str]()
        for seed in seeds:
            seen[run(method, seed)] += 1
        seconds = time.monotonic() - since
        counts = "".join(f"{seen[outcome]:>20}" for outcome in OUTCOMES)
        print(f"{method:24}{len(seeds):>7}{seconds:>9.1f}{counts}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
