"""Measures the rows of ``benchmarks.real_size``, and makes their table.

Horovod and gossip_hvd are started at once, and take turns while the other is stopped. So each block
of our steps is paired with one of Horovod.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks.curve.report import ms, ratio, spread
from benchmarks.race.contenders import TUNED, Contender
from benchmarks.race.launch import Bench
from benchmarks.race.saving import RESULTS, ResultFile, load
from benchmarks.race.turns import in_turns
from benchmarks.real_size.rows import (
    ALL_REDUCE,
    ALL_REDUCE_ROWS,
    ALONE,
    AUTO,
    AUTO_METHOD,
    BITS_4,
    BITS_ROWS,
    DRIFT_ROWS,
    EVERY_ROW,
    GOSSIP,
    HOROVOD,
    HOROVOD_32,
    NORMALIZED,
    OVERLAP_ROWS,
    ROWS,
    Row,
)
from tools.tables import Tables, markdown

REPEATS, STEM, OVERLAP_STEM = 3, "real-size-all-reduce", "real-size-overlap"

STEMS = {"all-reduce": STEM, "overlap": OVERLAP_STEM}
"""The comparisons that the manual shows, and their files in benchmarks/results."""

RUN = 1000
"""The steps of the run with which the cost of trials is compared."""

Measured = dict[str, Any]
"""The name of a row, and by entrant the slowest rank's seconds of a step in each block."""


def measure(name: str, repeats: int = REPEATS, width: int = 64) -> Measured:
    """Run the row of that name."""
    row = EVERY_ROW[name]
    rate = f"{round(1000 * row.gigabits / row.slowed)}mbit" if row.gigabits < math.inf else None
    bench = Bench(row.hosts, row.ranks, rate, compute=row.sleep * row.slowed, steps=row.steps)
    words = "--row", name, "--repeats", f"{repeats}", "--width", f"{width}", "--entrants"
    # Those settings of Open MPI help Horovod on slow links only.
    settings = TUNED if row.gigabits <= 1 and HOROVOD in row.horovods else {}
    ours = [*row.entrants, ALONE] if row.alone else row.entrants
    contenders = [
        Contender("horovod", "real_size", (*words, json.dumps(row.horovods)), settings),
        # Between hosts Horovod's thread keeps a core busy, which would slow the plain program too.
        Contender("gossip_hvd", "real_size", (*words, json.dumps(ours))),
    ]
    found: Measured = {"row": name}
    for ranks in in_turns([(bench, contender) for contender in contenders], timeout=1200):
        for entrant in ranks[0]:
            turns = zip(*(rank[entrant] for rank in ranks), strict=True)
            found[entrant] = [max(turn, key=lambda block: block["step"]) for turn in turns]
    return found


def speed_ups(row: Measured, figure: str = "step") -> list[float]:
    """Return Horovod's time over that of ``"auto"``, turn by turn."""
    return [
        theirs[figure] / own[figure] for theirs, own in zip(row[HOROVOD], row[AUTO], strict=True)
    ]


def speed_ups_over_best(row: Measured, entrant: str, figure: str = "step") -> list[float]:
    """Return the time of Horovod's fastest variant over that of this entrant, turn by turn."""
    variants = ([block[figure] for block in row[name]] for name in EVERY_ROW[row["row"]].horovods)
    best = min(variants, key=fmean)
    return [theirs / own[figure] for theirs, own in zip(best, row[entrant], strict=True)]


def table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return the milliseconds of a step, or with ``"cpu"`` its processor time."""
    entrants, lines = (ALONE, HOROVOD, *GOSSIP), []
    for row in rows:
        seconds = {name: [block[figure] for block in row.get(name, ())] for name in entrants}
        cells = [ms(blocks) if blocks else "" for blocks in seconds.values()]
        speed_up = spread(speed_ups(row, figure), 2)
        lines.append([ROWS[row["row"]].title, *cells, f"**{speed_up}**"])
    head = ["ms a step", *(name.replace(AUTO, '`recipe="auto"`') for name in entrants), "speed-up"]
    return markdown(head, lines)


def trials_cost(row: Measured) -> float:
    """Return the part of a run of ``RUN`` steps that the steps before the last choice have lost."""
    blocks = row[AUTO_METHOD]
    step, start = fmean(block["step"] for block in blocks), blocks[0]
    lost: float = start["first_seconds"] - start["first_steps"] * step
    return max(0.0, lost) / (RUN * step)


def step_table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return the milliseconds of a step with each all-reduce."""
    entrants, lines = (ALONE, HOROVOD_32, HOROVOD, *ALL_REDUCE, AUTO_METHOD), []
    for row in rows:
        seconds = ([block[figure] for block in row.get(name, ())] for name in entrants)
        lines.append([EVERY_ROW[row["row"]].title, *(ms(one) if one else "" for one in seconds)])
    return markdown(["ms a step", *entrants], lines)


