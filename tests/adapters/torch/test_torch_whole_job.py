"""A script without a trainer, on machines that meet: its start, its operations and a return."""

from __future__ import annotations

import sys
import uuid

import pytest
import warm
from launch import environment
from machines import Machines

pytestmark = pytest.mark.slow

HEAD = """
import os, signal, sys, time, torch
from gossip_hvd.errors import ConfigError, OperationError
from gossip_hvd.torch import ddp

name = sys.argv[1]
torch.manual_seed(len(sys.argv))
model = torch.nn.Linear(3, 1)


def step(optimizer):
    optimizer.zero_grad()
    model(torch.randn(4, 3)).square().mean().backward()
    optimizer.step()
"""


def start(machines, name, program, *more):
    command = *warm.python("torch", {}), "-c", HEAD + program, name, *more
    started = machines.start(name, *command, environ=environment(uuid.uuid4().hex))
    started.wait_for("gossip_hvd: ")
    return started


OPERATIONS = """
import pytest
number = ddp.rank() + 1
assert ddp.is_main_process() == (name == "a")
assert [ddp.all_reduce(number, op) for op in ("sum", "mean", "min", "max")] == [3, 1.5, 1, 2]
assert ddp.all_reduce(2**60 + number) == 2**61 + 3
halves = torch.full((2, 3), number, dtype=torch.bfloat16).t()
assert ddp.all_reduce(halves, "mean") is halves and halves.unique().tolist() == [1.5]
assert ddp.broadcast({"run": name, "seen": {number}}) == {"run": "a", "seen": {1}}
tensor = torch.tensor([number])
assert ddp.broadcast(tensor, root_rank=1) is tensor and tensor.item() == 2
with pytest.raises(OperationError, match="has the number 5"):
    ddp.broadcast(0, root_rank=5)
with pytest.raises(ConfigError, match="mean of a tensor of torch.int64"):
    ddp.all_reduce(tensor, "mean")
ddp.barrier()
if name == "a":
    os.kill(os.getpid(), signal.SIGKILL)
assert (ddp.broadcast(name), ddp.all_reduce(4.0, "mean")) == ("b", 4.0)
assert ddp.is_main_process() and ddp.rank() == 1
"""


@pytest.mark.extended
def test_operations_span_all_machines_and_the_main_process_passes_to_a_survivor(tmp_path):
    with Machines(tmp_path) as machines:
        a, b = [start(machines, name, OPERATIONS) for name in "ab"]
        b.ends()
        assert a.ends(well=False).process.returncode == -9


LOADED_BEFORE = """
optimizer = torch.optim.SGD(model.parameters(), 0.1)  # It counts no steps.
torch.nn.init.constant_(model.weight, 7.0 if name == "b" else 0.0)
gossip = ddp.attach(model, optimizer, recipe="sparse")
steps = gossip.steps(5, start=3 if name == "b" else 0)
print("begins:", steps.start, model.weight.unique().tolist())
for _ in steps:
    step(optimizer)
gossip.average_parameters()
print("ends:", model.weight.tolist())
"""


@pytest.mark.extended
def test_weights_that_one_machine_has_loaded_before_attach_survive_its_broadcast(tmp_path):
    with Machines(tmp_path) as machines:
        a, b = [one.ends() for one in [start(machines, name, LOADED_BEFORE) for name in "ab"]]
    assert a.lines("begins") == b.lines("begins") == ["begins: 3 [7.0]"]
    assert a.lines("ends") == b.lines("ends")


BROADCAST_AFTER_LOADING = """
gossip = ddp.attach(model, optimizer := torch.optim.Adam(model.parameters()), recipe="sparse")
if name == "b":
    model.load_state_dict({"weight": torch.full((1, 3), 7.0), "bias": torch.ones(1)})
gossip.broadcast_parameters()
gossip.broadcast_parameters()
steps = gossip.steps(5, start=3 if name == "b" else 0)
print("begins:", steps.start, model.weight.unique().tolist())
for _ in steps:
    step(optimizer)
print("ends")
"""


@pytest.mark.release
def test_weights_of_the_furthest_machine_survive_the_scripts_own_broadcast(tmp_path):
    with Machines(tmp_path) as machines:
        started = [start(machines, name, BROADCAST_AFTER_LOADING) for name in "ab"]
        for one in [one.ends() for one in started]:
            assert one.lines("begins") == ["begins: 3 [7.0]"]
            assert one.text.count("were never made one model") == 1


ONLY_WEIGHTS = """
def load():
    if name in "LOADERS":
        model.load_state_dict({"weight": torch.full((1, 3), 7.0), "bias": torch.ones(1)})

optimizer = torch.optim.AdamW(model.parameters())
START
print("begins:", model.weight.unique().tolist())
step(optimizer)
print("trained")
"""

ATTACH = "gossip = ddp.attach(model, optimizer)"

