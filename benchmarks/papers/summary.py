"""README's table of speed-ups, from the stored runs of all comparisons."""

from __future__ import annotations

from statistics import fmean

from benchmarks.kinds import report
from benchmarks.kinds.cases import SAVED, stored_kinds
from benchmarks.papers import fine_tuning, slow_link
from benchmarks.papers.cases import read_runs
from benchmarks.papers.late_machines import PUNCTUAL, STALLING
from benchmarks.race.saving import load
from benchmarks.real_size import comparison
from tools.tables import Tables, markdown

RESULTS = "docs/reference/results.md"

METHOD, RECIPE = '`method="auto"`', '`recipe="auto"`'


def _accuracy(points_lost: float) -> str:
    if not round(points_lost, 1):
        return "equal accuracy"
    return f"accuracy {abs(points_lost):.1f} points {'lower' if points_lost >= 0 else 'higher'}"


def _other_jobs(speed_ups: dict[str, float], gigabits: str) -> str:
    pairs, keras = (speed_ups[f"{job}-{gigabits}"] for job in ("pairs", "keras"))
    return f"two ranks a host: {pairs:.1f}; Keras: {keras:.1f}"


def table() -> str:
    """Return a row for each comparison, with its option and what its testbed scales or sleeps."""
    runs, kinds = read_runs(), read_runs(SAVED)
    rows = load(comparison.ALL_REDUCE_STEM)["rows"]
    real = {row["row"]: fmean(comparison.speed_ups_over_best(row, METHOD)) for row in rows}
    outcomes = {kind: report.until_loss(kinds, kind) for kind in stored_kinds(kinds)}
    whole_run = min(outcome.needed.speed_up for outcome in outcomes.values())
    in_keras = fine_tuning.until_loss(runs, "Keras: ").speed_up
    lines = [
        (
            "[time to equal loss, in the worst of twelve kinds of job](#twelve-kinds-of-job)",
            METHOD,
            outcomes[report.worst_kind(outcomes)].speed_up,
            "8 hosts; tiny models; link scaled to ResNet-50 on gigabit; "
            f"with start and merge: {whole_run:.1f}",
        ),
        (
            "[a whole run with AdamW](#fine-tuning-with-adamw)",
            METHOD,
            fine_tuning.until_loss(runs).speed_up,
            f"the same link; tiny BERT; Keras: {in_keras:.1f}",
        ),
        (
            "[Crossover-SGD, by name](#tuned-crossover-sgd-against-horovod-and-powersgd)",
            RECIPE,
            slow_link.until_loss(runs).speed_up,
            "the same link; tiny ResNet, SGD; before version 0.9.0",
        ),
        (
            "[a step at 1 Gbit/s](#a-model-of-real-size)",
            METHOD,
            real["two-1"],
            f"2 hosts; ResNet-50's weights; {_other_jobs(real, '1')}",
        ),
        (
            "at 10 Gbit/s",
            METHOD,
            real["two-10"],
            f"the same job; {_other_jobs(real, '10')}",
        ),
        ("on the fastest link", METHOD, real["two-inf"], _other_jobs(real, "inf")),
        (
            "[a run with late machines](#late-machines)",
            METHOD,
            fmean(STALLING.speed_ups(runs)),
            f"16 nodes; float32; fast link; {_accuracy(fmean(STALLING.points_lost(runs)))}",
        ),
        (
            "without late ones",
            METHOD,
            fmean(PUNCTUAL.speed_ups(runs)),
            f"the same job; {_accuracy(fmean(PUNCTUAL.points_lost(runs)))}",
        ),
    ]
    cells = (
        (what.replace("](#", f"]({RESULTS}#"), typed, f"**{ratio:.1f}**", testbed)
        for what, typed, ratio, testbed in lines
    )
    head = ["against Horovod's best", "option", "speed-up", "testbed; sleep replaces computation"]
    return markdown(head, cells)


TABLES: Tables = {"summary": table}
