"""The table of Results from the outputs of ``make test-gpu`` that are stored in ``results/gpu``."""

from __future__ import annotations

import re
from functools import cache
from typing import NamedTuple

from benchmarks.race.saving import RESULTS
from tools.tables import Tables, markdown

HEADING = re.compile(r"(?m)^(GPT-2|ResNet-50), .* a rank$")
ROW = re.compile(r"(?m)^(?:(\d+) Gbit/s: )?(\S.*?) +([\d.]+)(?: +[\d.]+){3} +ok$")

ALONE = "no exchange"
SIXTEEN_BITS = ("DDP, bf16 hook", "Horovod, fp16")


class Step(NamedTuple):
    """One timed row; ``gigabits`` is 0 without an exchange."""

    model: str
    gigabits: int
    exchange: str
    milliseconds: float


@cache
def stored_steps() -> tuple[Step, ...]:
    """Return the rows of all stored files."""
    steps = []
    for file in sorted(RESULTS.glob("gpu/*.txt")):
        _, *parts = HEADING.split(file.read_text(encoding="utf-8"))
        for model, rows in zip(parts[::2], parts[1::2], strict=True):
            found = ROW.findall(rows)
            steps += [Step(model, int(rate or 0), name, float(ms)) for rate, name, ms in found]
    return tuple(steps)


def milliseconds_of(model: str, gigabits: int, exchanges: tuple[str, ...]) -> float | None:
    """Return the shortest step of these exchanges; None if none of them was timed."""
    wanted = {(model, gigabits, exchange) for exchange in exchanges}
    return min((one.milliseconds for one in stored_steps() if one[:3] in wanted), default=None)


def speed_up(step: Step) -> float | None:
    """Return the speed over the best all-reduce in 16 bits on the same link."""
    rival = milliseconds_of(step.model, step.gigabits, SIXTEEN_BITS)
    return rival and rival / step.milliseconds


def table() -> str:
    """Return each step, also against one without an exchange, and against 16 bits."""
    rows = []
    for step in sorted(stored_steps(), key=lambda one: (one.model, -one.gigabits)):
        if step.exchange != ALONE:
            alone, speed = milliseconds_of(step.model, 0, (ALONE,)), speed_up(step)
            ratios = (alone and step.milliseconds / alone), speed
            cells = (f"{one:.2f}" if one else "" for one in ratios)
            link = f"{step.model}, {step.gigabits} Gbit/s"
            rows.append([link, step.exchange, f"{step.milliseconds:.0f}", *cells])
    head = ["", "exchange", "ms a step", "times as long as no exchange", "speed over 16 bits"]
    return markdown(head, rows)


TABLES: Tables = {"on_gpu": table}
