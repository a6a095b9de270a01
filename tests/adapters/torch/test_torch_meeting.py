"""Machines that start their own jobs and meet by address; here all are on this host."""

from __future__ import annotations

import importlib.util
import json
import shutil
import sys

import pytest
from launch import PROGRAMS, launch
from machines import Machines, warm_python, warm_torchrun
from repeats import soak_only

pytestmark = pytest.mark.slow

JOB = PROGRAMS / "meeting_job.py"


def job(**options):
    return JOB, json.dumps(options)


@pytest.mark.extended
def test_the_first_machine_is_lost_and_returns_and_all_resume_without_a_shared_disk(tmp_path):
    program = job(recipe="sparse", compression_ratio=20, until_return=True)
    with Machines(tmp_path, ON_NODE_LOSS="continue") as machines:
        a = machines.start("a", *warm_python(), *program)
        a.wait_for("waiting for 1 more of 2 machines")
        other = job(recipe="sparse", compression_ratio=20, until_return=True, seed=1)
        b = machines.start("b", *warm_torchrun(2), *other)
        b.wait_for("trains: 3 ranks")
        begins = a.lines("begins") + b.lines("begins")
        assert [line.split()[2:5:2] for line in begins] == [[f"{r}", "3"] for r in range(3)]
        assert len({line.split()[-1] for line in begins}) == 1, "the starting weights differ"
        a.kill()
        b.wait_for("trains: 2 ranks")
        wrong = job(recipe="sparse", compression_ratio=20, until_return=True, width=7)
        assert "another model" in machines.start("a", *warm_python(), *wrong).ends(well=False).text
        b.wait_for("says: the running job has another model")
        again = machines.start("a", *warm_python(), *program).ends()
        b.ends()
        (line,) = again.lines("begins: rank 0 of 3 at ")
        assert f"at step {line.split()[6]}," in again.text
        (end,) = set(again.lines("ends") + b.lines("ends"))
        assert "equal" not in b.text + a.text
        saved = int(end.split()[2].rstrip(",")) + 1
        # Each has saved its own file only, and now they have other numbers of ranks.
        program = job(recipe="sparse", compression_ratio=20, steps=saved + 2)
        b = machines.start("b", *warm_python(), *program)
        a = machines.start("a", *warm_python(), *program)
        assert all(f" at {saved} with " in one.ends().text for one in (a, b))


LOST_DISK = """
import quick_torch, shutil, torch
from gossip_hvd.errors import CheckpointError
from gossip_hvd.job import session
from gossip_hvd.torch import ddp

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
gossip = ddp.attach(model, optimizer)
torch.nn.init.constant_(model.weight, 2.0 + 3 * ddp.rank())
gossip.save_checkpoint("saved", extra=ddp.rank())
if ddp.rank() == 0:
    shutil.rmtree("saved")
try:
    found = gossip.restore("saved")
except CheckpointError as error:
    print("refused:", error)
    found = gossip.restore("saved", merge=True)
print("ends:", model.weight.item(), found.extra)
"""


@pytest.mark.release
@pytest.mark.parametrize("on_loss", ["continue", "abort"])
def test_a_restore_goes_on_without_the_first_machines_disk(tmp_path, on_loss):
    with Machines(tmp_path, ON_NODE_LOSS=on_loss) as machines:
        for one in [machines.start(name, *warm_python(), "-c", LOST_DISK) for name in "ab"]:
            assert one.ends().lines("ends") == ["ends: 5.0 1"]
            assert "no machine has node0000.safetensors of saved/checkpoint-000000" in one.text
            refused = "no machine has node0000.safetensors. With merge=True" in one.text
            assert refused == (on_loss == "abort")


