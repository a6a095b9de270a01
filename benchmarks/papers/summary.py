"""README's table of speed-ups, from the stored runs of all comparisons."""

from __future__ import annotations

from statistics import fmean

from benchmarks.papers import fine_tuning, late_machines, slow_link
from benchmarks.papers.cases import read_runs
from benchmarks.race.saving import load
from benchmarks.real_size import comparison
from tools.tables import Tables, markdown

RESULTS = "docs/reference/results.md"


def table() -> str:
    """Return a row for each comparison, with what its testbed scales or sleeps."""
    runs = read_runs()
    rows = load(comparison.STEM)["rows"]
    real = {row["row"]: fmean(comparison.speed_ups(row)) for row in rows}
    late, lost = late_machines.against_horovod(runs, late_machines.WHOLE)
    punctual, also_lost = late_machines.against_horovod(runs, "none")
    lines = [
        (
            "[time to its loss, SGD](#one-option-against-horovod-in-fp16)",
            slow_link.until_loss(runs).speed_up,
            "8 hosts; tiny ResNet; link scaled to ResNet-50 on gigabit",
        ),
        (
            "[time to its loss, AdamW](#fine-tuning-with-adamw)",
            fine_tuning.until_loss(runs).speed_up,
            "the same; tiny BERT",
        ),
        (
            "[a step at 1 Gbit/s](#a-model-of-real-size)",
            real["gigabit"],
            "2 hosts; all of ResNet-50's weights",
        ),
        ("a step at 10 Gbit/s", real["fast"], "the same"),
        (
            "[a run with late machines](#late-machines)",
            late,
            f"16 nodes; float32; free link; {lost:.1f} points less accurate",
        ),
        ("without late ones", punctual, f"the same; {also_lost:.1f} points less"),
    ]
    cells = (
        (what.replace("](#", f"]({RESULTS}#"), f"**{ratio:.1f}**", testbed)
        for what, ratio, testbed in lines
    )
    return markdown(["against Horovod in fp16", "speed-up", "testbed; computation is sleep"], cells)


TABLES: Tables = {"summary": table}
