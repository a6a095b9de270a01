"""The least work that gossip between two nodes can do, for ``benchmarks.step_cost``.

The weights lie in one array. After the step each rank swaps its shard with the other node and
averages it. A node of several ranks also has Horovod average its gradients, and gathers the shards.
Nothing overlaps with backward, and there is no flow control and no check.
"""

from __future__ import annotations

import horovod.torch as hvd
import torch
from mpi4py import MPI


class BareSwap:
    """Divides the job into two nodes; all ranks must make one."""

    def __init__(self) -> None:
        world = MPI.COMM_WORLD
        node, place = divmod(world.rank, world.size // 2)
        self._node, self._pair = world.Split(node), world.Split(place)
        if self._node.size > 1:
            hvd.init(self._node)

    def distribute(
        self, model: torch.nn.Module, optimizer: torch.optim.Optimizer
    ) -> torch.optim.Optimizer:
        """Return an optimizer whose step ends with the mean of both nodes' weights."""
        node, pair = self._node, self._pair
        weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        weights = torch.nn.functional.pad(weights, (0, -len(weights) % node.size))
        torch.nn.utils.vector_to_parameters(weights, model.parameters())
        shard = weights.view(node.size, -1)[node.rank]
        received = torch.empty_like(shard)
        if node.size > 1:
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        plain_step = optimizer.step

        def step() -> None:
            plain_step()
            pair.Sendrecv(shard.numpy(), 1 - pair.rank, recvbuf=received.numpy())
            shard.lerp_(received, 0.5)
            node.Allgather(MPI.IN_PLACE, weights.numpy())

        # Horovod's optimizer would run a hook twice: for its own step, and for that of its base.
        vars(optimizer)["step"] = step
        return optimizer

    def close(self) -> None:
        """End Horovod, if it was started."""
        if self._node.size > 1:
            hvd.shutdown()
