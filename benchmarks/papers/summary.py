"""README's three figures, from the stored runs of the comparisons."""

from __future__ import annotations

from statistics import median

from benchmarks import on_gpu
from benchmarks.kinds.cases import SAVED, stored_kinds
from benchmarks.kinds.seconds import speed_up
from benchmarks.papers import methods
from benchmarks.papers.cases import read_runs
from tools.tables import Tables, markdown

RESULTS = "docs/reference/results.md"


def table() -> str:
    """Return a row for the default on a GPU and on a slow link, and one for gossip."""
    kinds = read_runs(SAVED)
    slow = median(speed_up(kinds, kind) for kind in stored_kinds(kinds))
    (gpt2,) = (
        step for step in on_gpu.stored_steps() if step.gigabits == 10 and "attach" in step.exchange
    )
    rows = [
        [
            f"[The default at 10 Gbit/s]({RESULTS}#on-a-gpu), a step of a DDP script on a GPU",
            "DDP in bfloat16",
            f"**{on_gpu.speed_up(gpt2):.1f}**",
        ],
        [
            f"[The default on a slow link]({RESULTS}#kinds-of-job), "
            "the median of small models on CPUs",
            "Horovod in fp16",
            f"**{slow:.1f}**",
        ],
        [
            f"[Crossover-SGD on a slow link]({RESULTS}#the-papers-methods-against-horovod), "
            "a small ResNet on CPUs",
            "Horovod, both in float32",
            f"**{methods.speed_up(read_runs(), 'Crossover-SGD'):.1f}**",
        ],
    ]
    return markdown(["on simulated hosts", "against", "times as fast"], rows)


TABLES: Tables = {"summary": table}
