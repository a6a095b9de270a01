"""A job that loses its nodes 0 and 2, while the other nodes continue to train.

python -m gossip_hvd launch --hosts localhost,localhost,localhost python lasting_job.py atc FOLDER
"""

import os
import signal
import sys

import pytest
import quick_torch  # noqa: F401
import torch

import gossip_hvd.torch as hvd
from benchmarks.gossiping import gossiping

STEPS = 12
LAST = {0: 4, 2: 8}
"""The nodes that are lost, each with its last step."""

hvd.init()
hvd.observe(sys.argv[2], every=2)
last = LAST.get(hvd.node(), STEPS) if hvd.local_rank() == hvd.local_size() - 1 else STEPS
each = hvd.local_size()
torch.manual_seed(hvd.rank())
model = torch.nn.Linear(4, 2)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
options = {"method": "crossover", "timing": sys.argv[1]}
optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **gossiping(options))
for step in range(STEPS):
    if step == last:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    # Each rank adds 1. So the sum must be the number of ranks, even if a node was just lost.
    ranks = int(hvd.allreduce(torch.ones(1), op=hvd.Sum))
    assert ranks == hvd.size() == each * hvd.nodes(), (ranks, hvd.size(), hvd.nodes())
    if step == min(LAST.values()) + 2:
        optimizer.gossip.drain()
        weights = hvd.allgather_object(torch.nn.utils.parameters_to_vector(model.parameters()))
        spread = torch.stack(weights).var(dim=0, correction=0).sum().sqrt()
        torch.testing.assert_close(optimizer.gossip.consensus_distance(), float(spread))
        hvd.average_parameters(model)
        weights = hvd.allgather_object([p.tolist() for p in model.parameters()])
        assert len(weights) == hvd.size()
        assert all(one == weights[0] for one in weights)
        assert optimizer.gossip.consensus_distance() == 0
print(f"rank {hvd.rank()} of {hvd.size()} has done {optimizer.gossip.round} rounds", flush=True)


with pytest.raises(hvd.ConfigError, match="cannot go back to round 1"):
    optimizer.gossip.begin_at(1)
model.bias.requires_grad = False
optimizer.zero_grad()
model(torch.ones(1, 4)).sum().backward()
optimizer.step()
