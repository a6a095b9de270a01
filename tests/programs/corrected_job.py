"""A job with ``lr_correction`` whose first node is killed, is started again, and joins."""

import os
import signal
import time

import quick_torch  # noqa: F401
import torch

import gossip_hvd.torch as hvd

KILLED_AT, SETTLED = 9, 8
"""The step in which a node is killed, and the steps after which a new factor is in use."""

hvd.init()
is_doomed = hvd.node() == 0 and "GOSSIP_HVD_JOIN" not in os.environ
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(8)))
adam = torch.optim.Adam(model.parameters(), lr=1e-4)
optimizer = hvd.DistributedOptimizer(adam, model.named_parameters(), lr_correction=True)
state = hvd.elastic.TorchState(model, optimizer, step=0, history=[])
torch.manual_seed(os.getpid())


def has_settled(history: list[tuple[int, float]], nodes: int) -> bool:
    return [count for count, _ in history[-SETTLED:]] == [nodes] * SETTLED


@hvd.elastic.run
def train(state) -> None:
    while not (state.step > KILLED_AT + SETTLED and has_settled(state.history, 3)):
        if is_doomed and state.step == KILLED_AT:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        (model(torch.randn(4, 16)) - 100 * torch.randn(4, 16)).square().mean().backward()
        optimizer.step()
        state.step += 1
        hvd.barrier()  # Before it, a step that needed no lost peer may not have shown the loss.
        factors = hvd.allgather_object(optimizer.gossip.lr_factor)
        state.history.append((len(factors), factors[0]))
        if has_settled(state.history, len(factors)):
            assert len({*factors}) == 1, factors
            assert 0.7 * len(factors) ** 0.5 < factors[0] <= len(factors) ** 0.5 + 0.01, factors
        time.sleep(0.05)
        if state.step > KILLED_AT + SETTLED:
            state.check_host_updates()


train(state)
assert any(has_settled(state.history[:end], 2) for end in range(len(state.history)))
assert state.history[-1][1] > 1.1
print(f"{hvd.size()} ranks", flush=True)
hvd.average_parameters(model)
