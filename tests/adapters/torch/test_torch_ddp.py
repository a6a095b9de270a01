"""``attach`` under torchrun and under mpirun; the checks are in ``programs/ddp_checks.py``."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from launch import HIDDEN, ROOT, launch

pytestmark = pytest.mark.slow

CHECKS = ROOT / "tests" / "programs" / "ddp_checks.py"
HABITS = ("allreduce_is_ddp", "loops_are_ddp", "nodes_differ_until_the_average")
AUTO = "auto_with_the_host_library_is_ddp"
ONE_ORDER = "nccl_waits_for_sync_batch_norm_if_ranks_may_differ"
WITHOUT_MPI = {"GOSSIP_TESTS_HIDDEN": " ".join((*HIDDEN, "horovod", "mpi4py"))}


def checked(
    folder: Path, launcher: str, ranks: int, *names: str, **settings: str
) -> dict[str, str]:
    """The result of each check."""
    folder.mkdir(exist_ok=True)
    environ = {f"GOSSIP_HVD_{name}": value for name, value in settings.items()}
    environ["GLOO_SOCKET_IFNAME"] = "lo"
    if launcher == "torchrun":
        environ |= WITHOUT_MPI
    done = launch(CHECKS, ranks, f"{folder}", *names, launcher=launcher, limit=120, environ=environ)
    assert done.code == 0, done.text
    assert "two libraries" not in done.text
    assert not done.left
    results = dict(line.split(": ", 1) for line in done.out.splitlines() if ": " in line)
    assert results.keys() >= set(names), done.text
    return results


@pytest.mark.release
def test_nodes_of_one_rank_have_the_bits_of_horovod(tmp_path: Path) -> None:
    names = ("bits", *HABITS, "compiled", "mistakes", "advice", "skipped_step_of_a_trial")
    names += ("broadcast_of_what_differs", "observed", "imports")
    ours = checked(tmp_path / "torchrun", "torchrun", 2, *names, NODE_SIZE="1")
    theirs = checked(
        tmp_path / "mpirun", "mpirun", 2, "bits", *HABITS, "skipped_steps", NODE_SIZE="1"
    )
    assert ours["bits"] == theirs["bits"]


def test_three_nodes_train_as_ddp_and_differ_until_they_are_averaged(tmp_path: Path) -> None:
    names = "allreduce_is_ddp", "nodes_differ_until_the_average", AUTO, ONE_ORDER
    checked(tmp_path, "torchrun", 3, *names, "clipped_short_steps_are_ddp", NODE_SIZE="1")


@pytest.mark.extended
def test_nodes_of_two_ranks(tmp_path: Path) -> None:
    names = (*HABITS, "several_models_and_sparse_gradients", "sharded", "checkpoints")
    names += ("skipped_steps", "late_step", AUTO)
    checked(tmp_path, "torchrun", 4, *names, "checkpoints_of_several_optimizers", NODE_SIZE="2")


@pytest.mark.release
def test_sites_of_unequal_size(tmp_path: Path) -> None:
    checked(tmp_path, "torchrun", 3, *HABITS, NODE_SIZE="1", SITES="0,1;2")


@pytest.mark.release
def test_the_self_test_needs_no_mpi() -> None:
    program = "import sys, gossip_hvd.cli; sys.exit(gossip_hvd.cli.main(['info', '--check']))"
    environ = {"GLOO_SOCKET_IFNAME": "lo", **WITHOUT_MPI}
    done = launch(program, 1, launcher="python", cold=True, limit=120, environ=environ)
    assert done.code == 0, done.text
    assert re.search(r"ok +torchrun: recipe sparse", done.out), done.text


FAILS_ONCE = """
import os, sys, torch, torch.distributed as dist
from gossip_hvd.torch import ddp

attempt, rank = os.environ["TORCHELASTIC_RESTART_COUNT"], int(os.environ["RANK"])
dist.init_process_group("gloo")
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


