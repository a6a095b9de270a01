"""Keeps the trials with the tuning seed, and chooses each entrant's setting from them.

    python -m benchmarks.headline.tuning                                  # prints all trials
    python -m benchmarks.headline.tuning "alone 8 2e-4 36" "powersgd 4 2e-4 36 rank=16"

Each argument adds a trial: the entrant, its batch, learning rate and steps, and its options.
"""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, replace
from typing import NamedTuple

from benchmarks.headline.entrants import (
    ALONE,
    OURS,
    TUNING_SEED,
    UNEQUAL,
    UNLIMITED,
    Setting,
)
from benchmarks.headline.task import TARGET
from benchmarks.headline.whole_run import seconds_to_one_model, whole_runs
from benchmarks.race.saving import RESULTS
from benchmarks.testbed import exit_on_sigterm
from tools.tables import markdown

FILE = RESULTS / "headline" / "tuning.json"

LOSS_PER_DOUBLING = 0.1
"""By how much a schedule of twice the steps lowers the final loss, near the target."""

MARGIN = 1.15
"""Schedules are so much longer than the estimate, so that other seeds reach the target in them."""


class Trial(NamedTuple):
    """A whole schedule with the tuning seed.

    Attributes:
        setting: what was run.
        loss: on the test rows, at its end.
        training: the seconds of its steps.
        fixed: the seconds before the first step, and those to make one model at the end.
    """

    setting: Setting
    loss: float
    training: float
    fixed: float

    @property
    def stretch(self) -> float:
        """The estimated multiple of its steps with which a schedule ends at the target."""
        return float(2 ** ((self.loss - TARGET) / LOSS_PER_DOUBLING))

    @property
    def seconds(self) -> float:
        """The estimated seconds of a run to the target."""
        return self.fixed + self.stretch * self.training

    @property
    def planned(self) -> Setting:
        """The setting for the headline."""
        return replace(self.setting, steps=round(MARGIN * self.stretch * self.setting.steps))


def trials() -> list[Trial]:
    """Return all that have been made."""
    saved = json.loads(FILE.read_text())
    return [Trial(**one | {"setting": Setting(**one["setting"])}) for one in saved]


def best(entrant: str, batch: int | None = None) -> Setting:
    """Return the plan of the entrant's trial with the fewest estimated seconds."""
    own = (one for one in trials() if one.setting.entrant == entrant)
    fitting = (one for one in own if batch in (None, one.setting.batch))
    return min(fitting, key=lambda one: one.seconds).planned


def chosen(entrant: str) -> Setting:
    """Return an entrant's setting for the headline."""
    ours = best(OURS)
    if entrant == UNLIMITED:  # It learns as one machine does with both batches.
        return replace(best(ALONE, 2 * ours.batch), entrant=entrant, batch=ours.batch)
    if entrant == UNEQUAL:  # The same rows in all, of which the slow host computes a fifth.
        return Setting(entrant, 2 * ours.batch, ours.rate, round(0.8 * ours.steps))
    return best(entrant)


def parsed(text: str) -> Setting:
    """Return the setting that an argument of the command describes."""
    entrant, batch, rate, steps, *options = text.split()
    pairs = (option.split("=") for option in options)
    return Setting(
        entrant, int(batch), float(rate), int(steps), {k: json.loads(v) for k, v in pairs}
    )


def add_trials(settings: list[Setting]) -> None:
    """Run these settings to the end of their schedules, and save the results."""
    made = trials()
    for setting, run in zip(
        settings, whole_runs(settings, TUNING_SEED, to_target=False), strict=True
    ):
        (end,) = run["checks"]
        training = end["seconds"] - run["start"]
        made.append(
            Trial(setting, end["loss"], training, seconds_to_one_model(run, end) - training)
        )
    lines = (json.dumps(one._asdict() | {"setting": asdict(one.setting)}) for one in made)
    FILE.write_text("[\n" + ",\n".join(lines) + "\n]\n")


def table() -> str:
    """Return all trials in Markdown."""
    head = "entrant", "batch", "rate", "steps", "options", "loss", "s a step", "estimated s"
    rows = (
        [
            *map(str, asdict(one.setting).values()),
            *(f"{one.loss:.3f}", f"{one.training / one.setting.steps:.2f}", f"{one.seconds:.0f}"),
        ]
        for one in trials()
    )
    return markdown(head, rows)


if __name__ == "__main__":
    exit_on_sigterm()
    if sys.argv[1:]:
        add_trials([*map(parsed, sys.argv[1:])])
    print(table())
