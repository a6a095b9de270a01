"""Tries hyperparameters for the headline's entrants, with a seed that the headline does not use.

    python -m benchmarks.headline.tuning                  # prints all trials; * marks the chosen
    python -m benchmarks.headline.tuning --try scratch powersgd 32 0.01 700 '{"rank": 4}'
    python -m benchmarks.headline.tuning --time           # on an idle machine, after new trials

A trial trains on an unlimited link for its planned steps, which should end near the target. Its
loss gives the steps to the target, and ``--time`` measures a step on the entrant's own link. The
trial with the smallest product is chosen. Entrants that average exact gradients share the trials of
one machine alone, with the batch divided among their hosts. Local SGD shares those of DiLoCo whose
outer step is a plain average. The sparse recipe's trials are simulated.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.headline.entrants import ALONE, ENTRANTS, HOSTS, OURS, TUNING_SEED, Setting
from benchmarks.headline.tasks import TASKS
from benchmarks.headline.whole_run import link_kilobits, step_seconds, whole_run
from benchmarks.race.saving import RESULTS
from benchmarks.testbed import exit_on_sigterm

FILE = RESULTS / "headline" / "tuning.json"

MARGIN = 1.15
"""Schedules are planned so much longer than the estimate, since seeds differ. A run may end before
its schedule does, and learns slowly after it."""


class Trial(NamedTuple):
    """A setting, its final loss, and the seconds of its step; infinite until that is timed."""

    setting: Setting
    loss: float
    step: float

    @property
    def planned(self) -> Setting:
        """The setting with as many steps as the target needs and a margin, in whole periods."""
        setting, task = self.setting, TASKS[self.setting.task]
        steps = MARGIN * setting.steps * 2 ** ((self.loss - task.target) / task.loss_per_doubling)
        if setting.period == 1:
            return replace(setting, steps=round(steps))
        rounds = max(1, round(steps / setting.period))
        period = math.ceil(steps / rounds)
        return replace(
            setting, steps=rounds * period, options={**setting.options, "period": period}
        )

    @property
    def seconds(self) -> float:
        """The estimated time of training to the target."""
        return self.planned.steps * self.step


def trials(task: str, entrant: str) -> list[Trial]:
    """Return an entrant's trials on a task, the best first."""
    saved, found = json.loads(FILE.read_text()), []
    for key, loss in saved["losses"].items():
        tried = Setting(**json.loads(key))
        if tried.task == task and (setting := _equivalent(tried, entrant)):
            found.append(
                Trial(setting, loss, saved.get("steps", {}).get(_step_key(setting), math.inf))
            )
    return sorted(found, key=lambda trial: (trial.seconds, trial.planned.steps))


def chosen(task: str, entrant: str) -> Setting:
    """Return the setting with which an entrant runs in the headline."""
    return trials(task, entrant)[0].planned


def _equivalent(tried: Setting, entrant: str) -> Setting | None:
    """Return the setting with which an entrant learns as a trial did; None if there is none."""
    if tried.entrant == ALONE and ENTRANTS[entrant].exact:
        return replace(tried, entrant=entrant, batch=tried.batch // ENTRANTS[entrant].hosts)
    outer = tried.options.get("outer_rate"), tried.options.get("outer_momentum")
    if entrant == "hivemind" and outer == (1, 0):
        return replace(tried, entrant=entrant, options={"period": tried.period})
    return tried if tried.entrant == entrant else None


def _step_key(setting: Setting) -> str:
    """Name what decides the time of a step; learning rates and lengths do not."""
    options = {name: x for name, x in setting.options.items() if not name.startswith("outer_")}
    return f"{setting.task}, {setting.entrant}, batch {setting.batch}, {options}"


@contextmanager
def updated(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the content of a JSON file and write it back; several commands may run at a time."""
    path.parent.mkdir(exist_ok=True)
    with path.open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        saved = json.loads(file.read() or "{}")
        yield saved
        file.truncate(0)
        file.write(json.dumps(saved, indent=0, sort_keys=True) + "\n")


def try_setting(setting: Setting) -> None:
    """Train once, and save the final loss."""
    if setting.entrant == OURS:  # Its ranks poll, which wastes a machine that runs several trials.
        from benchmarks.headline.simulation import simulated_run

        (check,) = simulated_run(setting, HOSTS, TUNING_SEED, [setting.steps])
    else:
        (check,) = whole_run(setting, TUNING_SEED, [setting.steps], None)["checks"]
    with updated(FILE) as saved:
        saved.setdefault("losses", {})[json.dumps(asdict(setting))] = round(check["loss"], 4)


def time_steps(task: str) -> None:
    """Measure the steps that are not timed yet; ours first, since its batch sets the link."""
    link = cache(lambda: link_kilobits(chosen(task, OURS)))
    for entrant in ENTRANTS:
        untimed = (one.setting for one in trials(task, entrant) if math.isinf(one.step))
        for key, setting in {_step_key(one): one for one in untimed}.items():
            seconds = step_seconds(setting, link_kilobits(setting) if entrant == OURS else link())
            with updated(FILE) as saved:
                saved.setdefault("steps", {})[key] = round(seconds, 4)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    words = "TASK", "ENTRANT", "BATCH", "RATE", "STEPS", "OPTIONS"
    parser.add_argument("--try", dest="trial", nargs=len(words), metavar=words)
    parser.add_argument("--time", action="store_true")
    asked = parser.parse_args()
    if asked.trial:
        task, entrant, *numbers = asked.trial
        try_setting(Setting(task, entrant, *map(json.loads, numbers)))
    for task in TASKS:
        if asked.time:
            time_steps(task)
        for entrant in ENTRANTS:
            for place, trial in enumerate(trials(task, entrant)):
                one = trial.setting
                print(
                    f"{'* '[place > 0]} {task}, {entrant}: batch {one.batch}, rate {one.rate:g}, "
                    f"{dict(one.options)}: loss {trial.loss:.3f} after {one.steps} steps; "
                    f"{trial.planned.steps} × {trial.step:.3f} s = {trial.seconds:.0f} s"
                )


if __name__ == "__main__":
    exit_on_sigterm()
    main()
