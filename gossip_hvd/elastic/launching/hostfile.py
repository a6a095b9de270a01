"""Reads host files as Open MPI, MPICH, Horovod, PBS, LSF, Grid Engine and Slurm write them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from gossip_hvd.elastic.launching.hosts import HERE, Host, hosts_in
from gossip_hvd.errors import ConfigError
from gossip_hvd.plain import as_text_file

LARGEST = 1 << 24
"""Characters of a host file."""

GRID_ENGINE = re.compile(r"^(\S+\s+\d+)\s+\S+@\S+(?:\s+\S+)?$")
"""Host and slots; then a queue and a range of processors, which say nothing about the node."""


def read_hostfile(path: Path, options: Sequence[str] = ()) -> list[Host]:
    """The host of each node. Lines that repeat a bare name, as those of PBS, are one node's slots.

    Args:
        path: a file or a pipe.
        options: of ssh.

    Raises:
        ConfigError: names the line that cannot be read.
    """
    with as_text_file(path.open("rb"), errors="replace") as file:
        text = file.read(LARGEST + 1)
    if len(text) > LARGEST:
        raise ConfigError(f"launch: {path}: a host file has at most {LARGEST} characters.")
    stripped = (re.sub(r"#.*|//.*", "", line).strip() for line in text.split("\n"))
    lines = {number: line for number, line in enumerate(stripped, 1) if line}
    if not lines:
        raise ConfigError(f"launch: {path}: expected a host on each line, and found none.")
    hosts: list[Host] = []
    places: dict[Host, int] = {}
    for number, line in lines.items():
        try:
            found = _line(line, options, is_only=len(lines) == 1)
        except ValueError as error:
            raise ConfigError(f"launch: {path}, line {number}, {line!r:.80}: {error}") from None
        for host in found:
            # No batch system writes localhost: it is repeated to try several nodes on one machine.
            is_slot = len(found) == 1 and host.ranks is None and host.name.lower() not in HERE
            place = places.setdefault(host, len(hosts)) if is_slot else len(hosts)
            if place == len(hosts):
                hosts.append(host)
            else:
                hosts[place] = replace(host, ranks=(hosts[place].ranks or 1) + 1, is_default=True)
    return hosts


def _line(line: str, options: Sequence[str], is_only: bool) -> list[Host]:
    """The hosts of a line: one, or a list that cannot be a host with a remark or an alias."""
    hosts = hosts_in(GRID_ENGINE.sub(r"\1", line), options)
    if len(hosts) > 1 and "," not in line and not all(host.ranks for host in hosts):
        addresses = {bool(re.fullmatch(r"[\d.]+|.*:.*", host.name)) for host in hosts}
        names = {host.name for host in hosts}
        has_alias = any("." in name and name.partition(".")[0] in names for name in names)
        if not is_only or len(addresses) > 1 or has_alias:
            raise ValueError("expected one host on a line, such as `a`, `a:4` or `a slots=4`.")
    return hosts
