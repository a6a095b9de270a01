"""Measures the rows of ``benchmarks.real_size``, and makes their table.

Horovod and gossip_hvd are started at once, and take turns while the other is stopped. So each block
of steps under ``recipe="auto"`` is paired with one of Horovod.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

from benchmarks.curve.report import ms, ratio
from benchmarks.race.contenders import TUNED, Contender
from benchmarks.race.launch import Bench
from benchmarks.race.saving import ResultFile, load
from benchmarks.race.turns import in_turns
from benchmarks.real_size.rows import ALONE, AUTO, HOROVOD, OURS, ROWS, SLEEP
from gossip_hvd.buffer import compiled
from tools.tables import Tables, markdown

REPEATS, STEM = 3, "real-size"

Measured = dict[str, Any]
"""The name of a row, and by entrant the slowest rank's seconds of a step in each block."""


def measure(name: str, repeats: int = REPEATS, width: int = 64) -> Measured:
    """Run the row of that name."""
    row = ROWS[name]
    rate = f"{round(1000 * row.gigabits / row.slowed)}mbit"
    bench = Bench(row.hosts, row.ranks, rate, compute=SLEEP * row.slowed, steps=row.steps)
    words = "--row", name, "--repeats", f"{repeats}", "--width", f"{width}", "--entrants"
    # Those settings of Open MPI help Horovod on slow links only.
    settings = TUNED if row.gigabits <= 1 else {}
    contenders = [
        Contender("horovod", "real_size", (*words, json.dumps([HOROVOD])), settings),
        # Between hosts Horovod's thread keeps a core busy, which would slow the plain program too.
        Contender("gossip_hvd", "real_size", (*words, json.dumps([*row.entrants, ALONE]))),
    ]
    compiled.status()  # A machine compiles the C loops once, which is no part of a step.
    found: Measured = {"row": name}
    for ranks in in_turns([(bench, contender) for contender in contenders], timeout=1200):
        for entrant in ranks[0]:
            turns = zip(*(rank[entrant] for rank in ranks), strict=True)
            found[entrant] = [max(turn, key=lambda block: block["step"]) for turn in turns]
    return found


def table(rows: Iterable[Measured], figure: str = "step") -> str:
    """Return the milliseconds of a step, or with ``"cpu"`` its processor time."""
    entrants, lines = (ALONE, HOROVOD, *OURS), []
    for row in rows:
        seconds = {name: [block[figure] for block in row.get(name, ())] for name in entrants}
        cells = [ms(blocks) if blocks else "" for blocks in seconds.values()]
        speed_up = ratio(seconds[HOROVOD], seconds[AUTO])
        lines.append([ROWS[row["row"]].title, *cells, f"**{speed_up}**"])
    return markdown(["ms a step", *entrants, f"speed-up of {AUTO}"], lines)


def run(*, save: bool, names: Iterable[str] = ROWS, repeats: int = REPEATS, width: int = 64) -> str:
    """Measure some rows and return their tables; ``save`` stores them in benchmarks/results."""
    file = ResultFile("real_size", STEM)
    rows = [measure(name, repeats, width) for name in names]
    if save:
        file.write({"rows": rows})
    return f"{table(rows)}\nIn processor time:\n{table(rows, 'cpu')}"


TABLES: Tables = {"real_size": lambda: table(load(STEM)["rows"])}
