"""A training for ``run`` on a simulated GPU of which the plain program leaves "1 GB" free.

The GPU, the model and the library's fixed pieces are 256 times smaller than real ones.

    full_gpu.py                 prints the peak of the plain program
    full_gpu.py PEAK [dies]     trains; with ``dies`` it skips a step, and its first start fails
"""

import os
import sys
import time
import zlib
from pathlib import Path

import torch
from gpu import strict_device
from gpu.stand_in import LazyStreams
from torch import nn

from gossip_hvd.buffer import device, pieces, turns
from gossip_hvd.job import ranks
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.device import device_memory

SHRINK = 256
device.BATCH //= SHRINK
pieces.PIECE //= SHRINK
device_memory.RESERVE //= SHRINK
turns.LARGEST = 4

gpu = LazyStreams.memory


def made(where):
    torch.manual_seed(0)
    table = nn.Embedding(4000, 512).requires_grad_(False)
    layers = [nn.Linear(512, 512) for _ in range(4)]
    model = nn.Sequential(table, *layers).to(where)
    return model, torch.optim.AdamW(model[1:].parameters(), 1e-4, foreach=False)


def backward(model, optimizer, where):
    optimizer.zero_grad(set_to_none=False)  # So the step is not far below the program's peak.
    model(torch.randint(4000, (2,)).to(where)).square().mean().backward()


def peak_of_the_plain_program(where):
    model, optimizer = made(where)
    for _ in range(2):
        backward(model, optimizer, where)
        optimizer.step()
    return gpu.peak


with strict_device.installed() as where:
    if len(sys.argv) == 1:
        print(peak_of_the_plain_program(where))
        sys.exit()
    plain = int(sys.argv[1])
    gpu.limit = plain + device_memory.RESERVE
    model, optimizer = made(where)
    gossip = ddp.attach(model, optimizer, recipe="sparse")
    steps = gossip.steps(10_000)
    torch.manual_seed(ddp.rank())
    was_alone = steps.start > 0
    together = 0
    for step in steps:
        backward(model, optimizer, where)
        if step == 2 and "dies" in sys.argv:
            optimizer.zero_grad(set_to_none=False)
        else:
            optimizer.step()
        if step == 3:
            gossip.average_parameters()
            gossip.save_checkpoint(Path("saved").absolute())
        if step == 4:
            gossip.average_parameters(exact=True)
        if step == 6 and "dies" in sys.argv:
            os._exit(1)
        if ranks.nodes() == 1:
            was_alone = True
            time.sleep(1.5)
        elif was_alone:
            together += 1
        if together == 3:
            break
    gossip.average_parameters()
    merged = torch.cat([one.detach().cpu().flatten() for one in model.parameters()])
    print(f"merged {zlib.crc32(merged.numpy())}")
    print(f"added {(gpu.peak - plain) * SHRINK}", flush=True)
    ddp.shutdown()
