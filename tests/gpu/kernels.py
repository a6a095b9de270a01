"""Compares the all-reduce's kernels with the C loops on a GPU, and times them for GPT-2."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise, product
from typing import Any

import torch

from gossip_hvd.allreduce import launches
from gossip_hvd.allreduce.parts import Part, Sum
from gossip_hvd.allreduce.self_test import Sample, first_difference
from gossip_hvd.buffer.layout import ALIGN, Chunk, Field, Layout, even_cuts
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import CODECS
from gpu.gpt2 import Gpt2

DTYPES = "float32", "bfloat16", "float16"
TIMED = "five_levels", "normalized4", "scaled7", "half", "exact"
QUANTIZED = [f"{kind}{bits}" for kind in ("scaled", "normalized") for bits in range(2, 9)]
BATCH = 8_000_000
DEVICE = "cuda"


def upload(array: Any) -> torch.Tensor:
    return torch.tensor(array, device=DEVICE)


def compare(codec: str, dtype: str) -> bool:
    """Print and return whether the self-test and a larger sample have the C loops' bits."""
    device = upload, lambda work: work(), lambda tensor: tensor.cpu().numpy()
    began = time.perf_counter()
    found = first_difference(CODECS.get(codec), dtype, *device)
    seconds = time.perf_counter() - began
    shapes = [(300, 1001), (700, 333), *((17, 16 + i) if i % 3 else (1 + i,) for i in range(99))]
    for masses in (1.0, 1.0), (0.0, 1.9, 1.1):
        sample = Sample.of(CODECS.get(codec), dtype, shapes, (0.2, 0.7), masses, seed=1)
        found = found or sample.first_difference(*device)
    print(f"{codec:12} {dtype:9} self-test in {seconds:.1f} s: {found or 'equal'}", flush=True)
    return not found


def milliseconds(work: Callable[[], object]) -> float:
    """Return the GPU's median time for some launches, without the host's."""
    work()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        work()
    events = [torch.cuda.Event(enable_timing=True) for _ in range(10)]
    for event in events:
        graph.replay()
        event.record()
    torch.cuda.synchronize()
    return sorted(a.elapsed_time(b) for a, b in pairwise(events))[4]


def stages(layout: Layout, parts: Sequence[Part], state: Sequence[Any]) -> dict[str, Any]:
    """Return a batch's launches at node 0; all nodes send what this one does."""
    addresses, squares, sums = state
    nodes, width = len(parts), layout.fields[0].itemsize
    *offsets, end = 0, *accumulate(part.nbytes + -part.nbytes % ALIGN for part in parts)
    sent, mean = torch.zeros(2, end, dtype=torch.uint8, device=DEVICE)
    firsts = [part.chunk.start // width for part in parts]
    everything = launches.Encode(parts, offsets, upload, first_squares=firsts)
    everything(addresses, squares, sent, sums, 1, False)
    terms, messages = sent[: offsets[1]].repeat(nodes - 1), torch.empty_like(sent)
    encode = launches.Encode(parts, [None, *offsets[1:]], upload, first_squares=firsts)
    own = parts[:1], [0], offsets[1], [0], [1.0] * nodes, upload
    average = launches.Average(*own, first_squares=firsts[:1])
    decode = launches.Decode(parts, offsets, upload, first_squares=firsts)
    return {
        "encode": lambda: encode(addresses, squares, messages, sums, 1, False),
        "measuring": lambda: encode(addresses, squares, messages, sums, 1, True),
        "average": lambda: average(addresses, squares, terms, mean, sums, 1, False),
        "with noise": lambda: average(addresses, squares, terms, mean, sums, 1, True),
        "decode": lambda: decode(addresses, squares, sent, 1, 8),
        "learning all": lambda: decode(addresses, squares, sent, 1, 1),
    }


def time_gpt2(codec: str, dtype: str, nodes: int) -> None:
    """Print the milliseconds of each stage for all of GPT-2, and those of one copy."""
    with torch.device("meta"):
        weights, width = list(Gpt2().parameters()), dtype_of(dtype).itemsize
    layout = Layout.blocks([Field("", dtype, w.numel(), width, shape=(*w.shape,)) for w in weights])
    flat = torch.randn(layout.nbytes // width, dtype=getattr(torch, dtype), device=DEVICE)
    state = (
        upload([flat.data_ptr() + offset for offset in layout.offsets]),
        torch.zeros_like(flat, dtype=torch.int16),
        torch.zeros(len(weights), len(Sum), device=DEVICE),
    )
    edges = pairwise(even_cuts(layout.nbytes, nodes * -(-len(flat) // BATCH)))
    parts = [Part.of(layout, Chunk(0, 0, *edge, dtype), CODECS.get(codec)) for edge in edges]
    batches = [stages(layout, parts[i : i + nodes], state) for i in range(0, len(parts), nodes)]
    times = {
        name: milliseconds(lambda name=name: [batch[name]() for batch in batches])
        for name in batches[0]
    }
    times["one copy"] = milliseconds(flat.clone)
    line = ", ".join(f"{name} {value:.2f}" for name, value in times.items())
    print(f"{codec:12} {dtype:9} {nodes} nodes, ms: {line}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--codecs", nargs="+", default=list(dict.fromkeys([*TIMED, *QUANTIZED])))
    parser.add_argument("--dtypes", nargs="+", choices=DTYPES, default=DTYPES)
    parser.add_argument("--tile", nargs=2, type=int, metavar=("ROWS", "WARPS"))
    given, are_equal = parser.parse_args(), []
    if not torch.cuda.is_available():
        parser.error("this needs a GPU; without one, tests/allreduce/ checks the kernels")
    if given.tile:
        launches.ROWS, launches.WARPS = given.tile
    print(torch.cuda.get_device_name())
    for codec, dtype in product(given.codecs, given.dtypes):
        are_equal.append(compare(codec, dtype))
        for nodes in (2, 8) if codec in TIMED else ():
            time_gpt2(codec, dtype, nodes)
    return int(not all(are_equal))


if __name__ == "__main__":
    sys.exit(main())
