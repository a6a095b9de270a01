"""A job that loses a node while samples move between ranks, and whose ranks have unequal data.

python -m gossip_hvd launch --hosts localhost,localhost,localhost python lasting_epochs.py
"""

import os
import signal

import quick_torch  # noqa: F401
import torch

import gossip_hvd.torch as hvd
from gossip_hvd.errors import OperationError
from gossip_hvd.job import session
from gossip_hvd.torch.shuffle import RingShuffledDataset

SAMPLES, EPOCHS = 8, 5

hvd.init()
node, each = hvd.node(), hvd.local_size()
size = hvd.size()
numbers = torch.arange(SAMPLES) + SAMPLES * hvd.rank()
images = numbers[:, None] / SAMPLES / size + torch.zeros(4)
data = RingShuffledDataset(images, numbers, batch_size=4)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters())


def step(x: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    hvd.allreduce(torch.ones(1), name="one")


for epoch in range(EPOCHS):
    seen: list[int] = []
    for x, y in data:
        if node == 2 and epoch == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        step(x)
        seen += y.tolist()
    for _ in range(2 * hvd.rank()):
        step(x)
    if epoch == 0 and hvd.rank() == hvd.size() - 1:
        # All others have joined, so their values are missing.
        try:
            session.current().world.sum([1.0], "a sum")
        except OperationError as error:
            assert "is out of data and has called join()" in str(error), error
        else:
            raise AssertionError("a sum without the values of the ranks that have joined")
    last = hvd.join()
    assert last == hvd.size() - 1, last
    every = hvd.allgather_object((optimizer.gossip.round, seen))
    assert len({rounds for rounds, _ in every}) == 1, every
    samples = sorted(number for _, seen in every for number in seen)
    # Only the samples that node 2 had are missing. In epoch 1 rank r has those of rank r + 1.
    lost = [(rank + 1) % size for rank in range(size) if len(every) < size and rank // each == 2]
    assert samples == [n for n in range(SAMPLES * size) if n // SAMPLES not in lost], every
hvd.average_parameters(model)
print(f"rank {hvd.rank()} of {hvd.size()}: {sorted(seen)}", flush=True)
