"""The headline's tables, README's sentence, and the picture of loss against seconds."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import numpy as np

from benchmarks.headline.entrants import (
    ALL_ALONE,
    ALL_OURS,
    ALL_TUNED,
    ENTRANTS,
    LORA_ALONE,
    LORA_OURS,
    LORA_TUNED,
)
from benchmarks.headline.runs import (
    GAUGE_LIMIT,
    Pair,
    Run,
    counted_pairs,
    counted_runs,
    read_runs,
)
from benchmarks.headline.tasks import FINE_TUNING, ROUND_TRIP, TASKS
from benchmarks.race.saving import RESULTS
from benchmarks.studies.pictures import COLOURS, picture
from tools.tables import Tables, markdown, outdated

RUNS, TRIALS = RESULTS / "headline" / "runs.jsonl", RESULTS / "headline" / "trials.jsonl"

QUOTED = LORA_OURS, ALL_OURS
"""The entrants whose speed-ups README gives."""

LINES = {
    ALL_ALONE: ("all weights, one machine", COLOURS[0], ":"),
    ALL_OURS: ("all weights, two machines", COLOURS[0], "-"),
    LORA_ALONE: ("LoRA, one machine", COLOURS[1], ":"),
    LORA_OURS: ("LoRA, two machines", COLOURS[1], "-"),
}
"""The entrants in the picture, with their labels, colours and styles."""


def speedup(pairs: Sequence[Pair]) -> float:
    """Return the mean seconds of one machine over those of two hosts."""
    alone = fmean(pair.alone["seconds"] for pair in pairs)
    return alone / fmean(pair.run["seconds"] for pair in pairs)


def _speedups(pairs: Sequence[Pair]) -> str:
    """Return the speed-up and that of each seed, with † if its gauges differ too much."""
    if not pairs:
        return ""
    each = (f"{speedup([one]):.2f}{'†' * (one.drift > GAUGE_LIMIT)}" for one in pairs)
    return f"**{speedup(pairs):.2f}** ({', '.join(each)})"


def table(runs: Sequence[Run], task: str) -> str:
    """Return the results of a task's entrants in Markdown."""
    names = [name for name, entrant in ENTRANTS.items() if entrant.setting.task == task]
    rows = []
    for name in names:
        if not (own := counted_runs(runs, name)):
            continue
        pairs = counted_pairs(runs, name) if ENTRANTS[name].against else []
        losses = ", ".join(f"{run['loss']:.3f}" for run in own)
        rows.append(
            [
                name,
                f"{fmean(run['seconds'] for run in own):.0f}",
                _speedups(pairs),
                losses,
                f"{fmean(run['step_seconds'] for run in own):.2f}",
            ]
        )
    head = "", "seconds", "speed-up (by seed)", "test loss, by seed", "a step: s"
    return markdown(head, rows)


def table_of_trials(trials: Sequence[Run]) -> str:
    """Return the settings and results of trials in Markdown."""
    settings = "steps", "batch", "accumulation", "rate"
    rows = (
        [
            run["entrant"],
            *(f"{run['setting'][key]}" for key in settings),
            f"{run['loss']:.3f}",
            f"{run['seconds']:.0f}",
        ]
        for run in trials
    )
    return markdown(("", *settings, "test loss", "seconds"), rows)


def plot() -> None:
    """Draw the training loss of the fine-tuning against the seconds, as means of the seeds."""
    runs = read_runs(RUNS)
    with picture(RESULTS / "headline" / "loss.png", (8, 3.6)) as axes:
        for name, (label, colour, style) in LINES.items():
            _, seconds, losses = np.mean([run["curve"] for run in counted_runs(runs, name)], 0).T
            axes.plot(seconds, losses, style, color=colour, linewidth=2.5, label=label)
        axes.set(xlabel="seconds since the start", ylabel="training loss", xlim=(0, None))
        axes.set_title("The same fine-tuning of distilgpt2, on simulated machines")
        axes.legend(frameon=False)


def has_headline(runs: Sequence[Run]) -> bool:
    """Return whether these runs are enough for README's sentences and its picture."""
    return all(counted_pairs(runs, name) for name in QUOTED)


def headline() -> str:
    """Return README's sentences."""
    runs = read_runs(RUNS)
    lora, whole = (counted_pairs(runs, one) for one in QUOTED)
    tuned = sorted(
        fmean(pair.run["seconds"] for pair in pairs)
        / fmean(run["seconds"] for run in counted_runs(runs, name))
        for pairs, name in ((lora, LORA_TUNED), (whole, ALL_TUNED))
    )
    return (
        f"Two simulated machines with {TASKS[FINE_TUNING].megabits} Mbit/s and {ROUND_TRIP} ms "
        f"between them fine-tune distilgpt2 **{speedup([*lora, *whole]):.1f} times as fast as one**"
        " ([figures and losses](docs/reference/results.md#one-configuration-on-two-hosts)). Tune "
        "the batch size and the learning rate first, since one tuned machine beats this untuned "
        f"pair {tuned[0]:.1f} to {tuned[1]:.1f} times.\n"
    )


TABLES: Tables = {
    "headline": headline,
    "fine_tuning": lambda: table(read_runs(RUNS), FINE_TUNING),
}


def rewrite_pages() -> None:
    """Write the picture, and the tables in README and Results, from the saved runs."""
    plot()
    for page, text in outdated(TABLES).items():
        page.write_text(text, encoding="utf-8")
