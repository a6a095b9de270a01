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


def test_sites_of_unequal_size(tmp_path: Path) -> None:
    checked(tmp_path, "torchrun", 3, *HABITS, NODE_SIZE="1", SITES="0,1;2")


FAILS_ONCE = """
import os, sys, torch, torch.distributed as dist
from gossip_hvd.torch import ddp

attempt, rank = os.environ["TORCHELASTIC_RESTART_COUNT"], int(os.environ["RANK"])
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store{attempt}", rank=rank, world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
gossip = ddp.attach(model, optimizer, node_size=1)
found = gossip.restore(f"{sys.argv[1]}/saved")
for step in range(found.extra + 1 if found else 0, 4):
    if (attempt, rank, step) == ("0", 1, 2):
        raise ZeroDivisionError("the cause")
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    gossip.save_checkpoint(f"{sys.argv[1]}/saved", extra=step)
if rank == 0:
    print("resumed after", found.extra, "and made", gossip.round)
dist.destroy_process_group()
"""


def test_a_failed_rank_ends_the_job_and_a_restart_resumes(tmp_path: Path) -> None:
    environ = {"PET_MAX_RESTARTS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    done = launch(FAILS_ONCE, 2, f"{tmp_path}", launcher="torchrun", limit=120, environ=environ)
    assert done.code == 0, done.text
    assert "ZeroDivisionError: the cause" in done.err
    assert "resumed after 1 and made 4" in done.out
    assert not done.left
