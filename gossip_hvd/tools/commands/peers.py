"""``peers``: from which nodes each node receives, for each round and segment."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from gossip_hvd.methods import METHODS, method_of
from gossip_hvd.methods.plan import Round
from gossip_hvd.settings import refuse_unknown, setting
from gossip_hvd.tools.commands.arguments import SEGMENTS, require_at_most, whole

NAME = "peers"
HELP = "print which node receives from which, for each round"
EXAMPLE = "python -m gossip_hvd peers --method crossover --nodes 8"

NODES, ROUNDS = 10_000, 10_000
ENTRIES = 1_000_000
"""The most nodes × rounds × segments, and the most transfers that are listed."""

FEWER = "Give fewer --nodes, --rounds or --segments."


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    add = parser.add_argument
    add("--method", help=f"one of {', '.join(sorted(METHODS))}")
    add("--nodes", type=whole(), default=4, help=f"machines (default 4, at most {NODES})")
    add("--rounds", type=whole(), default=4, help="from the first one on (default 4)")
    add("--segments", type=whole(), default=3, help="of the model (default 3)")
    add("--seed", type=int, help="of every random choice of peers (default 0)")


def run(given: argparse.Namespace) -> int:
    """Print one line for each round, stage and segment."""
    refuse_unknown()
    method = method_of(setting("METHOD", given.method) or "crossover")
    seed = setting("SEED", given.seed)
    for name, most in (("nodes", NODES), ("rounds", ROUNDS), ("segments", SEGMENTS)):
        require_at_most(getattr(given, name), most, name, f"Give fewer --{name}.")
    product = given.nodes * given.rounds * given.segments
    require_at_most(product, ENTRIES, "nodes × rounds × segments", FEWER)
    state, listed = method.start(given.nodes, given.segments, seed), 0
    for number in range(given.rounds):  # All nodes have about as many as node 0.
        listed += given.nodes * sum(len(s.receives) for s in method.plan(state, number, 0).stages)
        require_at_most(listed, ENTRIES, f"transfers of {method.name} up to round {number}", FEWER)
    print(f"{method}, {given.nodes} nodes, seed {seed}; node ← nodes it receives from (weight)")
    for number in range(given.rounds):
        plans = [method.plan(state, number, me) for me in range(given.nodes)]
        for stage in range(max((len(plan.stages) for plan in plans), default=0)):
            for line in lines(plans, stage):
                print(f"round {number}  {line}")
    return 0


def lines(plans: Sequence[Round], stage: int) -> list[str]:
    """One line for each unit (a segment or a share) that the nodes exchange in a stage."""
    stages = {me: plan.stages[stage] for me, plan in enumerate(plans) if plan.stages}
    sources: dict[int, dict[int, list[str]]] = {}
    for me, own in stages.items():
        for t in own.receives:
            sources.setdefault(t.unit, {}).setdefault(me, []).append(f"{t.peer} ({t.weight:g})")
    first = next(iter(stages.values()))
    return [
        f"{first.rule} {first.grid} {unit}:  "
        + "   ".join(f"{me} ← {', '.join(peers)}" for me, peers in sources[unit].items())
        for unit in sorted(sources)
    ]
