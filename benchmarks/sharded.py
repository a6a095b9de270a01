"""FSDP2 inside each node with gossip between nodes, against PyTorch's HSDP; needs root.

    python -m benchmarks.sharded [--only time loss memory] [--ranks 2] [--save STEM]

Two simulated hosts of two ranks train a transformer on the bytes of Python's standard library, with
AdamW. Seconds are measured at 200 Mbit/s, in three repeats in which the contenders take turns. Loss
and memory do not depend on the link, so they are measured without a limit. Bytes are what the first
host's interface has sent. With ``--ranks 1`` each rank has a core even on a machine of two cores,
and its one shard is the whole model. Memory is the peak of what a larger model adds to a resident
set.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import os
import re
import statistics
import sys
import sysconfig
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.race.saving import ROOT, add_save
from benchmarks.testbed import LINK, Testbed, exit_on_sigterm

INT8 = {"timing": "delayed", "wire_dtype": "int8"}
GOSSIP: dict[str, dict[str, str]] = {
    "delayed int8 gossip": INT8,
    "default gossip": {},
    "delayed int8 gossip, unsharded": INT8,
    "default gossip, unsharded": {},
}
HSDP, ALONE = "HSDP", "FSDP2 alone"
COMPARED = (HSDP, *list(GOSSIP)[:2])
CONTEXT, BATCH, RATE, WARM = 32, 2, 3e-4, 3
SMALL, LARGE = (384, 2), (768, 4)
"""Width and layers: 3.8 and 29 million parameters."""

PARTS = {
    "time": [(name, SMALL, WARM + 8) for _ in range(3) for name in (*COMPARED, ALONE)],
    "loss": [
        *((name, SMALL, 120) for name in COMPARED),
        # The first quantized rounds send more, so bytes are compared over equally many steps.
        *((name, SMALL, WARM + 4) for name in GOSSIP),
    ],
    # The small runs load all code first.
    "memory": [
        (name, size, WARM + 1) for size in ((64, 1), LARGE) for name in (ALONE, *COMPARED[1:])
    ],
}
"""The runs of each launch: contender, model, steps."""


def resident(field: str) -> int:
    """Bytes of this process's resident set: ``VmRSS`` now, ``VmHWM`` at its peak."""
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def busy_seconds() -> float:
    """For how long the machine's cores have worked, on average."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split(maxsplit=9)[1:9]]
    return (sum(ticks) - ticks[3] - ticks[4]) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def link_bytes() -> int:
    """What this host has sent so far."""
    return int(re.findall(rf"\b{LINK}:(.*)", Path("/proc/self/net/dev").read_text())[0].split()[8])


def train(name: str, size: tuple[int, int], steps: int, text: Any, hybrid: Any) -> dict[str, Any]:
    """One run, on every rank."""
    import torch
    from torch.distributed.fsdp import fully_shard

    import gossip_hvd.torch as hvd
    from gossip_hvd.torch.problems.transformer import Transformer

    def loss_of(rows: Any) -> Any:
        return torch.nn.functional.cross_entropy(model(rows[:, :-1]), rows[:, 1:].flatten().long())

    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    before = resident("VmRSS")
    torch.manual_seed(0)
    model = Transformer(256, CONTEXT, width=size[0], layers=size[1])
    nbytes = 4 * sum(p.numel() for p in model.parameters())
    for module in () if "unsharded" in name else (*model.layers, model):
        fully_shard(module, mesh=hybrid if name == HSDP else hvd.node_mesh("cpu"))
    optimizer: Any = torch.optim.AdamW(model.parameters(), RATE)
    if name in GOSSIP:
        options: Any = GOSSIP[name]
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / 10, 1 - step / steps)
    )
    Path("/proc/self/clear_refs").write_text("5")  # The peak begins here.
    random = torch.Generator().manual_seed(hvd.rank())
    ends = []
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(text[torch.randint(128, len(text), (BATCH,), generator=random)]).backward()
        optimizer.step()
        schedule.step()
        ends.append((time.monotonic(), link_bytes(), busy_seconds()))
    peak = resident("VmHWM") - before
    seconds, sent, busy = (
        (b - a) / (steps - WARM) for a, b in zip(ends[WARM - 1], ends[-1], strict=True)
    )
    if name in GOSSIP:
        hvd.average_parameters(model)
    with torch.no_grad():
        loss = loss_of(text[:128]).item() if size == SMALL and steps > 100 else None
    seconds, peak = map(max, zip(*hvd.allgather_object((seconds, peak)), strict=True))
    found = {"seconds": seconds, "busy": busy, "sent": sent, "loss": loss, "peak": peak}
    return {"name": name, "steps": steps, "shard": nbytes // hvd.local_size(), **found}


def rank_main(part: str, file: Path) -> None:
    """All runs of one launch."""
    import torch
    from torch.distributed.device_mesh import init_device_mesh

    import gossip_hvd.torch as hvd

    hvd.init()
    torch.distributed.init_process_group("gloo", rank=hvd.rank(), world_size=hvd.size())
    shape = 2, hvd.local_size()
    hybrid = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    data = torch.frombuffer(bytearray(b"".join(map(Path.read_bytes, sources))), dtype=torch.uint8)
    text = data.unfold(0, CONTEXT + 1, CONTEXT + 1)
    text = text[torch.randperm(len(text), generator=torch.Generator().manual_seed(0))]
    runs = [train(*run, text, hybrid) for run in PARTS[part]]
    if hvd.rank() == 0:
        file.write_text(json.dumps(runs))
    hvd.shutdown()
    torch.distributed.destroy_process_group()


def launch(bed: Testbed, part: str, ranks: int) -> list[dict[str, Any]]:
    """The results of one part."""
    for host in bed.hosts:
        bed.rate(host, "200mbit" if part == "time" else None)
    env = {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "OMP_NUM_THREADS": "1",
        "OMPI_MCA_mpi_yield_when_idle": "1",
        "GOSSIP_HVD_LOG": "error",
        "TORCH_CPP_LOG_LEVEL": "ERROR",
        "PYTHONWARNINGS": "ignore:FSDP2-wrapped",
        "GLOO_SOCKET_IFNAME": LINK,
        "MASTER_ADDR": bed.address(bed.hosts[0]),
        "MASTER_PORT": "29600",
        # What is freed leaves the resident set at once.
        **({"MALLOC_MMAP_THRESHOLD_": "65536"} if part == "memory" else {}),
    }
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "runs.json")
        program = [sys.executable, "-m", "benchmarks.sharded", "--part", part, "--json", f"{file}"]
        bed.run([*bed.mpirun(ranks), *program], env=env, cwd=ROOT, timeout=1200, check=True)
        runs: list[dict[str, Any]] = json.loads(file.read_text())
    return runs


def report(part: str, runs: list[dict[str, Any]]) -> None:
    """Print one part as a table."""
    if part == "time":
        print("| | seconds a step | times as fast as HSDP | cores busy |\n|---|---|---|---|")
        names = (*COMPARED, ALONE)  # Nothing can be faster than nodes that exchange nothing.
        seconds = {name: [r["seconds"] for r in runs if r["name"] == name] for name in names}
        for name, own in seconds.items():
            ratios = [a / b for a, b in zip(seconds[HSDP], own, strict=True)]
            spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            busy = sum(r["busy"] for r in runs if r["name"] == name) / sum(own)
            print(f"| {name} | {', '.join(f'{one:.3f}' for one in own)} | {spread} | {busy:.0%} |")
    elif part == "loss":
        print("| | steps | test loss | MB that a host sends in a step |\n|---|---|---|---|")
        for run in runs:
            loss = "" if run["loss"] is None else f"{run['loss']:.3f}"
            print(f"| {run['name']} | {run['steps']} | {loss} | {run['sent'] / 1e6:.2f} |")
    else:
        print("| | peak MB of a rank | shards more than FSDP2 alone |\n|---|---|---|")
        for run in (large := runs[len(runs) // 2 :]):
            more = (run["peak"] - large[0]["peak"]) / run["shard"]
            print(f"| {run['name']} | {run['peak'] / 1e6:.0f} | {more:.2f} |")
    print(flush=True)


def main() -> None:
    """Run the benchmark, or one of its ranks."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--ranks", type=int, default=2, help="of each host")
    add_save(parser, "sharded")
    parser.add_argument("--json", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--part", choices=PARTS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.part:
        rank_main(args.part, args.json)
        return
    exit_on_sigterm()
    results = {}
    with Testbed(2, name="shard", network=50) as bed:
        for part in args.only:
            results[part] = launch(bed, part, args.ranks)
            report(part, results[part])
    if args.save:
        args.save.write(results)


if __name__ == "__main__":
    main()
