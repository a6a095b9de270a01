"""README's speed-ups of whole runs, from the stored runs of the comparisons."""

from __future__ import annotations

from statistics import fmean, median

from benchmarks.kinds.cases import LONG, SAVED, stored_kinds
from benchmarks.kinds.seconds import speed_up
from benchmarks.papers.cases import read_runs
from benchmarks.papers.late_machines import PUNCTUAL, STALLING
from tools.tables import Tables, markdown

RESULTS = "docs/reference/results.md"


def _accuracy(points_lost: float) -> str:
    if not round(points_lost, 1):
        return "equal accuracy"
    return f"accuracy {abs(points_lost):.1f} points {'lower' if points_lost >= 0 else 'higher'}"


def table() -> str:
    """Return a row for a slow link, for a fast one, and for machines that stall."""
    runs, kinds = read_runs(), read_runs(SAVED)
    slow = [speed_up(kinds, kind) for kind in stored_kinds(kinds)]
    rows = [
        [
            f"[slow link]({RESULTS}#kinds-of-job), only the import",
            f"**{median(slow):.1f}**",
            f"8 hosts, {LONG:,} steps, Horovod in fp16; the median of {len(slow)} kinds of job, "
            f"which range from {min(slow):.1f} to {max(slow):.1f}; summed from timed steps",
        ],
        [
            f"[fast link]({RESULTS}#late-machines), only the import",
            f"**{fmean(PUNCTUAL.speed_ups(runs)):.2f}**",
            f"16 nodes that share two cores; {_accuracy(fmean(PUNCTUAL.points_lost(runs)))}",
        ],
        [
            f'[machines that stall]({RESULTS}#late-machines), `method="auto"`',
            f"**{fmean(STALLING.speed_ups(runs)):.1f}**",
            f"the same job; {_accuracy(fmean(STALLING.points_lost(runs)))}",
        ],
    ]
    return markdown(["whole runs", "times as fast as Horovod", "tiny models that sleep"], rows)


TABLES: Tables = {"summary": table}
