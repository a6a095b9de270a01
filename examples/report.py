"""Options, progress and results of the examples, without anything that belongs to gossip."""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from gossip_hvd.job import ranks as hvd
from gossip_hvd.job import session

BAR = 20


def options(description: str, epochs: int, *, curve: bool = False) -> argparse.ArgumentParser:
    """Return a parser of the options of all examples; gossip_hvd has defaults for most of them."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--method", help="auto, allreduce, crossover or gossip; by default none")
    parser.add_argument(
        "--timing", help="atc: after the step (here a method's default); backward; awc: delayed"
    )
    parser.add_argument("--wire-dtype", help="quantize what gossip sends: int8, int4, bfloat16")
    parser.add_argument("--recipe", help="auto: the job chooses its timing and its bits")
    parser.add_argument(
        "--lr-correction",
        action="store_const",
        const=True,
        help="give the steps the length that they have under all-reduce",
    )
    parser.add_argument("--scope", help="the ranks in one Horovod: auto, node or world")
    parser.add_argument(
        "--node-size", type=int, help="number of ranks of a node (by default those of a machine)"
    )
    parser.add_argument(
        "--epochs", type=int, default=epochs, help=f"passes over the training data ({epochs})"
    )
    parser.add_argument(
        "--seed", type=int, nargs="+", default=[0], help="train once for each of these (0)"
    )
    if curve:
        parser.add_argument("--curve", action="store_true", help="test after every epoch too")
        parser.add_argument("--fp16", action="store_true", help="all-reduce gradients in 16 bits")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results here too")
    return parser


def chosen(args: argparse.Namespace, seed: int) -> dict[str, Any]:
    """Return arguments of ``DistributedOptimizer``: the seed, and the options that were given."""
    given = {"method": args.method, "timing": _timing(args), "wire_dtype": args.wire_dtype}
    given |= {"recipe": args.recipe, "lr_correction": args.lr_correction}
    return {"seed": seed, **{name: value for name, value in given.items() if value is not None}}


def _timing(args: argparse.Namespace) -> str | None:
    return args.timing or (None if args.recipe or args.method in (None, "auto") else "atc")


class Training:
    """Counts epochs and seconds; rank 0 prints the progress after each epoch.

    A launcher puts a prefix before every line of a rank, so each epoch prints a new line, and no
    line is redrawn. With ``test``, ``curve`` gets the seconds and the replicas' mean score after
    each epoch.
    """

    def __init__(self, seed: int, epochs: int, test: Callable[[], float] | None = None) -> None:
        self.seed, self.seconds = seed, 0.0
        self.curve: list[tuple[float, float]] = []
        self._epochs, self._test = epochs, test
        self._losses: list[float] = []

    def epochs(self) -> Iterator[int]:
        """Yield the numbers of the epochs, and measure the time that the caller trains."""
        hvd.barrier()
        for epoch in range(self._epochs):
            self._losses.clear()
            started = time.monotonic()
            yield epoch
            self.seconds += time.monotonic() - started
            if self._test:
                self.curve.append((self.seconds, mean_over_ranks(self._test(), "score")))
            if hvd.rank() == 0:
                self._show(epoch + 1)

    def saw(self, loss: float) -> None:
        """Add the loss of one step."""
        self._losses.append(loss)

    def _show(self, epoch: int) -> None:
        bar = "#" * (BAR * epoch // self._epochs)
        loss = sum(self._losses) / max(1, len(self._losses))
        print(
            f"seed {self.seed}, epoch {epoch:2d} of {self._epochs} [{bar:.<{BAR}}] "
            f"loss {loss:.3f}, {self.seconds:.1f} s",
            flush=True,
        )


def mean_over_ranks(value: float, name: str) -> float:
    """Return the mean of one number over all ranks, in double precision."""
    return float(session.current().world.sum([value], name)[0] / hvd.size())


def results(training: Training, gossip: Any, distance: float, sent: int, **quality: float) -> dict:
    """Return the results of one seed: the caller's measurements, and the cost of training."""
    per_rank = mean_over_ranks(sent, "bytes")
    return {
        "seed": training.seed,
        **quality,
        "seconds": mean_over_ranks(training.seconds, "seconds"),
        "rounds": gossip.round,
        "bytes_per_rank": per_rank,
        "bytes_per_node": per_rank * hvd.size() / hvd.nodes(),
        "consensus_distance": distance,
        **({"curve": training.curve} if training.curve else {}),
    }


def finish(args: argparse.Namespace, method: str, runs: Sequence[dict]) -> None:
    """Print the results and write them to ``--json``, on rank 0."""
    if hvd.rank() != 0:
        return
    setting = {
        "method": method,
        "timing": _timing(args) or "as the job chooses",
        "ranks": hvd.size(),
        "nodes": hvd.nodes(),
        "epochs": args.epochs,
    }
    table = Table(title=", ".join(f"{name} {value}" for name, value in setting.items()))
    names = [name for name in runs[0] if name != "curve"]
    for name in names:
        table.add_column(_title(name), justify="right")
    for run in runs:
        table.add_row(*(_text(name, run[name]) for name in names))
    # The table is printed in one piece, because a launcher adds a prefix to every piece.
    console = Console(width=100, color_system=None)
    with console.capture() as captured:
        console.print(table)
    print(captured.get(), end="", flush=True)
    if args.json:
        args.json.write_text(json.dumps({**setting, "runs": list(runs)}, indent=1) + "\n")


def _title(name: str) -> str:
    if name.startswith("bytes_per_"):
        name = f"MB sent a {name.removeprefix('bytes_per_')}"
    return name.replace("_", " ")


def _text(name: str, value: float) -> str:
    if name.startswith("bytes"):
        return f"{value / 1e6:,.1f}"
    if isinstance(value, int):
        return f"{value:,}"
    return f"{value:.1f}" if name == "seconds" else f"{value:.4f}"
