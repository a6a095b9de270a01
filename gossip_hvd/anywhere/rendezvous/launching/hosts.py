"""Hosts as people name them (``a, me@b:4``) or list them in files, and the variables they get."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from gossip_hvd.errors import ConfigError
from gossip_hvd.transport.mpi.implementations import MPIRUN as MPIRUN
from gossip_hvd.transport.mpi.implementations import OF_AN_ALLOCATION, local_mpirun

HERE = ("localhost", "127.0.0.1", "::1")
"""Names that mean this machine, and to no other one."""

IPV6 = r"[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*(?:%\w+)?"
USER, COUNT = r"\w[\w.@\\-]*", r"[1-9]\d{0,3}"
HOST = re.compile(rf"(?:({USER})@)?(\w[\w.-]*|{IPV6}|\[{IPV6}\])(?:[:*]({COUNT}))?")
"""User, name and ranks; Slurm's host files have a star before the ranks."""

SSH_OPTIONS = ("BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=100")
"""ssh asks nothing, and gives up a host that is silent for some minutes."""

LARGEST = 1 << 24
"""Characters of a host file."""

GRID_ENGINE = re.compile(r"^(\S+\s+\d+)\s+\S+@\S+(?:\s+\S+)?$")
"""Host and slots; then a queue and a range of processors, which say nothing about the node."""

OF_ANOTHER_LAUNCHER = re.compile(
    r"PMI_.*|PMIX_(?!MCA_|INSTALL_).*|MPI_LOCAL(NRANKS|RANKID)|WORLD_SIZE|HOROVOD_(RANK|SIZE)|"
    + OF_AN_ALLOCATION
)
"""With these, MPI would take the hosts, slots or ranks of a batch system or of a pod."""

OF_THIS_HOST = re.compile(
    r"BASH_FUNC_.*|OLDPWD|.*CUDA_VISIBLE_DEVICES|_HOROVOD_SECRET_KEY"
    r"|HOST|HOSTNAME|DISPLAY|SSH_.*|XDG_(RUNTIME_DIR|SESSION_.*)|KRB5CCNAME|SLURMD_NODENAME"
)
"""What horovodrun leaves behind, and what describes this login."""

OF_THIS_USER = ("HOME", "USER", "LOGNAME", "SHELL", "MAIL")


@dataclass(frozen=True)
class Host:
    """The host of one node.

    Attributes:
        name: or address, without brackets.
        user: for ssh; empty for its default.
        ranks: the number after the colon, if there is one.
        options: of ssh.
        is_default: whether ``ranks`` only says what the host has room for, so ``--ranks`` wins.
    """

    name: str
    user: str = ""
    ranks: int | None = None
    options: tuple[str, ...] = ()
    is_default: bool = False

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
    """The hosts of a list, one for each node.

    Args:
        text: hosts between commas, blanks or line ends.
        options: of ssh.

    Raises:
        ConfigError: names what is no host.
    """
    try:
        return hosts_in(re.sub(r"#.*", "", text), options)
    except ValueError as error:
        raise ConfigError(f"launch: {error}") from None


def hosts_in(text: str, options: Sequence[str]) -> list[Host]:
    """The hosts in a text; each may be followed by its ranks, or by fields such as ``slots=4``.

    Raises:
        ValueError: names the word that is neither.
    """
    hosts: list[Host] = []
    for part in re.split(r"[,\n]", text):
        before = len(hosts)
        for word in "=".join(side.strip() for side in part.split("=")).split():
            if len(hosts) > before and ("=" in word or word.isdecimal()):
                hosts[-1] = _with_field(hosts[-1], word)
            else:
                hosts.append(_host(word, options))
    return hosts or [_host("", options)]


def _host(word: str, options: Sequence[str]) -> Host:
    found = HOST.fullmatch(word)
    if found is None or found[2].isdecimal():
        slurm = ' For a list of Slurm, give "$(scontrol show hostnames)".' * ("[" in word)
        raise ValueError(f"{word!r:.80}: expected a host, such as a, user@a or a:4.{slurm}")
    user, name, ranks = found.groups("")
    return Host(name.strip("[]"), user, int(ranks) if ranks else None, tuple(options))


def _with_field(host: Host, word: str) -> Host:
    """The host with what a field after its name says; a bare number is its slots."""
    name, _, value = word.rpartition("=")
    name = name.lower().replace("-", "_")
    is_count, has_count = re.fullmatch(COUNT, value), host.ranks and not host.is_default
    if name in ("", "slots", "count", "cpu") and is_count and not has_count:
        return replace(host, ranks=int(value), is_default=False)
    if name in ("max_slots", "slots_max") and value.isdecimal():
        return host if has_count else replace(host, ranks=int(value) or None, is_default=True)
    if name in ("user", "username", "user_name") and re.fullmatch(USER, value):
        return replace(host, user=value)
    if name == "port" and re.fullmatch(r"[1-9]\d{0,4}", value) and int(value) < 1 << 16:
        return replace(host, options=("-p", value, *host.options))  # ssh takes the first port
    raise ValueError(
        f"{word!r:.80}: after a host, expected one number of ranks from 1 to 9999 (4 or slots=4), "
        "max_slots=, user= or port=."
    )


def ranks_of(hosts: Sequence[Host], given: int | None) -> int:
    """The ranks of each node, from the hosts and ``--ranks``.

    Raises:
        ConfigError: if they name different numbers.
    """
    numbers = {(host.is_default and given) or host.ranks or given or 1 for host in hosts}
    numbers |= {given} if given else set()
    if len(numbers) > 1:
        raise ConfigError(
            "launch: expected equally many ranks on each node; the hosts and --ranks say "
            f"{' and '.join(map(str, sorted(numbers)))}."
        )
    return numbers.pop()


def read_hostfile(path: Path, options: Sequence[str] = ()) -> list[Host]:
    """The host of each node. Lines that repeat a bare name, as those of PBS, are one node's slots.

    Args:
        path: a file or a pipe.
        options: of ssh.

    Raises:
        ConfigError: names the file or the line that cannot be read.
    """
    try:
        with path.open(encoding="utf-8-sig") as file:
            text = file.read(LARGEST + 1)
    except UnicodeError:
        raise ConfigError(f"launch: {path}: expected a text in UTF-8.") from None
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


def for_one_machine(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables of an MPI job whose ranks all run where it is started."""
    kept = {k: v for k, v in environ.items() if not OF_ANOTHER_LAUNCHER.fullmatch(k)}
    return local_mpirun(environ) | kept


def for_another_host(environ: Mapping[str, str], another_user: bool) -> dict[str, str]:
    """The variables that travel through ssh."""
    return {
        name: value
        for name, value in for_one_machine(environ).items()
        if not (OF_THIS_HOST.fullmatch(name) or (another_user and name in OF_THIS_USER))
    }
