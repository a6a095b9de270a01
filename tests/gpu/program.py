"""What every rank does, part by part."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch

import gossip_hvd.torch as hvd
from gossip_hvd.info.launch import gpus
from gpu import refusals, times, values
from gpu.table import Table


def run(parts: Sequence[str], out: Path) -> bool:
    """Returns whether all values were right; a time that misses its goal is only printed."""
    hvd.init(node_size=1)
    table = Table(None if hvd.rank() else out / "results.txt")
    card = "No GPU: a stand-in on the CPU takes the path of one"
    if cards := torch.cuda.device_count() * torch.cuda.is_available():
        torch.cuda.set_device(hvd.local_rank() % cards)
        card = f"{cards} x {torch.cuda.get_device_name()}"
    elif unused := gpus():
        table.say(f"This PyTorch cannot use {unused[0]}: a build for the CPU, or an old driver?")
    torch.backends.cudnn.allow_tf32 = False  # It rounds convolutions to 11 bits.
    nccl = "with" if hvd.nccl_built() else "without"
    table.say(f"{card}. PyTorch {torch.__version__}, Horovod {nccl} NCCL, {hvd.size()} ranks.")
    if "values" in parts:
        values.compare(table, "nodes of one rank", values.CASES)
        refusals.graph(table)
    if "nodes" in parts and hvd.size() > 1:
        in_nodes_of(2)
        if cards != 1 or not hvd.nccl_built():
            values.compare(table, "nodes of two ranks", values.IN_NODES)
        refusals.shared_card(table)
        in_nodes_of(1)
    if "times" in parts and hvd.size() > 1:
        times.measure(table, out)
    if "compiler" in parts:  # last, since it takes longest and needs most of the machine
        values.compare(table, "torch.compile", values.COMPILED)
    table.say(f"\nResults are in {out}.\n{table.passed} passed, {table.failed} failed")
    hvd.shutdown()
    return not table.failed


def in_nodes_of(ranks: int) -> None:
    hvd.shutdown()
    hvd.init(node_size=ranks)
