"""Trains over an emulated slow link: by all-reduce in fp16, by default, and by Crossover-SGD.

``make demo`` runs it with ``torch_digits.py``, and ``make demo-keras`` with ``keras_digits.py``.
Four ranks of this machine are four nodes. It prints the time and the final accuracy of each run,
draws build/demo.png, and ends with an error if an accuracy is too low.

Slowing down Horovod's own connections needs root, so the all-reduce is this library's. It sends the
bytes and computes the mean that Horovod does. The link sets most of its time, and the processor
most of the other runs', so the ratios depend on the machine.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from matplotlib.figure import Figure
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Table

from gossip_hvd.anywhere.rendezvous.launching.attended import Attended
from gossip_hvd.anywhere.rendezvous.launching.hosts import MPIRUN

EXAMPLE = Path(__file__).with_name(sys.argv[1] if sys.argv[1:] else "torch_digits.py")
PLOT = Path(__file__).resolve().parents[1] / "build" / "demo.png"
RANKS = 4
EPOCHS = 7
MEGABITS, ROUND_TRIP = 10, 1
EXACT, DEFAULT, GOSSIP = "all-reduce in fp16", "the default", 'Crossover-SGD, recipe="auto"'
WAYS = {
    EXACT: ["--method", "allreduce", "--timing", "backward", "--fp16"],
    DEFAULT: [],
    GOSSIP: ["--method", "crossover", "--recipe", "auto", "--lr-correction"],
}
LEAST_ACCURACY = 0.97
LARGEST_LOSS = 0.02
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
    "GOSSIP_HVD_EMULATE_LINK": f"{MEGABITS}mbit,{ROUND_TRIP}ms",
}

# (name, title of the column, factor from the unit of the JSON file to that of the table, format)
COLUMNS = (
    ("seconds", "seconds of\ntraining", 1, ".1f"),
    ("merged_accuracy", "final\naccuracy, %", 100, ".1f"),
    ("bytes_per_node", "MB that a\nnode sent", 1e-6, ".0f"),
)

Found = dict[str, dict]
"""The results of each way."""


class DemoError(Exception):
    """An error that ends the demo; the user sees its text only."""


def main() -> int:
    started = time.monotonic()
    console = Console()
    console.print(
        f"{RANKS} nodes learn to read handwritten digits over an EMULATED link of {MEGABITS} "
        f"Mbit/s and {ROUND_TRIP} ms, for {EPOCHS} epochs. The training takes about a minute. "
        "The baseline is gossip_hvd's own all-reduce, which sends Horovod's bytes. README's table "
        "has other models and links, so expect another ratio here.",
        highlight=False,
    )
    try:
        found = run_all(console)
    except DemoError as error:
        console.print(f"\nmake demo: {error}", markup=False, highlight=False)
        return 1
    except KeyboardInterrupt:
        console.print("\nmake demo: interrupted")
        return 130
    draw(found)
    console.print(table(found))
    console.print(
        f"{summary(found)} The plot: {PLOT}\n\n"
        "To try your own script on this link:\n. .venv/bin/activate\n"
        f"GOSSIP_HVD_EMULATE_LINK={MEGABITS}mbit,{ROUND_TRIP}ms "
        "horovodrun -np 4 python train.py\n",
        highlight=False,
        soft_wrap=True,  # A command that is broken into lines cannot be pasted.
    )
    complaints = judge(found)
    for complaint in complaints:
        console.print(complaint, style="bold red")
    console.print(
        f"{'Failed' if complaints else 'Finished'} after {time.monotonic() - started:.0f} s."
    )
    return 1 if complaints else 0


def run_all(console: Console) -> Found:
    """Train in every way."""
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("epochs, {task.fields[seconds]} s of training"),
    )
    with tempfile.TemporaryDirectory() as folder, Progress(*columns, console=console) as progress:
        files = {way: Path(folder) / f"{i}.json" for i, way in enumerate(WAYS)}
        runs = []
        for way, file in files.items():
            progress.add_task(way, total=EPOCHS, seconds="0.0")
            options = [*WAYS[way], "--curve", "--json", f"{file}", "--epochs", f"{EPOCHS}"]
            runs.append(shlex.join(options))
        launch(runs, lambda line: follow(progress, line))
        return {way: json.loads(file.read_text())["runs"][0] for way, file in files.items()}


def follow(progress: Progress, line: str) -> None:
    """Count the epochs in a line of the job's output, and show what the job has chosen."""
    if epoch := re.search(r"epoch +\d+ of .*, ([\d.]+) s", line):
        advance(progress, seconds=epoch[1])
    elif re.search(r"gossip_hvd: .* uses .* from step", line):
        progress.console.print(line.strip(), markup=False, highlight=False)


