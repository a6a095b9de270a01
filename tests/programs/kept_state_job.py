"""A method with surviving state loses a node and takes it in again; options are JSON."""

import json
import os
import signal
import sys
import time

import quick_torch  # noqa: F401
import torch

import gossip_hvd.torch as hvd
from benchmarks.gossiping import gossiping
from gossip_hvd.engine.rounds import RoundRunner

start, means = RoundRunner._start, []


def recorded(rounds, plan, *more, **options):
    means.extend([plan.number] * plan.is_mean)
    return start(rounds, plan, *more, **options)


RoundRunner._start = recorded
hvd.init()
nodes = 0 if "GOSSIP_HVD_JOIN" in os.environ else hvd.nodes()
doomed = nodes and hvd.node() == 0
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 64))
plain = torch.optim.Adam(model.parameters(), 3e-3)
optimizer = hvd.DistributedOptimizer(
    plain, model.named_parameters(), **gossiping(json.loads(sys.argv[1]))
)
state = hvd.elastic.TorchState(model, optimizer, step=0, nodes=nodes, whole=0)
torch.manual_seed(1 + hvd.rank() + 9 * (not nodes))


@hvd.elastic.run
def train(state) -> None:
    while state.whole < 40:
        optimizer.zero_grad()
        inputs = torch.randn(32, 64)
        (model(inputs) - inputs).square().mean().backward()
        if doomed and state.step == 13:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.step()
        hvd.barrier()
        state.step += 1
        state.whole += state.step > 14 and hvd.nodes() == state.nodes
        time.sleep(0.05 * (hvd.nodes() < state.nodes))
        state.check_host_updates()


train(state)
assert not means, f"dense means in the rounds {means}"
hvd.average_parameters(model)
flat = torch.cat([value.detach().flatten() for value in model.parameters()])
assert all(torch.equal(flat, other) for other in hvd.allgather_object(flat))
assert (model(inputs := torch.randn(256, 64)) - inputs).square().mean() < 0.8
if hvd.rank() == 0:
    print(f"{hvd.nodes()} nodes")