def auto_table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return the speed of ``method="auto"`` over that of the fixed all-reduces."""
    lines = []
    for row in rows:
        names = (HOROVOD_32, *ALL_REDUCE, AUTO_METHOD)
        seconds = {name: [block[figure] for block in row.get(name, ())] for name in names}
        own = seconds[AUTO_METHOD]
        ours = min((seconds[name] for name in ALL_REDUCE if seconds[name]), key=fmean)
        lines.append(
            [
                EVERY_ROW[row["row"]].title,
                row[AUTO_METHOD][-1]["choice"],
                ratio(seconds[HOROVOD_32], own) if seconds[HOROVOD_32] else "",
                f"**{spread(speed_ups_over_best(row, AUTO_METHOD, figure), 2)}**",
                ratio(ours, own),
                f"{100 * trials_cost(row):.1f}",
            ]
        )
    rivals = "the unchanged script", "the host library's best", "our best all-reduce"
    head = [f"speed of {AUTO_METHOD}", "it keeps", *(f"over {one}" for one in rivals), "trials, %"]
    return markdown(head, lines)


def all_reduce_table(rows: Sequence[Measured], figure: str = "step") -> str:
    """Return both of these tables."""
    return f"{step_table(rows, figure)}\n{auto_table(rows, figure)}"


def bits_table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return the speed of each normalized all-reduce over that of the plain 4 bits."""
    lines = []
    for row in rows:
        plain, *others = ([block[figure] for block in row[name]] for name in (BITS_4, *NORMALIZED))
        speeds = (f"**{ratio(plain, one)}**" for one in others)
        lines.append([EVERY_ROW[row["row"]].title, ms(plain), *speeds])
    return markdown(["", "4 bits: ms a step", *(f"speed of {name}" for name in NORMALIZED)], lines)


def drift_table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return what ``drift_correction`` adds to a step, turn by turn."""
    lines = []
    for row in rows:
        job = EVERY_ROW[row["row"]]
        names = *job.horovods, *job.entrants
        without, with_it = ([block[figure] for block in row[name]] for name in names)
        lines.append([job.title, ms(without), ms(with_it), f"**{ratio(with_it, without)}**"])
    return markdown(["ms a step", "without", "with `drift_correction`", "ratio"], lines)


def overlap_table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return each entrant's step as a multiple of a step without any exchange."""
    entrants, lines = (HOROVOD, *next(iter(OVERLAP_ROWS.values())).entrants), []
    for row in rows:
        alone, *others = ([block[figure] for block in row[name]] for name in (ALONE, *entrants))
        lines.append([EVERY_ROW[row["row"]].title, ms(alone), *(ratio(x, alone) for x in others)])
    return markdown(["times as long as no exchange", f"{ALONE}: ms", *entrants], lines)


COMPARISONS: dict[str, tuple[Mapping[str, Row], Callable[..., str]]] = {
    "all-reduce": (ALL_REDUCE_ROWS, all_reduce_table),
    "gossip": (ROWS, table),
    "bits": (BITS_ROWS, bits_table),
    "drift": (DRIFT_ROWS, drift_table),
    "overlap": (OVERLAP_ROWS, overlap_table),
}
"""The rows of each comparison, and what makes their table."""


def _with_other_stored_rows(stem: str, rows: list[Measured]) -> list[Measured]:
    """Add the stored rows that were not measured again; each of these names its own commit."""
    if not (RESULTS / f"{stem}.json").exists():
        return rows
    stored = load(stem)
    earlier = {row["row"]: {"commit": stored["about"]["commit"], **row} for row in stored["rows"]}
    by_name = earlier | {row["row"]: row for row in rows}
    return [by_name[name] for name in EVERY_ROW if name in by_name]


def run(
    comparison: str,
    *,
    save: bool,
    names: Iterable[str] | None = None,
    repeats: int = REPEATS,
    width: int = 64,
) -> str:
    """Measure some or all rows of a comparison, and return their tables.

    With ``save``, the rows are stored in benchmarks/results, beside the other ones there.
    """
    stem, (every, text_of) = STEMS.get(comparison, ""), COMPARISONS[comparison]
    file = ResultFile("real_size", stem)
    rows = []
    for name in names or every:
        rows.append(measure(name, repeats, width))
        print(json.dumps(rows[-1]), file=sys.stderr, flush=True)  # All take twenty minutes.
    if save:
        file.write({"rows": _with_other_stored_rows(stem, rows)})
    return f"{text_of(rows)}\nIn processor time:\n{text_of(rows, 'cpu')}"


TABLES: Tables = {
    "real_size_auto": lambda: auto_table(load(STEM)["rows"]),
    "real_size_overlap": lambda: overlap_table(load(OVERLAP_STEM)["rows"]),
    "real_size_steps": lambda: step_table(load(STEM)["rows"]),
}
