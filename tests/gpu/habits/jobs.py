"""What a habit trains in: one plain model as the control, or a rank under Horovod or DDP."""

from __future__ import annotations

import contextlib

import torch
from torch import nn

from gpu.habits.models import BATCH, RANKS, STEPS, data_of, loss_of, points
from gpu.hosted import CUDA, DEVICE, chose_gossip


class Control:
    """One plain model. Its loss is the mean over both ranks' rows, and so is its gradient."""

    hvd, gossip, start = None, None, None
    gossips = distributed = False
    rank, ranks, batch_size = 0, slice(None), RANKS * BATCH
    batch_norm, loader_workers = nn.BatchNorm2d, 0

    def has_rank(self, rank):
        return rank in range(RANKS)[self.ranks]

    def batch(self, step):
        return self.data.rows(slice(step, step + 1), self.ranks)

    def batches(self):
        return map(self.batch, range(STEPS))

    def watch(self, model, draw=points, loss=loss_of):
        """Name what is judged in the end."""
        self.model, self.data, self.loss = model, data_of(draw), loss
        if self.start is None:
            self.start = self.weights()

    def wrap(self, model, optimizer, draw=points, **_):
        self.watch(model, draw)
        optimizer.synchronize, optimizer.skip_synchronize = lambda: None, contextlib.nullcontext
        return optimizer

    def parallel(self, net, *_, **__):
        self.watch(net)
        return net

    def compiled(self, model):
        return model

    def drain(self):
        if self.gossip is not None:
            self.gossip.drain()

    def merge(self):
        if self.gossip is not None and (self.gossips or chose_gossip(self.gossip)):
            self.gossip.average_parameters()

    def close(self):
        gossip, self.gossip = self.gossip, None
        if gossip is not None:
            gossip.close()

    def weights(self):
        return torch.cat([p.detach().float().cpu().flatten() for p in self.model.parameters()])

    @torch.no_grad()
    def held_out_loss(self):
        return float(self.loss(self.model.to(DEVICE).eval(), self.data.held_out()))

    @torch.no_grad()
    def first_loss(self):
        """Put the first weights back; this ends the control."""
        sizes = [p.numel() for p in self.model.parameters()]
        for parameter, values in zip(self.model.parameters(), self.start.split(sizes), strict=True):
            parameter.copy_(values.view(parameter.shape))
        return self.held_out_loss()


class Rank(Control):
    """One rank of a job. A Horovod script calls ``wrap``, and one with DDP ``parallel``."""

    batch_size, loader_workers, distributed = BATCH, 2, True

    def __init__(self, world):
        self.rank, self.ranks = world.rank, slice(world.rank, world.rank + 1)
        self.hvd, self.options = world.hvd, world.options
        self.gossips = (self.options or {}).get("method") == "crossover"
        self.batch_norm = (self.hvd or nn).SyncBatchNorm

    def compiled(self, model):
        how = {"mode": "reduce-overhead"} if CUDA else {"backend": "aot_eager"}
        return torch.compile(model, **how)

    def wrap(self, model, optimizer, draw=points, **options):
        hvd, options = self.hvd, options | (self.options or {})
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        self.watch(model, draw)
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
        self.gossip = getattr(optimizer, "gossip", None)
        hvd.broadcast_optimizer_state(optimizer, root_rank=0)
        return optimizer

    def parallel(self, net, optimizer, hook=None, **options):
        model = nn.parallel.DistributedDataParallel(net, [0] if CUDA else None, **options)
        self.watch(net)
        if hook:
            model.register_comm_hook(None, hook)
        if self.options is not None:
            from gossip_hvd.torch import ddp

            self.gossip = ddp.attach(model, optimizer, **self.options)
        return model

    def trained_by(self, optimizer):
        """A trainer merges the replicas by itself."""
        self.gossip = getattr(optimizer, "gossip", None)
        self.merge = lambda: None
