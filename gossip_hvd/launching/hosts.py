"""Hosts as people name them for ssh and horovodrun: ``a, me@b:4, [fd00::7]:4``."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from gossip_hvd.errors import ConfigError
from gossip_hvd.launching.variables import for_another_host, for_one_machine

HERE = ("localhost", "127.0.0.1", "::1")
"""Names that mean this machine, and to no other one."""

IPV6 = r"[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*(?:%\w+)?"
HOST = re.compile(rf"(?:(\w[\w.@\\-]*)@)?(\w[\w.-]*|{IPV6}|\[{IPV6}\])(?::([1-9]\d{{0,3}}))?")
"""User, name and ranks."""

SSH_OPTIONS = ("BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=100")
"""ssh asks nothing, and gives up a host that is silent for some minutes."""


@dataclass(frozen=True)
class Host:
    """The host of one node.

    Attributes:
        name: or address, without brackets.
        user: for ssh; empty for its default.
        ranks: the number after the colon, if there is one.
        options: of ssh.
    """

    name: str
    user: str = ""
    ranks: int | None = None
    options: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.user}@{self.name}" if self.user else self.name

    @property
    def is_here(self) -> bool:
        """Whether its node is started without ssh."""
        own = socket.gethostname().lower()
        return not self.user and self.name.lower() in (*HERE, own, own.partition(".")[0])

    @property
    def ssh(self) -> list[str]:
        """The call of ssh up to the command; empty for this machine."""
        ours = [word for option in SSH_OPTIONS for word in ("-o", option)]
        return [] if self.is_here else ["ssh", "-T", *self.options, *ours, f"{self}"]

    @property
    def variables(self) -> dict[str, str]:
        """What a program there gets of our environment."""
        if self.is_here:
            return for_one_machine(os.environ)
        return for_another_host(os.environ, another_user=bool(self.user))


def read_hosts(text: str, options: Sequence[str] = ()) -> list[Host]:
    """The hosts of a list, or of a host file with lines such as ``a slots=4``.

    Args:
        text: hosts between commas, blanks or line ends.
        options: of ssh.

    Raises:
        ConfigError: names what is no host.
    """
    text = re.sub(r"\s+slots\s*=\s*", ":", re.sub(r"#.*|\smax[-_]slots\s*=\s*\d+", "", text))
    hosts = []
    for word in text.replace(",", " ").split() or [""]:
        found = HOST.fullmatch(word)
        if found is None:
            slurm = ' For a list of Slurm, give "$(scontrol show hostnames)".' * ("[" in word)
            raise ConfigError(
                f"launch: {word!r:.80}: expected a host, such as a, user@a or a:4.{slurm}"
            )
        user, name, ranks = found.groups("")
        hosts.append(Host(name.strip("[]"), user, int(ranks) if ranks else None, tuple(options)))
    return hosts


def ranks_of(hosts: Sequence[Host], given: int | None) -> int:
    """The ranks of each node, from the hosts and ``--ranks``.

    Raises:
        ConfigError: if they name different numbers.
    """
    numbers = {host.ranks or given or 1 for host in hosts} | ({given} if given else set())
    if len(numbers) > 1:
        raise ConfigError(
            "launch: expected equally many ranks on each node; the hosts and --ranks say "
            f"{' and '.join(map(str, sorted(numbers)))}."
        )
    return numbers.pop()
