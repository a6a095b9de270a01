"""Checks and times gossip in 8 bits or fewer, as the GPU quantizes it and as the host does."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import torch

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.methods import Crossover
from gossip_hvd.torch.core.device.device_memory import memory_for
from gossip_hvd.torch.core.device.tensor_memory import field_of
from gpu import times, values
from gpu.stand_in import a_card, device_runs, offloading
from gpu.table import Table

TIMINGS = "backward", "delayed"


def check(table: Table, out: Path, api: values.Attach) -> None:
    with a_card() as device:
        weights = torch.zeros(16, device=device)
        layout = Layout.equal([field_of("weights", weights)], 1)
        memory = memory_for(Crossover(), layout, [weights], (), lambda *_: None)
    for (name, codec), dtype in product(WIDTHS.items(), ("float32", "bfloat16", "float16")):
        differs = api.largest(memory.quantizer(codec, dtype) is None)
        table.check(not differs, f"{name} of {dtype} weights has the host's bits")
    for timing, on_host in product(TIMINGS, (False, True)):
        options = {"wire_dtype": "int4", "timing": timing}
        name = f"int4, {timing}, on the {'host' if on_host else 'GPU'}"
        # On a real GPU the check above may have failed; then the host takes over.
        with device_runs(*["read_rows"] * (not on_host and not times.REAL)):
            values.compare(table, "attach", {name: values.Case(options, offloads=on_host)}, api)
        with a_card() as device, offloading(on_host):
            trace = out / f"trace-int4-{timing}-{'host' if on_host else 'gpu'}.json"
            seconds, loss = times.timed(device, options, api, trace)
        cell = f"{1e3 * api.largest(seconds):.0f}" if times.REAL else "no GPU"
        table.check(loss < 0, f"GPT-2: {name}", "", "", cell)
