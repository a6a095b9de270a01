"""The least work that gossip between two nodes can do, for ``benchmarks.step_cost``.

The weights lie in one array. After the step each rank swaps its shard with the other node and
averages it. A node of several ranks also averages its gradients, and gathers the shards. The swap
does not overlap with backward, and there is no thread, no flow control and no check.

The default timing swaps a prediction of the step instead. Its least work is the package's three C
loops, which compute the gradients' norms, predict, and mix.
"""

from __future__ import annotations

from typing import Any

import horovod.torch as hvd
import torch
from mpi4py import MPI
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd.buffer.layout import FEWEST_BUCKETS
from gossip_hvd.buffer.mixing import combine_predicted
from gossip_hvd.torch.core.step.predicted_step import (
    PredictedStep,
    Run,
    Trained,
    host_norms,
    runs_of,
)

PIECE = 1 << 20
"""Values that are predicted and sent together, while they are in the cache."""


class BareSwap:
    """Divides the job into two nodes; all ranks must make one.

    DDP averages inside a node if there is a process group, and otherwise Horovod does.
    """

    def __init__(self) -> None:
        world = MPI.COMM_WORLD
        node, place = divmod(world.rank, world.size // 2)
        self._node, self._pair = world.Split(node), world.Split(place)
        self._group = None
        dist: Any = torch.distributed
        if self._node.size > 1 and dist.is_initialized():
            self._group, _ = dist.new_subgroups(self._node.size)
        elif self._node.size > 1:
            hvd.init(self._node)

    def distribute(
        self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, *, predicts: bool = False
    ) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        """Return a model and an optimizer whose step ends with the mean of both nodes' weights."""
        node, kind = self._node, type(optimizer)
        weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        weights = torch.nn.functional.pad(weights, (0, -len(weights) % node.size))
        torch.nn.utils.vector_to_parameters(weights, model.parameters())
        shard = _Shard(weights.view(node.size, -1)[node.rank], self._pair, PredictedStep(kind))
        # A bucket can leave during backward only if the node averages it by itself.
        if self._group:
            megabytes = 4 * len(weights) / FEWEST_BUCKETS / 2**20
            model = DistributedDataParallel(
                model, broadcast_buffers=False, process_group=self._group, bucket_cap_mb=megabytes
            )
        elif node.size > 1:
            named = model.named_parameters()
            optimizer = hvd.DistributedOptimizer(optimizer, named, groups=FEWEST_BUCKETS)
        synchronize = getattr(optimizer, "synchronize", lambda: None)

        def step() -> None:
            synchronize()
            if predicts and optimizer.state:
                shard.swap_predictions(optimizer)
                kind.step(optimizer)
                shard.mix_predictions()
            else:
                kind.step(optimizer)
                shard.swap_and_mix()
            node.Allgather(MPI.IN_PLACE, weights.numpy())

        # Horovod's optimizer would run a hook twice: for its own step, and for that of its base.
        vars(optimizer)["step"] = step
        return model, optimizer

    def close(self) -> None:
        """End Horovod, if it was started."""
        if hvd.is_initialized():
            hvd.shutdown()


class _Shard:
    """The weights that this rank swaps with the other rank of ``pair``."""

    def __init__(self, weights: torch.Tensor, pair: MPI.Comm, step: PredictedStep) -> None:
        self._weights, self._pair, self._step = weights, pair, step
        self._predicted, self._received = torch.zeros_like(weights), torch.empty_like(weights)
        self._runs: dict[int, list[Run]] = {}  # by the start of the piece

    def swap_and_mix(self) -> None:
        self._swap(self._weights, self._received)
        self._weights.lerp_(self._received, 0.5)

    def swap_predictions(self, optimizer: torch.optim.Optimizer) -> None:
        parameters, gradients = optimizer.param_groups[0]["params"], dict[int, torch.Tensor]()
        for start in range(0, len(self._weights), PIECE):
            piece = slice(start, start + PIECE)
            if start not in self._runs:
                self._runs[start] = _runs_in(self._weights[piece], optimizer)
            runs = self._runs[start]
            new = {i: parameters[i].grad for run in runs for i in run.places if i not in gradients}
            host_norms([*new.values()])
            gradients |= new
            self._step.write(runs, gradients, 1.0, self._predicted[piece])
            self._swap(self._predicted[piece], self._received[piece])

    def mix_predictions(self) -> None:
        received = [self._received.numpy()]
        combine_predicted(self._weights.numpy(), self._predicted.numpy(), received, [0.5])

    def _swap(self, sent: torch.Tensor, received: torch.Tensor) -> None:
        self._pair.Sendrecv(sent.numpy(), 1 - self._pair.rank, recvbuf=received.numpy())


def _runs_in(piece: torch.Tensor, optimizer: torch.optim.Optimizer) -> list[Run]:
    """Return what the C loops need to predict a piece of the array of weights."""
    (group,) = optimizer.param_groups
    places, trained = {}, {}
    for i, parameter in enumerate(group["params"]):
        offset = parameter.storage_offset() - piece.storage_offset()
        start, stop = max(0, offset), min(len(piece), offset + parameter.numel())
        if start < stop:
            places[i] = start - offset, stop - start, start
            trained[i] = Trained(parameter.data, optimizer.state[parameter], group)
    return runs_of(places, trained)