@pytest.mark.release
def test_without_fault_tolerance_the_bits_are_those_of_one_torchrun(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    environ = {"GOSSIP_HVD_NODE_SIZE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    whole = launch(JOB, 2, job()[1], launcher="torchrun", limit=120, environ=environ)
    assert whole.code == 0, whole.text
    with Machines(tmp_path, ON_NODE_LOSS="abort") as machines:
        both = [machines.start(name, *warm_python(), *job()) for name in "ab"]
        (end,) = {line for one in both for line in one.ends().lines("ends")}
    assert end in whole.out


@pytest.mark.release
def test_equal_batches_are_named(tmp_path):
    with Machines(tmp_path) as machines:
        both = [machines.start(name, *warm_torchrun(1), *job(careless=True)) for name in "ab"]
        said = "".join(one.ends().text for one in both)
        assert "machines 0 and 1 have computed equal gradients" in said


@pytest.mark.release
@pytest.mark.parametrize("package", ["transformers", *soak_only("lightning")])
def test_a_trainer_divides_each_epoch_among_machines_of_different_sizes(tmp_path, package):
    if not importlib.util.find_spec(package):
        pytest.skip(f"{package} is not installed")
    program, environ = (PROGRAMS / "meeting_trainers.py", package), {"USE_TF": "0"}
    with Machines(tmp_path) as machines:
        both = [
            machines.start(name, *warm_torchrun(ranks, package), *program, environ=environ)
            for name, ranks in (("a", 2), ("b", 1))
        ]
        lines = [line for one in both for line in one.ends(limit=120).lines("ends: ")]
        weights, seen = zip(*(json.loads(line.partition(" ")[2]) for line in lines), strict=True)
        assert weights == weights[:1] * 3
        first, second = (
            [i for one in seen for i in one[part]] for part in (slice(8), slice(8, 99))
        )
        assert sorted(first) == sorted(second) == [*range(24)]
        assert first != second
        assert not any("same batches" in one.text for one in both)


@pytest.mark.release
def test_another_model_at_the_start_is_named_on_both_sides(tmp_path):
    widths = 5, 6
    with Machines(tmp_path) as machines:
        both = [machines.start(f"{width}", *warm_python(), *job(width=width)) for width in widths]
        for one in both:
            assert all(f"({width}" in one.ends(well=False).text for width in widths), one.text


@pytest.mark.release
def test_ddp_is_left_alone_where_no_round_overlaps_with_backward(tmp_path):
    with Machines(tmp_path, ON_NODE_LOSS="abort") as machines:
        program = PROGRAMS / "kept_ddp_checks.py"
        both = [
            machines.start(name, *warm_torchrun(n), program) for name, n in (("a", 2), ("b", 1))
        ]
        assert all("lacks the private name '_renamed'" in one.ends().text for one in both)
        assert not any("two libraries" in one.text for one in both)


SHARDED = """
import os, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from gossip_hvd.torch import ddp

dist.init_process_group("gloo")
torch.manual_seed(ddp.rank() // 2)
model = fully_shard(torch.nn.Linear(4, 4, bias=False), mesh=ddp.node_mesh())
optimizer = torch.optim.SGD(model.parameters(), 1.0)
gossip = ddp.attach(model, optimizer)
before = model.weight.full_tensor().detach()
model(torch.full((1, 4), float(ddp.rank()))).sum().backward()
optimizer.step()
gossip.average_parameters()
torch.testing.assert_close(model.weight.full_tensor(), before - 1.5)
os.write(1, f"ends: {before.sum()}\\n".encode())
dist.destroy_process_group()
"""


@pytest.mark.release
def test_a_sharded_model_without_fault_tolerance(tmp_path):
    (tmp_path / "sharded.py").write_text(SHARDED)
    with Machines(tmp_path, ON_NODE_LOSS="abort") as machines:
        both = [machines.start(name, *warm_torchrun(2), "../sharded.py") for name in "ab"]
        ends = [line for one in both for line in one.ends().lines("ends")]
    assert ends == ends[:1] * 4


HOROVOD = """
import quick_torch, sys, torch
import gossip_hvd.torch as hvd

hvd.init()
weight = torch.nn.Parameter(torch.full((5,), 7.0 + hvd.rank()))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), [("weight", weight)])
hvd.broadcast_parameters([weight], root_rank=0)
for _ in range(3):
    optimizer.zero_grad()
    (weight.sum() * hvd.rank()).backward()
    optimizer.step()
optimizer.gossip.average_parameters()
total = hvd.allreduce(torch.tensor(hvd.rank()), op=hvd.Sum)
# A single write keeps the lines of two ranks apart; an unbuffered print makes two.
sys.stdout.write(f"ends: {hvd.size()} ranks, {hvd.nodes()} nodes, {total}, {weight[0]:.4f}\\n")
sys.stdout.flush()
"""


@pytest.mark.release
@pytest.mark.parametrize("on_loss", ["continue", *soak_only("abort")])
def test_a_horovod_script_on_machines_of_different_sizes(tmp_path, on_loss):
    pytest.importorskip("horovod")
    mpirun = shutil.which("mpirun"), "--bind-to", "none", "-np", "2"
    with Machines(tmp_path, ON_NODE_LOSS=on_loss) as machines:
        environ = {"OMPI_MCA_rmaps_base_oversubscribe": "1"}
        a = machines.start("a", *mpirun, sys.executable, "-c", HOROVOD, environ=environ)
        b = machines.start("b", sys.executable, "-c", HOROVOD)
        # The mean gradient over all three ranks is 1.
        assert (
            a.ends().lines("ends") + b.ends().lines("ends")
            == ["ends: 3 ranks, 2 nodes, 3, 4.0000"] * 3
        )


ALONE = """
import copy, torch
from gossip_hvd.torch import ddp

plain = torch.nn.Linear(40, 40)
models = [plain, copy.deepcopy(plain)]
optimizers = [torch.optim.AdamW(model.parameters()) for model in models]
gossip = ddp.attach(models[1], optimizers[1], recipe="sparse")
for step in gossip.steps(4):
    inputs = torch.randn(3, 40)
    for model, optimizer in zip(models, optimizers):
        optimizer.zero_grad()
        model(inputs).square().sum().backward()
        optimizer.step()
gossip.save_checkpoint("saved")
gossip.average_parameters()
print("ends:", ddp.size(), torch.equal(*(model.weight for model in models)))
"""


@pytest.mark.release
def test_alone_attach_changes_nothing(tmp_path):
    with Machines(tmp_path) as machines:
        alone = machines.start("alone", sys.executable, "-c", ALONE, MEET="")
        both = [machines.start(name, sys.executable, "-c", ALONE) for name in "ab"]
        assert alone.ends().lines("ends") == ["ends: 1 True"]
        assert [one.ends().lines("ends") for one in both] == [["ends: 2 False"]] * 2
