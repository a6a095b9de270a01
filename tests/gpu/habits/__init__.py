"""Habits of people who train on GPUs: streams, graphs, mixed precision, forked loaders and more.

Each habit runs twice: as one plain model that trains on the batches of both ranks, the *control*,
and on two ranks that share the first GPU. A row says how far the two end from each other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path

from gpu.habits import with_ddp, with_horovod
from gpu.habits.models import RANKS
from gpu.hosted import CUDA
from gpu.hosts import DDP, HOROVOD, Hosts
from gpu.table import Table

HABITS = {
    api: {habit.__name__: habit for habit in module.HABITS}
    for api, module in ((HOROVOD, with_horovod), (DDP, with_ddp))
}
NAMES = tuple(HABITS[HOROVOD] | HABITS[DDP])

USUAL = ("default", "bits4")
"""With such small models and no slow link, the default alone might never leave the host library."""

LIMIT = 60
"""Seconds for one habit, which may have to compile or to import a trainer."""


def obstacle(api: str, habit: Callable) -> str | None:
    """Why a habit cannot run on this machine."""
    package = "horovod" if api == HOROVOD else getattr(habit, "package", "torch")
    if not find_spec(package):
        return f"{package} is not installed"
    return "it needs a GPU" if getattr(habit, "needs_cuda", False) and not CUDA else None


def check_all(table: Table, log: Path, exchanges: Sequence[str], names: Sequence[str]) -> None:
    table.heading("Habits, against one model on all rows", "loss", "allowed", "weights", "allowed")
    for api, habits in HABITS.items():
        obstacles = {name: obstacle(api, habits[name]) for name in habits if name in names}
        for name in filter(obstacles.get, obstacles):
            table.row(f"{api}: {name}: not run, since {obstacles[name]}")
        possible = [name for name in obstacles if not obstacles[name]]
        for exchange in exchanges:
            order = "gpu.habits.program", api, {"exchange": exchange}, possible, LIMIT
            for name, result in Hosts(RANKS, log).rows(*order):
                report(table, f"{api}, {exchange}: {name}", result)


def report(table: Table, title: str, result: dict) -> None:
    if "error" in result:
        table.fail(title, result["error"])
        return
    title += f", {result['chose']}" if result["chose"] else ""
    table.check(not result["faults"], title, *(f"{one:.3f}" for one in result["figures"]))
    for fault in result["faults"]:
        table.note(fault)
