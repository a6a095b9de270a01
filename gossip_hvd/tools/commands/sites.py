"""The argument ``--sites`` of ``plan`` and ``simulate``: how many machines each site has."""

from __future__ import annotations

import argparse
import re

from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.costs.job import NODES

HELP = "machines of each site, such as 3,5 or 3x4; or into how many sites --nodes are divided"


def site_sizes(text: str) -> tuple[int, ...]:
    """Reads ``3,5``, ``3+5``, or ``3x4`` for three sites of four; or a single number."""
    numbers: list[int] = []
    if match := re.fullmatch(r"\s*(\d{1,5})\s*[xX×*]\s*(\d{1,6})\s*", text):
        numbers = [int(match[2])] * int(match[1]) if int(match[1]) > 1 else []
    elif re.fullmatch(r"[\s,+;]*(\d{1,6}([\s,+;]+|$))+", text):
        numbers = [int(word) for word in re.findall(r"\d+", text)]
    if not (numbers and min(numbers) >= 1 and 2 <= sum(numbers) <= NODES):
        raise argparse.ArgumentTypeError(
            f"{text!r:.50}: expected two or more sites with at most {NODES} machines in all: the "
            "machines of each, such as 3,5 or 3x4, or the number of sites."
        )
    return tuple(numbers)


def machines_of(sites: tuple[int, ...], nodes: int | None, default: int) -> tuple[int, ...]:
    """The machines of each site.

    Args:
        sites: from ``site_sizes``; a single number divides the machines as evenly as possible.
        nodes: the argument ``--nodes``, if it was given.
        default: in its place.

    Raises:
        ConfigError: if the two arguments contradict each other.
    """
    if len(sites) > 1:
        if nodes not in (None, sum(sites)):
            raise ConfigError(f"--sites has {sum(sites)} machines, but --nodes says {nodes}.")
        return sites
    count, machines = sites[0], nodes or default
    if count > machines:
        raise ConfigError(f"--sites {count} needs as many machines or more; --nodes is {machines}.")
    return tuple((machines + site) // count for site in range(count))
