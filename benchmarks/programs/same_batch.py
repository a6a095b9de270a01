"""Runs examples/trl_sft.py with --same-batch on two hosts behind NAT, and kills one of them once.

    python -m benchmarks.programs.same_batch

The hosts must read the rows that the example reads alone, in its order, and end at its loss. Only
the killed host's rows of two steps may be missing. It takes about five minutes.
"""

from __future__ import annotations

import argparse
import math
import re
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from benchmarks.programs.programs import LANGUAGE_MODEL, pretrained
from benchmarks.programs.trial import Host, kill_and_await_return, pause, two_hosts, unpadded
from benchmarks.race.saving import ROOT
from benchmarks.testbed import exit_on_sigterm
from gossip_hvd.anywhere.sockets.secret import new_secret

LIMIT = 1800.0
"""Seconds after which a host that has not got on counts as hung."""

ROWS_OF_STEP = 8


def rows_of(host: Host) -> list[tuple[int, ...]]:
    """Return the rows on which a host has trained, in order."""
    return [tuple(row) for batch in host.batches for row in unpadded(batch)]


def loss_of(host: Host) -> float:
    """Return the held-out loss that the example has printed."""
    return float(re.findall(r"Held-out loss (\d+\.\d+)", host.text)[-1])


def is_in_order(rows: list[tuple[int, ...]], order: list[tuple[int, ...]]) -> bool:
    """Return whether these rows are a subsequence of the others."""
    remaining = iter(order)
    return all(row in remaining for row in rows)


def train_on_two_hosts(folder: Path, example: list[str], steps: int) -> tuple[Host, Host]:
    """Kill the second host's program after about a third of the steps, and let it return."""
    killed_in = 2 * steps // 3
    for name, batch in (("a", 2 * killed_in), ("b", killed_in)):
        (folder / name).mkdir()
        pause(folder / name, batch, math.inf)
    variables = {"GOSSIP_HVD_SECRET": new_secret(), "GOSSIP_HVD_STALL_TIMEOUT": f"{LIMIT}"}
    with two_hosts() as (network, command), ExitStack() as stack:
        words = ["--same-batch", "--restart", "1", "--", *example]
        a, b = (
            stack.enter_context(Host(folder / name, command(name, words), LIMIT, **variables))
            for name in "ab"
        )
        kill_and_await_return(a, b, 1.0, killed_in)
        a.ends()
        b.ends()
    print(f"Over {network}:", *re.findall("gossip_hvd: .*", a.text), sep="\n  ")
    return a, b


def main() -> str | None:
    """Run the trial; returns its faults."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=60)
    steps = parser.parse_args().steps
    example = [sys.executable, f"{ROOT / 'examples/trl_sft.py'}", f"--steps={steps}"]
    example += [f"--model={pretrained(LANGUAGE_MODEL)}", "--length=32"]
    with tempfile.TemporaryDirectory() as folder:
        hosts = train_on_two_hosts(Path(folder), example, steps)
        with ExitStack() as stack:
            alone, other_seed = (
                stack.enter_context(Host(Path(folder, seed), [*example, f"--seed={seed}"], LIMIT))
                for seed in "01"
            )
            alone.ends()
            other_seed.ends()
        wanted = rows_of(alone)
        read = Counter(row for host in hosts for row in rows_of(host))
        missing = (Counter(wanted) - read).total()
        extra = (read - Counter(wanted)).total()
        print(
            f"Of one machine's {len(wanted)} rows the hosts have read {len(rows_of(hosts[0]))} and "
            f"{len(rows_of(hosts[1]))}; {missing} are missing, and {extra} too many.\n"
            f"Loss: {loss_of(hosts[0])} and {loss_of(hosts[1])} on the hosts, {loss_of(alone)} "
            f"alone, and {loss_of(other_seed)} alone with another seed."
        )
        # Both hosts compute a whole step at the start, and one after the return.
        if missing > ROWS_OF_STEP or extra > 2 * ROWS_OF_STEP:
            return "the hosts have not read the rows of one machine."
        if not all(is_in_order(rows_of(host), wanted) for host in hosts):
            return "the hosts have read the rows in another order."
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
