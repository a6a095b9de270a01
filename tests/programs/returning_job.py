"""A job in which a node is killed, is started again, and continues with the others.

python -m gossip_hvd launch --restart 1 --hosts a,b,c python returning_job.py atc
"""

import os
import signal
import sys
import time

import predict_tiny_models  # noqa: F401
import quick_torch  # noqa: F401
import torch
import torch._prims.rng_prims  # torch.Generator needs it.

import gossip_hvd.torch as hvd
from benchmarks.gossiping import gossiping

STEPS = 4000
"""A limit: the job ends five steps after the node has joined again."""

KILLED_AT = 5
"""The step at which node 1 is killed."""

hvd.init()
returned = "GOSSIP_HVD_JOIN" in os.environ
node = hvd.node()
torch.manual_seed(17 * returned)
model = torch.nn.Sequential(torch.nn.Linear(4, 40), torch.nn.Linear(40, 40), torch.nn.Linear(40, 2))
adam = torch.optim.Adam(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(adam, 0.99)
options = {"recipe" if sys.argv[1] == "accurate" else "timing": sys.argv[1]}
optimizer = hvd.DistributedOptimizer(adam, model.named_parameters(), **gossiping(options))
sampler = hvd.elastic.ElasticSampler(range(100_000))
# since: the step at which the node has joined again. sizes: each new number of nodes.
state = hvd.elastic.TorchState(
    model, optimizer, schedule=schedule, sampler=sampler, step=0, since=None, sizes=[]
)
state.register_reset_callbacks([lambda: state.sizes.append(hvd.nodes())])


def batch(step: int) -> torch.Tensor:
    """This rank's part of the samples of a step, which all current ranks divide."""
    samples = torch.randn(24, 4, generator=torch.Generator().manual_seed(step))
    return samples[hvd.rank() :: hvd.size()]


@hvd.elastic.run
def train(state) -> None:
    if hvd.nodes() == 3 and state.sizes:
        state.since = state.step
        weights = hvd.allgather_object([p.tolist() for p in model.parameters()])
        assert len(weights) == 3
        assert all(one == weights[0] for one in weights), "weights differ after a node joined"
    while state.step < STEPS and (state.since is None or state.step < state.since + 5):
        if state.step == KILLED_AT and node == 1 and not returned:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        model(batch(state.step)).square().mean().backward()
        optimizer.step()
        schedule.step()
        sampler.record_batch(state.step, 8)
        state.step += 1
        # Step, round, learning rate and numbers of ranks and samples must be equal on all ranks.
        hvd.barrier()  # Before it, a step that needed no lost peer may not have shown the loss.
        positions = hvd.allgather_object(
            (state.step, optimizer.gossip.round, schedule.get_last_lr(), hvd.size(), len(sampler))
        )
        assert len(positions) == hvd.size(), positions
        assert all(one == positions[0] for one in positions), positions
        if "recipe" in options:
            moments = [one["exp_avg_sq"].tolist() for one in adam.state.values()]
            assert all(one == moments for one in hvd.allgather_object(moments))
        time.sleep(0.05)
        state.check_host_updates()
    assert state.sizes == [2, 3]
    assert state.since is not None


train(state)
hvd.average_parameters(model)
steps = {int(one["step"]) for one in adam.state.values()}
print(f"rank {hvd.rank()} of {hvd.size()}: step {state.step}, Adam's {steps}", flush=True)
