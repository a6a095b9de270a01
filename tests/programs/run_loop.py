"""A plain training loop for ``gossip_hvd run``; with the argument ``attaches`` it has our lines."""

import os
import signal
import sys
import time

import torch

model = torch.nn.Linear(256, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
steps = range(3 if "briefly" in sys.argv else 100_000)
if "attaches" in sys.argv:
    from gossip_hvd.auto.sampling import windows
    from gossip_hvd.torch import ddp

    windows.FIRST_WINDOWS = (0.5,)
    steps = ddp.attach(model, optimizer, recipe="sparse").steps(len(steps))
    ddp.on_terminate(lambda: print("saves", flush=True))
    if "deaf" in sys.argv:  # As in a step that lasts longer than SIGTERM allows.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    print("pid", os.getpid(), flush=True)
for step in steps:
    optimizer.zero_grad()
    model(torch.randn(4, 256)).square().mean().backward()
    optimizer.step()
    if step == 0:
        print("has stepped", flush=True)
    time.sleep(0.1)