def advance(progress: Progress, seconds: str) -> None:
    """Count one more epoch; without a terminal, print a line for the first and the last.

    The bar shows the seconds that the job has measured, which leave out its start and its tests.
    """
    now = next(task for task in progress.tasks if not task.finished)
    progress.update(now.id, advance=1, seconds=seconds)
    if not progress.console.is_terminal and (now.completed == 1 or now.completed % EPOCHS == 0):
        print(f"{now.description}: {now.completed:.0f} of {now.total:.0f} epochs", flush=True)


def launch(runs: list[str], on_line: Callable[[str], None]) -> None:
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
                on_line(lines[-1])
            code = job.process.wait()
        finally:
            timer.cancel()
    if code != 0:
        why = "took too long" if time.monotonic() > deadline else f"ended with {code}"
        raise DemoError(f"{shlex.join(command)} {why}:\n{''.join(lines[-60:])}")


def summary(found: Found) -> str:
    """Return how the default and gossip compare with all-reduce."""
    exact, default, gossip = (found[way]["seconds"] for way in WAYS)
    return (
        f"With only the import changed, the training was {exact / default:.1f} times as fast as "
        f"with {EXACT}, and with Crossover-SGD {exact / gossip:.1f} times. The all-reduce "
        "mostly waits for the link. "
        f"With fewer bits the processor limits a step, and here {RANKS} ranks share "
        f"{len(os.sched_getaffinity(0))} cores, so a faster or idler machine shows a higher ratio."
    )


def table(found: Found) -> Table:
    """Return the table of results, one line for each way."""
    result = Table(box=SIMPLE_HEAD, padding=(0, 1, 0, 0), pad_edge=False)
    result.add_column("options")
    for _, title, _, _ in COLUMNS:
        result.add_column(title, justify="right", no_wrap=True)
    for way, run in found.items():
        result.add_row(way, *(f"{run[name] * unit:{form}}" for name, _, unit, form in COLUMNS))
    return result


def draw(found: Found) -> None:
    """Draw every run's accuracy against its seconds."""
    figure = Figure((7, 4), layout="constrained")
    title = f"{RANKS} nodes on an emulated link of {MEGABITS} Mbit/s and {ROUND_TRIP} ms"
    axes = figure.add_subplot(title=title, xlabel="seconds of training", ylabel="test accuracy")
    for way, run in found.items():
        axes.plot(*zip(*run["curve"], strict=True), ".-", label=way)
    axes.yaxis.set_major_formatter("{x:.0%}")
    axes.set(xlim=(0, None), ylim=(0.5, 1))
    axes.legend(loc="lower right")
    PLOT.parent.mkdir(exist_ok=True)
    figure.savefig(PLOT, dpi=120)


def judge(found: Found) -> list[str]:
    """Return a sentence for each result that is too low."""
    complaints = []
    for way, run in found.items():
        if (accuracy := run["merged_accuracy"]) < LEAST_ACCURACY:
            complaints.append(f"{way}: accuracy {accuracy:.1%}, less than {LEAST_ACCURACY:.0%}")
        if (loss := found[EXACT]["merged_accuracy"] - accuracy) > LARGEST_LOSS:
            complaints.append(f"{way}: {100 * loss:.1f} points below all-reduce")
    return complaints


if __name__ == "__main__":
    sys.exit(main())
