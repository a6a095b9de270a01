"""Processor time, peak memory and bytes of a job, first without gossip_hvd and then with it."""

import argparse
import json
import resource
import time
from typing import Any

import torch

import gossip_hvd.torch as hvd
from benchmarks.race.model import Rank, link_bytes

TENSORS, SHIFTS = 24, 1000


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--options", type=json.loads, help="options of DistributedOptimizer")
    parser.add_argument("--broadcast", action="store_true", help="before the first step")


me = Rank.parse(add_options)
arguments = me.arguments
torch.set_num_threads(1)
hvd.init()
torch.manual_seed(hvd.rank())
size = arguments.bytes // 4 // TENSORS
noise = torch.randn(size + SHIFTS)


def measured(options: dict[str, Any] | None) -> dict[str, float]:
    """Gradients are random, since selection among equal values takes another time."""
    model = torch.nn.ParameterList(torch.zeros(size) for _ in range(TENSORS))
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    if options is not None:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
        if arguments.broadcast:
            hvd.broadcast_parameters(model.state_dict(), root_rank=0)

    def after(steps: int) -> tuple[float, int]:
        for _ in range(steps):
            optimizer.zero_grad(set_to_none=False)
            time.sleep(arguments.compute)
            gradients = [noise[shift:][:size] for shift in torch.randint(SHIFTS, (TENSORS,))]
            torch.autograd.backward([*model], gradients)
            optimizer.step()
        return time.process_time(), link_bytes()[1]

    hvd.barrier()
    before, now = after(arguments.warm_up), after(arguments.steps)
    if options is not None:
        hvd.average_parameters(model)
    cpu, sent = ((b - a) / arguments.steps for a, b in zip(before, now, strict=True))
    peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return {"cpu": cpu, "sent": sent, "peak": peak}


me.save({"without": measured(None), "with": measured(arguments.options)})
hvd.shutdown()
