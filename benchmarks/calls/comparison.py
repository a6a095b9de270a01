"""Lets the host library and gossip_hvd take turns on hosts of their own, and makes the table."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench
from benchmarks.race.saving import load
from benchmarks.race.turns import in_turns
from tools.tables import Tables, markdown

STEM = "calls"
INTERFACES = {"pytorch": "PyTorch", "tensorflow": "TensorFlow", "ddp": "`attach`"}
RANKS = (1, 2)
"""On each of the two hosts."""

FACTOR, SECONDS = 1.1, 3e-4
"""A row may take so many times the host library's time, or so much more."""


def measure(interface: str, ranks: int, launches: int, matching: str) -> list[dict[str, Any]]:
    """Return the seconds of both libraries in each launch, for the rows whose names match.

    Times differ more between launches than within one, so only several show the noise.
    """
    bench = Bench(hosts=2, ranks=ranks, rate="10gbit", steps=1)
    arguments = "--interface", interface, "--matching", matching
    entries = [
        (bench, Contender(library, "calls", (*arguments, "--library", library)))
        for library in ("horovod", "gossip_hvd")
    ]
    rows: dict[str, dict[str, Any]] = {}
    for _ in range(launches):
        theirs, ours = (of_ranks[0] for of_ranks in in_turns(entries, timeout=1200))
        for name, seconds in ours.items():
            new = {"interface": interface, "ranks": ranks, "name": name, "host": [], "ours": []}
            rows.setdefault(name, new)["ours"].append(seconds)
            rows[name]["host"].append(theirs[name])
    return [*rows.values()]


def _cells(row: dict[str, Any] | None) -> list[str]:
    """Return the host library's milliseconds, and our time as a multiple; bold if it is behind."""
    if row is None:
        return ["", ""]
    host = median(row["host"])
    ratios = sorted(ours / theirs for ours, theirs in zip(row["ours"], row["host"], strict=True))
    ratio, error = median(ratios), (ratios[-1] - ratios[0]) / 2
    text = f"{ratio:.2f} ±{error:.2f}"
    is_behind = ratio > FACTOR and (ratio - 1) * host > SECONDS
    milliseconds = f"{1e3 * host:.3g}" if host < 1 else f"{1e3 * host:,.0f}"
    return [milliseconds, f"**{text}**" if is_behind else text]


def table(rows: Sequence[dict[str, Any]]) -> str:
    """Return a line for each call, with one and with two ranks a host."""
    found = {(row["interface"], row["name"], row["ranks"]): row for row in rows}
    lines = [
        [INTERFACES[interface], name]
        + [cell for ranks in RANKS for cell in _cells(found.get((interface, name, ranks)))]
        for interface, name in dict.fromkeys(key[:2] for key in found)
    ]
    head = ["interface", "call", "one rank a host: ms", "ours, times that", "two ranks: ms", "ours"]
    return markdown(head, lines)


TABLES: Tables = {"calls": lambda: table(load(STEM)["rows"])}
