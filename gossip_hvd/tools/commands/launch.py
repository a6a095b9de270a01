"""``launch``: starts every node as a job of its own, so that the others train on if one is lost."""

from __future__ import annotations

import argparse
import secrets
import shlex
import shutil
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from gossip_hvd.anywhere.rendezvous.arrival import call_timeout
from gossip_hvd.anywhere.rendezvous.launching.hosts import Host, ranks_of, read_hostfile, read_hosts
from gossip_hvd.anywhere.rendezvous.launching.launch import Launch, Node, listed, settings_of
from gossip_hvd.anywhere.rendezvous.launching.secret import launch_secret
from gossip_hvd.anywhere.rendezvous.launching.sites import Member, Site, grouped
from gossip_hvd.anywhere.rendezvous.launching.survey import addresses, survey
from gossip_hvd.anywhere.sockets.connect import Address
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.environment import variables
from gossip_hvd.settings import PREFIX, VARIABLES, refuse_unknown, setting
from gossip_hvd.tools.commands.arguments import PROCESSES, home_path, whole
from gossip_hvd.topology import sites

NAME = "launch"
HELP = "start a program on several nodes that train on if one of them is lost"
EXAMPLE = "python -m gossip_hvd launch --hosts a,b,c --ranks 2 python train.py"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    where = parser.add_mutually_exclusive_group().add_argument
    where("-H", "--hosts", "--host", help="one for each node, such as a,user@b or a:4,b:4")
    where(
        "--hostfile",
        type=home_path,
        metavar="FILE",
        help="a host a line, such as: a slots=4. The formats of Open MPI, Horovod, MPICH, LSF, "
        "Grid Engine, PBS and Slurm are read, in UTF-8, with # comments",
    )
    add = parser.add_argument
    add("--sites", help="hosts that form one node, such as 'a1,a2;b1'; --hosts may be left out")
    add("--ranks", type=whole(most=PROCESSES), help="processes of each host (default 1)")
    add("--port", type=whole(most=65_535), help="of each host; by default a random one")
    add("--restart", type=whole(0), default=0, metavar="N", help="start a lost node again, N times")
    add("--join", metavar="JOB", help="join a running job, whose launch has printed this option")
    add("-p", "--ssh-port", type=whole(most=65_535), metavar="PORT", help="of ssh on all hosts")
    add("-i", "--ssh-identity-file", type=home_path, metavar="FILE", help="the private key for ssh")
    add("program", nargs=argparse.REMAINDER, help="the program and its arguments")


def run(given: argparse.Namespace) -> int:
    """Start all nodes, and wait for them; 0 if all have come to their end without an error."""
    refuse_unknown()
    program, hosts = _program(given), _hosts(given)
    job, running = (secrets.randbits(62), ()) if given.join is None else _running(given.join)
    declared = setting("SITES", None if given.sites is None else sites.read(given.sites))
    if setting("MEET"):
        raise ConfigError(
            f"launch: {PREFIX}MEET is for machines that you start yourself: unset it."
        )
    # Only sites may differ in size, so such hosts are a site each.
    is_flat = isinstance(declared, str) and len({ranks_of([h], given.ranks) for h in hosts}) == 1
    with variables({f"{PREFIX}SECRET": setting("SECRET") or launch_secret(job)}):
        if is_flat:
            nodes = _nodes(given, program, hosts, job, running)
        else:
            nodes = _sites(given, program, hosts, job, running, declared)
        return Launch(nodes, job, joins=bool(running)).run()


def _nodes(
    given: argparse.Namespace,
    program: list[str],
    hosts: list[Host],
    job: int,
    running: Sequence[Address],
) -> list[Node]:
    """A node on each host."""
    ranks = ranks_of(hosts, given.ranks)
    command = [*(["mpirun", "-np", f"{ranks}"] if ranks > 1 else []), *program]
    answers = survey(hosts, [program[0], command[0]])
    places = addresses(hosts, answers, given.port, running)
    if not running:
        _say_how_to_join(job, places, f"--hosts HOST --ranks {ranks}")
    nodes = []
    for i, (host, place) in enumerate(zip(hosts, places, strict=True)):
        others = [*running, *places[:i], *places[i + 1 :]]
        again = settings_of(job, i, NODES=listed([place]), JOIN=listed(others))
        first = again if running else settings_of(job, i, NODES=listed(places))
        nodes.append(Node(i, host, command, first, again, given.restart, [place] * ranks))
    return nodes


def _sites(
    given: argparse.Namespace,
    program: list[str],
    hosts: list[Host],
    job: int,
    running: Sequence[Address],
    declared: sites.Declared | str,
) -> list[Node]:
    """A node for each site; hosts and sites may differ in size."""
    ranks, since = [ranks_of([host], given.ranks) for host in hosts], time.monotonic()
    answers = survey(hosts, [program[0], "mpirun"])
    patience = call_timeout() + 2 * (time.monotonic() - since)
    groups = [[i] for i in range(len(hosts))]
    if not isinstance(declared, str):
        groups = grouped(declared, hosts, ranks, [answers[host].machine for host in hosts])
    places = addresses(hosts, answers, given.port, running)
    if not running:
        _say_how_to_join(job, places, "--sites HOST,HOST")
    members = [
        Member(host, (place,) * count)
        for host, count, place in zip(hosts, ranks, places, strict=True)
    ]
    every = [[members[i] for i in group] for group in groups]
    return [
        Site(i, every, program, job, running, given.restart, patience) for i in range(len(every))
    ]


def _say_how_to_join(job: int, places: Sequence[Address], where: str) -> None:
    print(
        "gossip_hvd: a node joins this job with: python -m gossip_hvd launch --join "
        f"{shlex.quote(f'{job}@{listed(places)}')} {where} …",
        file=sys.stderr,
    )


def _program(given: argparse.Namespace) -> list[str]:
    words: list[str] = given.program[1:] if given.program[:1] == ["--"] else given.program
    if not words:
        raise ConfigError("launch: give a program, such as `python train.py`.")
    # `--hosts a, b python train.py`: the shell has made the second host the program.
    if (given.hosts or "").endswith(",") and not shutil.which(words[0]):
        raise ConfigError(
            f"launch --hosts {given.hosts} {words[0]}: expected no blank after a comma, or quotes "
            "around all hosts."
        )
    return words


def _hosts(given: argparse.Namespace) -> list[Host]:
    options = [] if given.ssh_port is None else ["-p", f"{given.ssh_port}"]
    options += [] if given.ssh_identity_file is None else ["-i", f"{given.ssh_identity_file}"]
    if given.hostfile:
        return read_hostfile(given.hostfile, options)
    if given.hosts is None and (given.sites is None or isinstance(sites.read(given.sites), str)):
        raise ConfigError("launch: name the hosts by --hosts, --hostfile or --sites.")
    return read_hosts(
        given.sites.replace(";", ",") if given.hosts is None else given.hosts, options
    )


def _running(text: str) -> tuple[int, Sequence[Address]]:
    """The number of a running job, and where its nodes listen."""
    job, _, places = text.partition("@")
    with suppress(ValueError):
        if job.strip().isdecimal():
            return VARIABLES["JOB"].parse(job.strip()), VARIABLES["JOIN"].parse(places)
    raise ConfigError(
        f"launch --join {text}: expected what the job's own launch has printed, such as "
        "123@a:20000,b:20000."
    )