@pytest.mark.release
def test_a_failed_rank_ends_the_job_and_a_restart_resumes(tmp_path: Path) -> None:
    environ = {"PET_MAX_RESTARTS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    done = launch(FAILS_ONCE, 2, f"{tmp_path}", launcher="torchrun", limit=120, environ=environ)
    assert done.code == 0, done.text
    assert "ZeroDivisionError: the cause" in done.err
    assert "resumed after 1 and made 4" in done.out
    assert "addresses of the old ranks" not in done.err
    assert not done.left


@pytest.mark.release
def test_a_store_that_outlives_a_restart_is_named(tmp_path: Path) -> None:
    pytest.importorskip("torch", minversion="2.13")
    environ = {"PET_MAX_RESTARTS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    done = launch(CHECKS, 1, f"{tmp_path}", "imports", launcher="torchrun", environ=environ)
    assert done.code == 0, done.text
    assert done.err.count("addresses of the old ranks") == 1


WORKERS = """
import os, sys, time, torch, torch._dynamo, torch.distributed as dist, torch.multiprocessing as mp
from gossip_hvd.torch import ddp

def work(rank, case):
    if case == "stalls":
        os.environ.update(GOSSIP_HVD_STALL_TIMEOUT="5", GOSSIP_HVD_SHUTDOWN_TIMEOUT="5")
    dist.init_process_group("gloo", f"file://{sys.argv[1]}/{case}", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ddp.attach(model, optimizer)
    if rank and case == "raises":
        raise ZeroDivisionError("the cause")
    if (rank, case) in ((0, "raises"), (1, "stalls")):
        time.sleep(1000)
    model(torch.ones(2, 2)).sum().backward()
    optimizer.step()
    dist.destroy_process_group()
    if rank == 0:
        time.sleep(0.5)
        print("saved", flush=True)

if __name__ == "__main__":
    for case, how in (("ends", "fork"), ("stalls", "fork"), ("raises", "spawn")):
        try:
            mp.start_processes(work, (case,), 2, start_method=how)
        except (mp.ProcessRaisedException, mp.ProcessExitedException) as error:
            print(f"{case} failed: {error}", flush=True)
"""


@pytest.mark.release
def test_ranks_of_multiprocessing_end_in_every_case(tmp_path: Path) -> None:
    (program := tmp_path / "workers.py").write_text(WORKERS)
    how = {"launcher": "python", "cold": True, "environ": {"GLOO_SOCKET_IFNAME": "lo"}}
    done = launch(program, 1, f"{tmp_path}", **how)
    assert done.code == 0, done.text
    assert done.out.startswith("saved\nstalls failed"), done.text
    assert "waits for ranks [1] to broadcast DDP's buffers" in done.err
    assert "ZeroDivisionError: the cause" in done.text
    assert not done.left


BOTH = """
import sys, torch, torch.distributed as dist, gossip_hvd.torch as hvd

hvd.init(node_size=1)
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", rank=hvd.rank(), world_size=2)
model = torch.nn.Linear(2, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), method="none")
wrapper = torch.nn.parallel.DistributedDataParallel(model)
wrapper(torch.ones(2)).sum().backward()
optimizer.step()
dist.destroy_process_group()
"""


@pytest.mark.extended
def test_a_ddp_that_is_not_attached_is_named(tmp_path: Path) -> None:
    environ = {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(BOTH, 2, f"{tmp_path}", limit=120, environ=environ)
    assert done.code == 0, done.text
    assert done.text.count("two libraries average at once") == 1


TERMINATED = """
import os, signal, sys, time, torch, torch.distributed as dist
from gossip_hvd.torch import ddp

dist.init_process_group("gloo")
signal.signal(signal.SIGTERM, signal.SIG_IGN)

def run(folder, steps, resumes=False):
    torch.manual_seed(0)
    layers = torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    gossip = ddp.attach(model, optimizer, node_size=1)
    schedule, done = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99), 0
    torch.manual_seed(1 + dist.get_rank())
    if resumes:
        done, state = gossip.restore(folder).extra
        schedule.load_state_dict(state)
    elif folder:
        save = lambda: gossip.save_checkpoint(folder, extra=(done, schedule.state_dict()))
        ddp.on_terminate(save)
    try:
        while done < steps:
            if folder and not resumes and done >= 2:
                if (done, dist.get_rank()) == (2, 1):
                    os.kill(os.getpid(), signal.SIGTERM)
                time.sleep(0.1)
            optimizer.zero_grad()
            (model(torch.randn(3, 4)) - 1).square().mean().backward()
            optimizer.step()
            schedule.step()
            done += 1
    except SystemExit as error:
        assert error.code == 143
    ddp.shutdown()
    return done, [value.tolist() for value in model.state_dict().values()]

stopped, _ = run(sys.argv[1], 10**6)
assert run(sys.argv[1], stopped + 3, resumes=True) == run(None, stopped + 3)
print("resumed exactly")
dist.destroy_process_group()
"""


@pytest.mark.release
def test_a_job_that_sigterm_has_stopped_resumes_to_the_bit(tmp_path: Path) -> None:
    environ = {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(TERMINATED, 2, f"{tmp_path}", launcher="torchrun", limit=120, environ=environ)
    assert done.code == 0, done.text
    assert done.out.count("resumed exactly") == 2
