"""The program of each machine with ``--meet``: ``training.py`` as a DDP script, without Horovod."""

from __future__ import annotations

import math
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.churn.training import BATCH, CHECK, KILOBYTES, Log, options_of, torch_text, verify
from benchmarks.gossiping import gossiping
from gossip_hvd.job import session
from gossip_hvd.torch import ddp


def main() -> None:
    """Train until the time on the command line, in seconds since 1970; a recipe may follow."""
    folder, until = Path(sys.argv[1]), float(sys.argv[2])
    torch.set_num_threads(1)
    text = torch_text.data(KILOBYTES)[0].tensors[0]
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch_text.Transformer())
    optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
    os.setpriority(os.PRIO_PROCESS, 0, 0)  # See ``WHILE_STARTING``.
    gossip = ddp.attach(model, optimizer, **gossiping(options_of(sys.argv[3:])))
    log = Log(folder)
    log.write("ready")
    for step in gossip.steps(sys.maxsize, start=1):
        draw = torch.Generator().manual_seed(step)
        of_all_ranks = torch.randint(len(text), (ddp.size() * BATCH,), generator=draw)
        optimizer.zero_grad()
        loss = torch_text.bits_per_byte(model, text[of_all_ranks[ddp.rank() :: ddp.size()]])
        (loss * math.log(2)).backward()
        optimizer.step()
        place = {name: session.number(name) for name in ("node", "nodes")}
        log.write("step", step=step, loss=loss.item(), ranks=session.number("size"), **place)
        if step % CHECK == 0 and check_sum(log, step, time.time() > until):
            break
    gossip.average_parameters()
    weights = torch.cat([p.detach().flatten() for p in model.parameters()])
    check_sum(log, step, True, float(weights.double().sum()))
    log.write("end", step=step)
    dist.destroy_process_group()


def check_sum(log: Log, step: int, over: bool, value: float = 0.0) -> bool:
    """Do what ``training.check_sum`` does; the bits also show that no data rank is taken twice."""
    world = session.current().world
    total = world.sum([1.0, step, value, over, 2.0 ** ddp.rank()], "the check").tolist()
    return verify(log, step, value, total, world.size)


if __name__ == "__main__":
    main()
