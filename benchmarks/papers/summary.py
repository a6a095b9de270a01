"""README's three figures, from the stored runs of the comparisons."""

from __future__ import annotations

from statistics import fmean, median

from benchmarks.kinds.cases import SAVED, stored_kinds
from benchmarks.kinds.seconds import speed_up
from benchmarks.papers import methods
from benchmarks.papers.cases import read_runs
from benchmarks.race.saving import load
from benchmarks.real_size.comparison import STEM, speed_ups_over_best
from benchmarks.real_size.rows import AUTO_METHOD
from tools.tables import Tables, markdown

RESULTS = "docs/reference/results.md"


def table() -> str:
    """Return a row for the default on a slow link and on a fast one, and one for gossip."""
    kinds = read_runs(SAVED)
    slow = median(speed_up(kinds, kind) for kind in stored_kinds(kinds))
    (fast,) = (row for row in load(STEM)["rows"] if row["row"] == "two-10")
    rows = [
        [
            f"[The default on a slow link]({RESULTS}#kinds-of-job), the median of small models",
            "Horovod in fp16",
            f"**{slow:.1f}**",
        ],
        [
            f"[The default at 10 Gbit/s]({RESULTS}#a-model-of-real-size), a step of ResNet-50",
            "Horovod in fp16",
            f"**{fmean(speed_ups_over_best(fast, AUTO_METHOD)):.2f}**",
        ],
        [
            f"[Crossover-SGD on a slow link]({RESULTS}#the-papers-methods-against-horovod), "
            "a small ResNet",
            "Horovod, both in float32",
            f"**{methods.speed_up(read_runs(), 'Crossover-SGD'):.1f}**",
        ],
    ]
    return markdown(["on simulated hosts", "against", "times as fast"], rows)


TABLES: Tables = {"summary": table}
