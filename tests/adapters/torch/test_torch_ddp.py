"""``attach`` under torchrun and under mpirun; the checks are in ``programs/ddp_checks.py``."""

from __future__ import annotations

from pathlib import Path

import pytest
from launch import ROOT, launch

pytestmark = pytest.mark.slow

CHECKS = ROOT / "tests" / "programs" / "ddp_checks.py"
HABITS = ("allreduce_is_ddp", "nodes_differ_until_the_average")


def checked(
    folder: Path, launcher: str, ranks: int, *names: str, **settings: str
) -> dict[str, str]:
    """The result of each check."""
    folder.mkdir(exist_ok=True)
    environ = {f"GOSSIP_HVD_{name}": value for name, value in settings.items()}
    environ["GLOO_SOCKET_IFNAME"] = "lo"
    done = launch(CHECKS, ranks, f"{folder}", *names, launcher=launcher, limit=120, environ=environ)
    assert done.code == 0, done.text
    assert "two libraries" not in done.text
    assert not done.left
    results = dict(line.split(": ", 1) for line in done.out.splitlines() if ": " in line)
    assert results.keys() >= set(names), done.text
    return results


def test_nodes_of_one_rank_have_the_bits_of_horovod(tmp_path: Path) -> None:
    names = ("bits", *HABITS, "compiled", "mistakes", "observed", "imports")
    ours = checked(tmp_path / "torchrun", "torchrun", 2, *names, NODE_SIZE="1")
    theirs = checked(tmp_path / "mpirun", "mpirun", 2, "bits", *HABITS, NODE_SIZE="1")
    assert ours["bits"] == theirs["bits"]


def test_nodes_of_two_ranks(tmp_path: Path) -> None:
    names = (*HABITS, "several_models_and_sparse_gradients", "sharded", "checkpoints")
    checked(tmp_path, "torchrun", 4, *names, NODE_SIZE="2")