DDP_ON_B = f"""
if name == "b":
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    model = torch.nn.parallel.DistributedDataParallel(model)
{ATTACH}
model = getattr(model, "module", model)
"""

OWN_SEED = "torch.manual_seed(ord(name)); model.reset_parameters()\n"

HOROVOD = """
import gossip_hvd.torch as hvd
hvd.init()
load()
hvd.broadcast_parameters(model.named_parameters(), root_rank=0)
"""

STARTS = {
    "before attach": f"load(); {ATTACH}",
    "before a broadcast": f"{ATTACH}; load(); gossip.broadcast_parameters()",
    "only the second has DDP": f"load()\n{DDP_ON_B}",
    "horovod": HOROVOD,
}


def start_by(machines, how, loaders):
    if "hvd" in how:
        pytest.importorskip("horovod")
    program = ONLY_WEIGHTS.replace("START", how).replace("LOADERS", loaders)
    return [start(machines, name, program) for name in "ab"]


@pytest.mark.release
@pytest.mark.parametrize("how", STARTS)
def test_a_start_that_would_discard_loaded_weights_is_refused(tmp_path, how):
    with Machines(tmp_path) as machines:
        for one in start_by(machines, STARTS[how], "b"):
            assert "has loaded weights, and would lose them" in one.ends(well=False).text
            assert not one.lines("trained")


@pytest.mark.release
@pytest.mark.parametrize("how", STARTS)
def test_weights_that_only_the_first_machine_loads_reach_all(tmp_path, how):
    with Machines(tmp_path) as machines:
        for one in start_by(machines, STARTS[how], "a"):
            assert one.ends().lines("begins") == ["begins: [7.0]"]


NOTHING_IS_LOST = {
    "equal weights": "if name == 'b': model.load_state_dict(model.state_dict())\n" + ATTACH,
    "equal weights under horovod": HOROVOD.replace(
        "load()", "if name == 'b': model.load_state_dict(model.state_dict())"
    ),
    "only one machine has DDP": OWN_SEED + DDP_ON_B,
    "the second is the root": f"{OWN_SEED}{ATTACH}; load(); gossip.broadcast_parameters(1)",
}


@pytest.mark.release
@pytest.mark.parametrize("how", NOTHING_IS_LOST)
def test_writes_to_the_weights_that_are_no_checkpoint_are_not_refused(tmp_path, how):
    with Machines(tmp_path) as machines:
        for one in start_by(machines, NOTHING_IS_LOST[how], "b" * ("root" in how)):
            assert one.ends().lines("trained")


@pytest.mark.release
@pytest.mark.parametrize("how", ["before attach", "horovod"])
def test_a_machine_warns_if_it_cannot_tell_whether_its_replaced_weights_were_trained(tmp_path, how):
    with Machines(tmp_path) as machines:
        a, b = [one.ends() for one in start_by(machines, OWN_SEED + STARTS[how], "")]
    assert [one.text.count("has got those of rank 0") for one in (a, b)] == [0, 1]


ELASTIC = f"""{OWN_SEED}{HOROVOD}
if name == "b" and AGAIN:
    torch.nn.init.constant_(model.weight, 7.0), torch.nn.init.ones_(model.bias)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
hvd.elastic.TorchState(model, optimizer, epoch=2 * (name == "b")).sync()
"""


@pytest.mark.extended
def test_the_furthest_machine_does_not_pass_on_weights_that_a_broadcast_has_given_it(tmp_path):
    with Machines(tmp_path) as machines:
        for one in start_by(machines, ELASTIC.replace("AGAIN", "False"), ""):
            assert "from rank 0 has discarded its weights" in one.ends(well=False).text


@pytest.mark.extended
def test_the_furthest_machine_passes_on_what_it_has_loaded_after_a_broadcast(tmp_path):
    with Machines(tmp_path) as machines:
        for one in start_by(machines, ELASTIC.replace("AGAIN", "True"), ""):
            assert one.ends().lines("begins") == ["begins: [7.0]"]


ATTACHED_AND_ELASTIC = f"""{OWN_SEED}
import gossip_hvd.torch as hvd
hvd.init()
if name == "b":
    torch.nn.init.constant_(model.weight, 7.0)
{ATTACH}
hvd.elastic.TorchState(model, optimizer, epoch=2 * (name == "b")).sync()
"""


@pytest.mark.extended
def test_an_elastic_state_gets_the_weights_that_attach_has_replaced(tmp_path):
    with Machines(tmp_path) as machines:
        for one in start_by(machines, ATTACHED_AND_ELASTIC, "b"):
            assert one.ends().lines("begins") == ["begins: [7.0]"]


OPTIMIZER_OF_RANK_0 = """
import gossip_hvd.torch as hvd, pytest
hvd.init()
for _ in range(3 if name == "b" else 0):
    step(optimizer)
with pytest.raises(ConfigError, match="would discard the training that"):
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
step(optimizer)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)
"""


