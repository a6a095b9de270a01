"""Times a step of GPT-2 under plain DDP and with each recommended option, and traces one.

Each of two ranks is a node, so the link is this machine's loopback interface. Without a GPU a tiny
model runs through the same code.
"""

from __future__ import annotations

import gc
import statistics
import time
import warnings
from pathlib import Path

import torch
import torch.distributed as dist

from gpu.gpt2 import Gpt2
from gpu.stand_in import a_card, offloading
from gpu.table import Table
from gpu.values import OPTIONS, Attach

REAL = torch.cuda.is_available()
SHRINK, LAYERS, TEXT, WARM, TIMED = (1, 12, (4, 513), 4, 9) if REAL else (32, 1, (1, 5), 2, 1)

OFFLOADED = "offloaded"
"""The sparse recipe with its arrays on the host."""


def measure(table: Table, out: Path, api: Attach) -> None:
    plain = None
    for name, options in {"plain DDP": None, **OPTIONS, OFFLOADED: OPTIONS["sparse"]}.items():
        with a_card(holds_a_model=options is not None) as device, offloading(name == OFFLOADED):
            seconds, loss = timed(device, options, api, out / f"trace-{name}.json")
        seconds = api.largest(seconds)
        plain = plain or seconds
        cells = (f"{1e3 * seconds:.0f}", f"{seconds / plain:.2f}") if REAL else ("no GPU", "")
        table.check(loss < 0, f"GPT-2, {TEXT[0]} × {TEXT[1] - 1} tokens: {name}", "", "", *cells)


def timed(device: torch.device, options: dict | None, api: Attach, trace: Path) -> tuple:
    """The median seconds of a step, and by how much the loss has changed."""
    gc.collect()
    torch.manual_seed(0)
    model = api.parallel(Gpt2(SHRINK, LAYERS).to(device))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    if options is not None:
        api.distribute(model, optimizer, options)
    text = torch.randint(100, TEXT, generator=torch.Generator().manual_seed(dist.get_rank()))
    text, mixed = text.to(device), REAL and torch.cuda.get_device_capability() >= (8, 0)

    def step() -> tuple[float, float]:
        start = time.perf_counter()
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.bfloat16, enabled=mixed):
            loss = model(text)
        loss.backward()
        optimizer.step()
        value = loss.item()  # It waits for the whole step, since that is in the same stream.
        return time.perf_counter() - start, value

    seconds, losses = zip(*(step() for _ in range(WARM + TIMED)), strict=True)
    if dist.get_rank() or not (REAL or options == OPTIONS["sparse"]):
        step()
    else:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            with torch.profiler.profile() as profile:
                step()
        profile.export_chrome_trace(f"{trace}")
    if options is not None:
        api.average(model, optimizer)
    return statistics.median(seconds[WARM:]), losses[-1] - losses[0]
