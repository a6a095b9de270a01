"""On machines of two ranks and one: DDP keeps its reducer, and the gradients are right."""

import copy
import os
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd.anywhere.ddp import wrappers as ddp_wrappers
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch import ddp

dist.init_process_group("gloo")
SCALE = 2 * dist.get_world_size() / 3  # Unequal nodes weigh their gradients.


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.rare, self.never = (torch.nn.Linear(3, 3) for _ in range(3))
        self.frozen = torch.nn.Parameter(torch.ones(3), requires_grad=False)

    def forward(self, inputs, layers):
        return sum(getattr(self, name)(inputs * self.frozen) for name in layers).square().sum()


def check(timing, unused=False, passes=1, call=lambda model: model, **options):
    net, outside = Net(), torch.nn.Parameter(torch.ones(()))
    model = DistributedDataParallel(net, find_unused_parameters=unused, **options)
    optimizer = torch.optim.SGD([*net.parameters(), outside], 0.01)
    reducer = model.reducer
    ddp.attach(model, optimizer, timing=timing, method="crossover")
    assert (model.reducer is reducer) == (timing != "backward")
    layers = ["first", "rare", "never"][: 1 + (not dist.get_rank()) if unused else 3]
    torch.manual_seed(ddp.rank())
    for _ in range(3):
        optimizer.zero_grad()
        plain, factor = Net(), outside.detach().clone().requires_grad_()
        plain.load_state_dict(net.state_dict())
        for remaining in reversed(range(passes)):
            inputs = torch.randn(2, 3)
            (plain(inputs, layers) * factor).backward()
            with model.no_sync() if remaining else torch.enable_grad():
                (call(model)(inputs, layers) * outside).backward()
        pairs = zip([*net.parameters(), outside], [*plain.parameters(), factor], strict=True)
        for ours, local in pairs:
            mean = torch.zeros_like(local) if local.grad is None else local.grad
            dist.all_reduce(mean)
            if mean.any():
                torch.testing.assert_close(ours.grad, mean / dist.get_world_size() * SCALE)
            else:
                assert ours.grad is None
        optimizer.step()
    optimizer.gossip.average_parameters()
    return model


check("backward")
copy.deepcopy(check("delayed")._forward_pre_hooks)
check("blocking", passes=2, gradient_as_bucket_view=True)
check("delayed", unused=True)
check("delayed", call=lambda model: model.module)
check("delayed", call=lambda model: torch.compile(model, backend="eager"))
with mock.patch.object(ddp_wrappers, "PRIVATE_NAMES", ["_renamed"]):
    try:
        check("backward")
    except ConfigError as error:
        os.write(1, f"ends: {error}\n".encode())
dist.destroy_process_group()
