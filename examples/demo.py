"""Compares all-reduce and Crossover-SGD on four ranks of this machine, over three seeds.

``make demo`` runs it with ``torch_digits.py``, and ``make demo-keras`` with ``keras_digits.py``.
The ranks start once and run that example four times: with each method, the ranks as four nodes
of one and as two nodes of two. It prints a sentence and a table, and ends with an error if the
accuracy of a merged model is too low.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
)
from rich.table import Table

from gossip_hvd.elastic.launching.attended import Attended
from gossip_hvd.elastic.launching.hosts import MPIRUN

EXAMPLE = Path(__file__).with_name(sys.argv[1] if sys.argv[1:] else "torch_digits.py")
RANKS = 4
SEEDS = (0, 1, 2)
EPOCHS = 10
NODE_SIZES = (1, 2)
METHODS = ("allreduce", "crossover")
LEAST_ACCURACY = 0.97
LARGEST_LOSS = 0.01
LONGEST_SECONDS = 2400.0

# There may be more ranks than cores: a rank uses one thread and yields its core while it waits.
ENVIRONMENT = {
    **MPIRUN,
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "^openib",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMP_NUM_THREADS": "1",
    "TF_CPP_MIN_LOG_LEVEL": "3",
    "TF_ENABLE_ONEDNN_OPTS": "1",
    "TF_NUM_INTRAOP_THREADS": "1",
}

# (name, title of the column, factor from the unit of the JSON file to that of the table, format)
COLUMNS = (
    ("merged_accuracy", "merged\naccuracy\n%", 100, ".1f"),
    ("replicas_accuracy", "mean of\nreplicas\n%", 100, ".1f"),
    ("seconds", "training\n\nseconds", 1, ".1f"),
    ("bytes_per_rank", "sent a\nrank\nMB", 1e-6, ".0f"),
    ("bytes_per_node", "sent a\nnode\nMB", 1e-6, ".0f"),
    ("consensus_distance", "consensus\ndistance\n10⁻³", 1e3, ".1f"),
)


class DemoError(Exception):
    """An error that ends the demo; the user sees its text only."""


def main() -> int:
    started = time.monotonic()
    console = Console()
    console.print(
        f"{RANKS} ranks learn to read handwritten digits, {EPOCHS} epochs, "
        f"seeds {', '.join(map(str, SEEDS))}."
        " With PyTorch this takes about two minutes on two cores."
    )
    try:
        found = run_all(console)
    except DemoError as error:
        console.print(f"\nmake demo: {error}", markup=False, highlight=False)
        return 1
    except KeyboardInterrupt:
        console.print("\nmake demo: interrupted")
        return 130
    console.print(f"\n{summary(found)}", highlight=False)
    console.print(table(found))
    console.print(
        "Mean ± standard deviation over seeds, on test data. Seconds are of "
        "training alone. Sent is what gossip_hvd itself sends to other nodes. "
        "Between two nodes ½ + ½ is the exact mean, so their distance is zero."
    )
    complaints = judge(found)
    for complaint in complaints:
        console.print(complaint, style="bold red")
    console.print(f"{'Failed' if complaints else 'Good'} after {time.monotonic() - started:.0f} s.")
    return 1 if complaints else 0


def run_all(console: Console) -> dict[tuple[str, int], list[dict]]:
    """Return the results of all seeds, by method and size of a node."""
    settings = [(method, size) for size in NODE_SIZES for method in METHODS]
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("epochs"),
        TimeElapsedColumn(),
    )
    with tempfile.TemporaryDirectory() as folder, Progress(*columns, console=console) as progress:
        files = {setting: Path(folder) / f"{i}.json" for i, setting in enumerate(settings)}
        runs = []
        for (method, node_size), file in files.items():
            title = f"{method}, {nodes(node_size)}"
            progress.add_task(title, start=not runs, total=EPOCHS * len(SEEDS))
            options = ["--method", method, "--node-size", f"{node_size}", "--json", f"{file}"]
            runs.append(shlex.join([*options, "--epochs", f"{EPOCHS}", "--seed", *map(str, SEEDS)]))
        launch(runs, lambda: advance(progress))
        return {setting: json.loads(file.read_text())["runs"] for setting, file in files.items()}


def advance(progress: Progress) -> None:
    """Count one more epoch; without a terminal, print a line for the first and for each seed."""
    now = next(task for task in progress.tasks if not task.finished)
    progress.start_task(now.id)
    progress.advance(now.id)
    if not progress.console.is_terminal and (now.completed == 1 or now.completed % EPOCHS == 0):
        print(f"{now.description}: {now.completed:.0f} of {now.total:.0f} epochs", flush=True)


def launch(runs: list[str], epoch_done: Callable[[], None]) -> None:
    """Run the example with each line of options; its ranks end with this program.

    Raises:
        DemoError: the example failed or took too long; the text ends with its last output.
    """
    programs = Path(sys.executable).parent
    repeat = [sys.executable, f"{EXAMPLE.with_name('repeat.py')}", EXAMPLE.stem, *runs]
    command = ["mpirun", "-np", f"{RANKS}", *repeat]  # horovodrun would import the framework too
    environment = {**os.environ, **ENVIRONMENT}
    environment["PATH"] = f"{programs}{os.pathsep}{environment.get('PATH', '')}"
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    lines = []
    deadline = time.monotonic() + LONGEST_SECONDS
    with Attended(command, environment, **output) as job:
        timer = threading.Timer(LONGEST_SECONDS, job.end)
        timer.start()
        try:
            for line in job.process.stdout:
                lines.append(line.decode(errors="replace"))
                if re.search(r"epoch +\d+ of", lines[-1]):
                    epoch_done()
            code = job.process.wait()
        finally:
            timer.cancel()
    if code != 0:
        why = "took too long" if time.monotonic() > deadline else f"ended with {code}"
        raise DemoError(f"{shlex.join(command)} {why}:\n{''.join(lines[-60:])}")


def summary(found: dict[tuple[str, int], list[dict]]) -> str:
    """Return how gossip compares with all-reduce when every rank is a node."""
    gossip, exact = (
        {name: statistics.mean(run[name] for run in found[method, 1]) for name, *_ in COLUMNS}
        for method in ("crossover", "allreduce")
    )

    def compared(name: str) -> str:
        percent = round(100 * (gossip[name] / exact[name] - 1))
        return f"{abs(percent)}% {'more' if percent > 0 else 'fewer'}" if percent else "as many"

    return (
        f"On {RANKS} nodes gossip read {gossip['merged_accuracy']:.1%} of the digits right and "
        f"all-reduce {exact['merged_accuracy']:.1%}; gossip sent {compared('bytes_per_node')} "
        f"bytes and took {compared('seconds')} seconds. Seconds on one machine say little: "
        f"fewer bytes save time where links are slow."
    )


def table(found: dict[tuple[str, int], list[dict]]) -> Table:
    """Return the table of results, one line for each method and size of a node."""
    result = Table(box=SIMPLE_HEAD, padding=(0, 1, 0, 0), pad_edge=False)
    result.add_column("method", no_wrap=True)
    result.add_column("nodes", no_wrap=True)
    for _, title, _, _ in COLUMNS:
        result.add_column(title, justify="right", no_wrap=True)
    for (method, node_size), runs in found.items():
        cells = [
            mean_and_spread([run[name] * unit for run in runs], form)
            for name, _, unit, form in COLUMNS
        ]
        result.add_row(method, nodes(node_size), *cells)
    return result


def mean_and_spread(values: list[float], form: str) -> str:
    """Return a text such as ``98.9 ±0.2``; without ``±`` if all values are equal."""
    spread = statistics.stdev(values)
    return f"{statistics.mean(values):{form}}" + (f" ±{spread:{form}}" if spread else "")


def judge(found: dict[tuple[str, int], list[dict]]) -> list[str]:
    """Return a sentence for each result that is too low."""
    complaints = []
    merged = {key: [run["merged_accuracy"] for run in runs] for key, runs in found.items()}
    for (method, node_size), values in merged.items():
        where, least = f"{method}, {nodes(node_size)}", min(values)
        if least < LEAST_ACCURACY:
            complaints.append(f"{where}: accuracy {least:.1%}, less than {LEAST_ACCURACY:.0%}")
        loss = statistics.mean(merged["allreduce", node_size]) - statistics.mean(values)
        if loss > LARGEST_LOSS:
            complaints.append(f"{where}: {100 * loss:.1f} points below all-reduce")
    return complaints


def nodes(node_size: int) -> str:
    """Return the number of nodes and their size, such as ``2 of 2``."""
    return f"{RANKS // node_size} of {node_size}"


if __name__ == "__main__":
    sys.exit(main())
