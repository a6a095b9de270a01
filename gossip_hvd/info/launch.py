"""The ranks and nodes of this launch, and the GPUs of every machine."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections import Counter
from collections.abc import Sequence
from typing import Any

from gossip_hvd.job.agreement import gather_values
from gossip_hvd.quantities import counted
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.topology.sites import listed
from gossip_hvd.transport.world import World

SECONDS = 20.0
"""After how long nvidia-smi is given up."""


def gpus() -> list[str]:
    """The names of this machine's GPUs, from nvidia-smi; empty if it is missing or finds none."""
    tool = shutil.which("nvidia-smi")
    if tool is None:
        return []
    command = [tool, "--query-gpu=name", "--format=csv,noheader"]
    try:
        answer = subprocess.run(
            command, capture_output=True, text=True, timeout=SECONDS, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return []
    return answer.stdout.split("\n")[:-1]


def nodes_of(world: World, cluster: Cluster) -> list[dict[str, Any]]:
    """Each node's host, ranks and GPUs, or each machine's and its site; all ranks must call it."""
    own = {"host": socket.gethostname(), "gpus": gpus() if world.local_rank == 0 else []}
    told = gather_values(world, own, "info")
    # The first rank of each host has looked for its GPUs.
    first = {host: told[rank] for rank, host in reversed(list(enumerate(world.hosts)))}
    return [
        {**first[world.hosts[ranks[0]]], "ranks": list(ranks)}
        | ({"site": cluster.node_of(ranks[0])} if cluster.machines else {})
        for ranks in cluster.flat.nodes
    ]


def this_machine() -> list[dict[str, Any]]:
    """The same for a process that no launcher has started."""
    return [{"host": socket.gethostname(), "gpus": gpus(), "ranks": [0]}]


def launch_lines(nodes: Sequence[dict[str, Any]]) -> list[str]:
    """The nodes as text; neighbours that differ in their ranks only share a line."""
    kinds = Counter((len(node["ranks"]), tuple(node["gpus"])) for node in nodes)
    sites: dict[int, list[str]] = {}
    for node in (node for node in nodes if "site" in node):
        sites.setdefault(node["site"], []).append(node["host"])
    kind = "machine" if sites else "node"
    lines = [
        f"{counted(count, kind)} of {counted(ranks, 'rank')}, {_cards(cards)}"
        for (ranks, cards), count in kinds.items()
    ]
    if sites:
        return [*lines, *(f"node {n} is a site: {listed(hosts)}" for n, hosts in sites.items())]
    return [*lines, f"on {listed([*dict.fromkeys(node['host'] for node in nodes)])}"]


def _cards(names: Sequence[str]) -> str:
    found = Counter(names)
    return (
        " and ".join(f"{n} × {name}" for name, n in found.items()) or "no GPU that nvidia-smi sees"
    )
