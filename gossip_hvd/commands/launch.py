"""``launch``: starts every node as a job of its own, so that the others train on if one is lost."""

from __future__ import annotations

import argparse
import secrets
import shlex
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress

from gossip_hvd.commands.arguments import PROCESSES, home_path, whole
from gossip_hvd.elastic.launching.hosts import Host, ranks_of, read_hostfile, read_hosts
from gossip_hvd.elastic.launching.launch import Launch, Node
from gossip_hvd.elastic.launching.survey import addresses, survey
from gossip_hvd.elastic.transport.connect import Address
from gossip_hvd.errors import ConfigError
from gossip_hvd.settings import PREFIX, VARIABLES, refuse_unknown

NAME = "launch"
HELP = "start a program on several nodes that train on if one of them is lost"
EXAMPLE = "python -m gossip_hvd launch --hosts a,b,c --ranks 2 python train.py"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    where = parser.add_mutually_exclusive_group(required=True).add_argument
    where("-H", "--hosts", "--host", help="one for each node, such as a,user@b or a:4,b:4")
    where("--hostfile", type=home_path, metavar="FILE", help="a host a line, such as: a slots=4")
    add = parser.add_argument
    add("--ranks", type=whole(most=PROCESSES), help="processes of each node (default 1)")
    add("--port", type=whole(most=65_535), help="the first port; by default a random one")
    add("--restart", type=whole(0), default=0, metavar="N", help="start a lost node again, N times")
    add("--join", metavar="JOB", help="join a running job, whose launch has printed this option")
    add("-p", "--ssh-port", type=whole(most=65_535), metavar="PORT", help="of ssh on all hosts")
    add("-i", "--ssh-identity-file", type=home_path, metavar="FILE", help="the private key for ssh")
    add("program", nargs=argparse.REMAINDER, help="the program and its arguments")


def run(given: argparse.Namespace) -> int:
    """Start all nodes, and wait for them; 0 if all have come to their end without an error."""
    refuse_unknown()
    program, hosts = _program(given), _hosts(given)
    ranks = ranks_of(hosts, given.ranks)
    job, running = (secrets.randbits(62), ()) if given.join is None else _running(given.join)
    command = [*(["mpirun", "-np", f"{ranks}"] if ranks > 1 else []), *program]
    answers = survey(hosts, [program[0], command[0]])
    places = addresses(hosts, answers, ranks, given.port, running)
    if not running:
        print(
            "gossip_hvd: a node joins this job with: python -m gossip_hvd launch --join "
            f"{shlex.quote(f'{job}@{_listed(places)}')} --hosts HOST --ranks {ranks} …",
            file=sys.stderr,
        )
    nodes = []
    for i, (host, place) in enumerate(zip(hosts, places, strict=True)):
        others = [*running, *places[:i], *places[i + 1 :]]
        again = _settings(job, i, NODES=_listed([place]), JOIN=_listed(others))
        first = again if running else _settings(job, i, NODES=_listed(places))
        of_ranks = [(place[0], place[1] + rank) for rank in range(ranks)]
        nodes.append(Node(i, host, command, first, again, given.restart, of_ranks))
    return Launch(nodes, job, joins=bool(running)).run()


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
    return read_hosts(given.hosts, options)


def _running(text: str) -> tuple[int, Sequence[Address]]:
    """The number of a running job, and where its nodes listen."""
    job, _, places = text.partition("@")
    with suppress(ValueError):
        return VARIABLES["JOB"].parse(job), VARIABLES["JOIN"].parse(places)
    raise ConfigError(
        f"launch --join {text}: expected what the job's own launch has printed, such as "
        "123@a:20000,b:20000."
    )


def _settings(job: int, node: int, **more: str) -> dict[str, str]:
    named = {"ON_NODE_LOSS": "continue", "JOB": f"{job}", "NODE": f"{node}", **more}
    return {PREFIX + name: value for name, value in named.items()}


def _listed(places: Sequence[Address]) -> str:
    return ",".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in places
    )