@pytest.mark.extended
def test_a_broadcast_of_an_optimizer_that_is_behind_is_refused_or_named(tmp_path):
    with Machines(tmp_path) as machines:
        a, _ = [one.ends() for one in start_by(machines, OPTIMIZER_OF_RANK_0, "")]
    assert "has taken 4 steps, and that of rank 0 on " in a.text
    assert "It replaces the newer one." in a.text


UNEQUAL_BATCHES = """
from accelerate import Accelerator
from gossip_hvd.torch.accelerate import MachineSampler, attach
accelerator, data = Accelerator(cpu=True), range(64)
loader = torch.utils.data.DataLoader(data, 8 if name == "a" else 16, sampler=MachineSampler(data))
test = torch.utils.data.DataLoader(data, 32, sampler=MachineSampler(data, shuffle=False))
adam = torch.optim.Adam(model.parameters())
model, optimizer, *_ = accelerator.prepare(model, adam, test, loader)
attach(accelerator, model, optimizer)
"""


@pytest.mark.extended
def test_a_machine_sampler_with_unequal_batches_is_refused(tmp_path):
    pytest.importorskip("accelerate")
    with Machines(tmp_path) as machines:
        for one in [start(machines, name, UNEQUAL_BATCHES) for name in "ab"]:
            assert "ranks have [8, 16] samples in a step" in one.ends(well=False).text


WITHOUT_STEPS = """
optimizer = torch.optim.KIND
for _ in range(3 if name == "b" else 0):
    step(optimizer)
ddp.attach(model, optimizer)
step(optimizer)
print("trained")
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("Adam(model.parameters())", "has resumed at step 3,"),
        ("SGD(model.parameters(), 0.1, momentum=0.9)", "has resumed,"),
    ],
)
def test_a_loop_that_cannot_be_told_its_step_is_refused_if_only_one_machine_resumes(
    tmp_path, kind, message
):
    with Machines(tmp_path) as machines:
        a, b = [start(machines, name, WITHOUT_STEPS.replace("KIND", kind)) for name in "ab"]
        for one in (a, b):
            assert message in one.ends(well=False).text
            assert not one.lines("trained")


@pytest.mark.extended
def test_an_optimizer_that_nothing_attaches_is_named(tmp_path):
    program = "sgd = torch.optim.SGD(model.parameters(), 0.1)\nfor _ in range(4): step(sgd)"
    with Machines(tmp_path) as machines:
        command = "-c", "import quick_torch" + HEAD + program, "a"
        alone = machines.start("a", sys.executable, *command).ends()
    assert alone.text.count("this SGD trains on this machine alone") == 1


BY_CHECKPOINTS = """
optimizer = torch.optim.Adam(model.parameters())
gossip = ddp.attach(model, optimizer, recipe="sparse", compression_ratio=20)
print("run:", ddp.broadcast(os.getpid(), root_rank=1), ddp.all_reduce(1))
found = gossip.restore("saved")
first = found.extra + 1 if found else 0
for epoch in range(first, 10_000):
    for _ in range(3):
        step(optimizer)
    if name == "a" and epoch == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    print("epoch", epoch, flush=True)
    time.sleep(0.1)
    if ddp.all_reduce(first and epoch > first, "max"):
        break
    gossip.save_checkpoint("best")
    gossip.save_checkpoint("saved", extra=epoch)
gossip.average_parameters()
print("ends:", epoch, int(optimizer.state[model.weight]["step"]), model.weight.tolist())
"""


@pytest.mark.release
def test_a_machine_returns_at_a_checkpoint_of_a_loop_without_steps(tmp_path):
    with Machines(tmp_path, ON_NODE_LOSS="continue") as machines:
        a, b = [start(machines, name, BY_CHECKPOINTS) for name in "ab"]
        a.ends(well=False)
        b.wait_for("epoch 4")
        again = start(machines, "a", BY_CHECKPOINTS, "another seed").ends()
        (end,) = again.lines("ends")
        assert b.ends().lines("ends") == [end]
    assert again.lines("run:") == b.lines("run:") == a.lines("run:")
    _, epoch, steps, *_ = end.split()
    assert int(steps) == 3 * (int(epoch) + 1) > 15


@pytest.mark.release
def test_a_machine_that_would_miss_a_collective_after_the_checkpoint_is_refused(tmp_path):
    saves = '    gossip.save_checkpoint("saved", extra=epoch)\n'
    program = BY_CHECKPOINTS.replace(saves, saves + "    ddp.barrier()\n")
    with Machines(tmp_path, ON_NODE_LOSS="continue") as machines:
        a, b = [start(machines, name, program) for name in "ab"]
        a.ends(well=False)
        b.wait_for("epoch 4")
        assert "cannot join at a checkpoint" in start(machines, "a", program).ends(well=False).text
        b.wait_for(f"epoch {len(b.lines('epoch')) + 3}")
