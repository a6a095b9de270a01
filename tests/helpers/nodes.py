"""Jobs with several nodes on this machine that continue if a node is lost."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import warm
from launch import Outcome, launch

COMMAND = "import sys; from gossip_hvd.cli import main; sys.exit(main(sys.argv[1:]))"


def train(
    program: list[str],
    *options: str,
    nodes: int = 3,
    lost: int = 1,
    limit: float = 60.0,
    environ: Mapping[str, str] | None = None,
) -> Outcome:
    """Run a program by ``python -m gossip_hvd launch``; it must end well and leave no process.

    Args:
        program: arguments of Python.
        options: of ``launch``, such as ``"--restart", "1"``.
        nodes: the number of nodes.
        lost: how many of them are missing at the end.
        limit: see ``launch.launch``.
        environ: see ``launch.launch``.
    """
    hosts = ["--hosts", ",".join(["localhost"] * nodes)]
    environ = environ or {}
    adapter = warm.adapter_of(program[1] if program[0] == "-c" else Path(program[0]), environ)
    command = ["launch", *options, *hosts, *warm.python(adapter, environ), *program]
    outcome = launch(COMMAND, 1, *command, launcher="python", limit=limit, environ=environ)
    assert outcome.code == (3 if lost else 0), outcome.text
    assert not lost or f"without {lost} of its {nodes} nodes" in outcome.err.splitlines()[-1]
    assert not outcome.left
    return outcome


def train_and_return(program: list[str], limit: float, environ: Mapping[str, str]) -> None:
    """Run a program that kills node 1 of 3; it must join again, and all print the same result."""
    outcome = train(program, "--restart", "1", lost=0, limit=limit, environ=environ)
    assert "rank 1 was lost. Training continues on 2 nodes from round " in outcome.err
    assert "rank 3 has joined. Training continues on 3 nodes from round " in outcome.err
    lines = sorted(outcome.out.splitlines())
    assert [line.partition(":")[0] for line in lines] == [f"rank {i} of 3" for i in range(3)]
    assert len({line.partition(":")[2] for line in lines}) == 1, outcome.out
