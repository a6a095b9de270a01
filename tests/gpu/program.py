"""What every rank of a job does; its arguments are the launcher, the folder and the parts."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
import torch.distributed as dist

from gossip_hvd.torch import ddp
from gpu import quantization, times, values
from gpu.table import Table

GPUS = torch.cuda.device_count() * torch.cuda.is_available()


def under_torchrun(parts: Sequence[str], out: Path) -> None:
    if GPUS:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % GPUS)
    # NCCL shares no GPU. It connects a group at its first use, so two GPUs do for nodes of two,
    # as long as DDP itself uses gloo.
    backend, shared = "nccl" if GPUS > 1 else "gloo", int(os.environ["WORLD_SIZE"]) > GPUS
    dist.init_process_group(backend)
    ddp.init(node_size=2 if "nodes" in parts else 1)
    table, api = Table(None if dist.get_rank() else out), values.Attach(shared=shared)
    if "attach" in parts:
        values.compare(table, f"attach, {backend}", values.RECOMMENDED, api)
    if "nodes" in parts:
        values.compare(table, f"attach, {backend}, nodes of two", values.RECOMMENDED, api)
        if backend != "nccl":
            table.row("attach, nccl, nodes of two: not run, since it needs two GPUs")
    if "skips" in parts:
        values.compare(table, f"attach, {backend}", values.SKIPS, api)
    if "times" in parts:
        times.measure(table, out, api)
    if "quantization" in parts:
        quantization.check(table, out, api)
    ddp.shutdown()
    dist.destroy_process_group()


def under_horovod(parts: Sequence[str], out: Path) -> None:
    import gossip_hvd.torch as hvd
    from gpu import refusals

    hvd.init(node_size=1)
    if GPUS:
        torch.cuda.set_device(hvd.local_rank() % GPUS)
    table, api = Table(None if hvd.rank() else out), values.Horovod(hvd)
    if "values" in parts:
        values.compare(table, "Horovod", values.CASES, api)
        refusals.graph(table)
    if "nodes" in parts:
        hvd.shutdown()
        hvd.init(node_size=2)
        if GPUS != 1 or not hvd.nccl_built():
            title = f"Horovod, {'NCCL' if hvd.nccl_built() else 'MPI'}, nodes of two"
            values.compare(table, title, values.IN_NODES, api)
        refusals.shared_card(table)
        hvd.shutdown()
        hvd.init(node_size=1)
    if "compiler" in parts:  # last, since it takes longest and needs most of the machine
        values.compare(table, "Horovod, torch.compile", values.COMPILED, api)
    hvd.shutdown()


if __name__ == "__main__":
    torch.backends.cudnn.allow_tf32 = False  # It rounds convolutions to 11 bits.
    run = under_torchrun if sys.argv[1] == "torchrun" else under_horovod
    run(sys.argv[3:], Path(sys.argv[2]))
