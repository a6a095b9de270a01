"""An elastic Horovod script that takes its data, rate and right to save from ``hvd.rank()``.

The arguments are "stays", "dies" or "returns", and the step that it has resumed from its own disk.
"""

import gc
import os
import signal
import sys
import time

import quick_torch  # noqa: F401
import torch
import torch._prims.rng_prims  # torch.Generator needs it.

import gossip_hvd.torch as hvd

role, resumed = sys.argv[1], int(sys.argv[2])


def say(text):
    os.write(1, f"\n{text}\n".encode())


def main():
    hvd.init()
    settings = hvd.broadcast_object({"rate": 0.01 * hvd.size()} if hvd.rank() == 0 else None)
    names = hvd.allgather_object(f"name{hvd.rank()}")
    sampler = hvd.elastic.ElasticSampler(range(100))
    say(f"begins: rank {hvd.rank()} of {hvd.size()}, node {hvd.node()} of {hvd.nodes()}")
    say(f"shares: {settings} {names} {len(sampler)}")
    if role == "returns":
        assert not hvd.is_main_process()
    model = torch.nn.Linear(4, 2)
    sgd = torch.optim.SGD(model.parameters(), settings["rate"])
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method="crossover")
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.allgather(hvd.allreduce(hvd.broadcast(torch.zeros(1), root_rank=0)))
    torch.nn.init.constant_(model.bias, resumed)
    state = hvd.elastic.TorchState(model, optimizer, step=resumed, last=10**6)

    @hvd.elastic.run
    def train(state):
        say(f"trains: from {state.step} with {model.bias[0].item():g}")
        if role == "returns":
            state.last = state.step + 3
        while state.step < min(hvd.allgather_object(state.last)):
            if role == "dies" and state.step == 8:
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            model(torch.randn(3, 4)).square().mean().backward()
            optimizer.step()
            state.step += 1
            say(f"step {state.step}.")
            time.sleep(0.05)
            state.check_host_updates()

    train(state)
    hvd.average_parameters(model)
    if role == "returns":  # as if it loaded its own checkpoint
        model.load_state_dict({name: value + 1 for name, value in model.state_dict().items()})


main()
gc.collect()  # The model is gone when the job ends.
