"""The papers' settings for ResNet-50, and the command line of both ResNet programs.

README.md beside this file says which settings could be confirmed.
"""

from __future__ import annotations

import argparse
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gossip_hvd.schedules import warm_up_and_decay

USUAL = {"method": "crossover", "epochs": 90, "batch": 32, "pixels": 224}
PRESETS: dict[str | None, dict[str, Any]] = {
    None: {},
    "crossover": {"batch": 256, "global_batch": 86_016, "group_size": 1, "smoothing": 0.1},
    "pga": {"method": "gossip_pga", "epochs": 120},
    "aga": {"method": "gossip_aga", "epochs": 120},
    "gossipgrad": {"method": "gossipgrad", "group_size": 1, "ring": True},
}
SMALL = {"epochs": 5, "batch": 16, "pixels": 32, "workers": 0}

MOST_WORKERS = 16

PGA_OR_AGA = "their slides do not say whether by Gossip-PGA or by Gossip-AGA"
TO_76_PERCENT = (
    "76 % after 4.23 h on 8 × 8 GPUs (all-reduce: 5.57 h), and after 1.20 h on 32 × 8 (1.74 h); "
    f"{PGA_OR_AGA}"
)
PUBLISHED = {
    "crossover": "75.73 % on 8 ranks (all-reduce: 75.67, SGP: 75.35), and on 64 ranks 74.06 % flat "
    "and 75.73 % in 8 groups (75.62, 73.13); 0.495 s for an iteration on 8 ranks (0.566, 0.496)",
    "pga": TO_76_PERCENT,
    "aga": TO_76_PERCENT,
    "gossipgrad": "the usual accuracy, at nearly 100 % efficiency on 128 GPUs",
}


def parse(parser: argparse.ArgumentParser, name: str) -> argparse.Namespace:
    """Add the common options to a program's, and read them; the paper gives their defaults."""
    add = parser.add_argument
    add("data", type=Path, nargs="?", help="the folder of train and val; --small needs none")
    add("--paper", choices=[*PUBLISHED], help="whose experiment; it sets the other defaults")
    add("--small", action="store_true", help="a tiny network and run, for two cores")
    add("--method", help="such as the baselines allreduce, sgp, gossip and local_sgd")
    add_recipe_and_seed(parser)
    add("--group-size", type=positive, help="ranks that average their gradients (a machine's)")
    add("--period", type=positive, help="steps between exact averages (6; at first 4 for AGA)")
    add("--ring", action=argparse.BooleanOptionalAction, help="pass samples round a ring of ranks")
    add("--epochs", type=positive, help="the schedule follows them")
    add("--batch", type=positive, help="images of a rank in one pass")
    add("--global-batch", type=positive, help="images of all ranks in a step, by accumulation")
    add("--rate", type=float, help="the highest learning rate")
    add("--smoothing", type=float, default=0.0, help="of the labels")
    add("--pixels", type=positive, help="width of an image")
    add("--workers", type=int, help="loading processes or threads of a rank (its spare cores)")
    add("--output", type=Path, help="for checkpoints and the model (a folder in runs/)")
    args = parser.parse_args()
    parser.set_defaults(**USUAL | PRESETS[args.paper])
    if args.recipe:
        parser.set_defaults(method=None)
    if args.small:
        parser.set_defaults(**SMALL, global_batch=64)
    elif args.data is None:
        parser.error("name the folder of the images, or add --small")
    args = parser.parse_args()
    is_experiment = args.paper or args.small
    args.output = args.output or (
        folder_of(name, parser, args) if is_experiment else Path("runs", name)
    )
    return args


def add_recipe_and_seed(parser: argparse.ArgumentParser) -> None:
    """Add two options of all experiments; the library checks the name of the recipe."""
    add = parser.add_argument
    add("--recipe", help="in place of --method: one of the library's, such as accurate or sparse")
    add("--seed", type=natural, default=0, help="of weights, data, crops and peers (0)")


def folder_of(name: str, parser: argparse.ArgumentParser, args: argparse.Namespace) -> Path:
    """Return a folder that is named after the settings, so that no other experiment resumes it."""
    words = [
        f"{option}={getattr(value, 'name', value)}"
        for option, value in vars(args).items()
        if value != parser.get_default(option) and option not in ("workers", "save_every")
    ]
    return Path("runs", ",".join([name, *words]))


def positive(text: str) -> int:
    """Read a whole number of at least 1."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def natural(text: str) -> int:
    """Read a whole number of at least 0."""
    if int(text) < 0:
        raise ValueError(text)
    return int(text)


def seed_of_rank(seed: int, rank: int) -> int:
    """Return a seed of 32 bits that no other rank has, also in the runs with neighbouring seeds."""
    return (1_000_003 * seed + rank) % 2**32


def spare_cores(allgather: Callable[[Any], list[Any]]) -> int:
    """Return a number of workers: this rank's share of its cores, less one that trains."""
    cores = os.sched_getaffinity(0)
    host = socket.gethostname()
    ranks = sum(
        other == host and bool(cores & theirs) for other, theirs in allgather((host, cores))
    )
    return max(1, min(MOST_WORKERS, len(cores) // ranks - 1))


def gossip_options(args: argparse.Namespace, warm_up: int, of_paper: bool = True) -> dict[str, Any]:
    """Return the options of ``DistributedOptimizer`` that the command line asks for."""
    if args.recipe:
        given = {"recipe": args.recipe, "method": args.method, "period": args.period}
        options = {name: value for name, value in given.items() if value is not None}
    elif of_paper or args.period:
        options = method_options(args.method, args.period, warm_up)
    else:
        options = {"method": args.method}
    if of_paper and not args.recipe:  # A paper's learning rate was tuned under gossip.
        options["lr_correction"] = False
    return options | ({"seed": args.seed} if args.seed else {})


def note_two_nodes(args: argparse.Namespace, nodes: int) -> None:
    """Say that two nodes cannot show how methods of gossip differ."""
    method = args.method or ("crossover" if args.recipe == "auto" else None)
    if nodes == 2 and method in ("crossover", "gossip", "gossip_pga", "gossip_aga"):
        print(
            "Note: this job has two nodes, between which every round of gossip is the exact "
            "mean. So the choice of peers and the periodic averages of Gossip-PGA and -AGA change "
            "nothing. To compare methods, use four machines or more, or a smaller --group-size.",
            flush=True,
        )


def method_options(method: str, period: int | None, warm_up: int) -> dict[str, Any]:
    """Return the options of ``DistributedOptimizer`` with which the papers use a method."""
    graph = {"topology": "one_peer_exponential"}
    options: dict[str, dict[str, Any]] = {
        "gossip": graph,
        "gossip_pga": {"base": "gossip", **graph, "period": period or 6},
        "gossip_aga": {"base": "gossip", **graph, "initial": period or 4, "warm_up": warm_up},
        "local_sgd": {"period": period or 6},
        "gossipgrad": {"timing": "delayed"},
        "sgp": {"peers": 2},
    }
    return {"method": method, **options.get(method, {})}


class Schedule:
    """The steps of a run on so many ranks and images, and its learning rate.

    Attributes:
        passes, steps: in a step, and in an epoch.
        rate: the highest learning rate.
        gossip: the options of ``DistributedOptimizer``.
    """

    def __init__(self, args: argparse.Namespace, ranks: int, images: int) -> None:
        self._args = args
        self.passes = max(1, round((args.global_batch or 0) / (ranks * args.batch)))
        batch = self.passes * ranks * args.batch
        self.steps = images // batch
        if not self.steps:
            raise SystemExit(f"{images} images are fewer than a step takes; lower the batch")
        self.uses_lars = args.paper == "crossover"
        of_lars = (11 if args.method == "crossover" else 9) * (batch / 86_016) ** 0.5
        self.rate = args.rate or (of_lars if self.uses_lars else 0.1 * batch / 256)
        warm_up = max(1, self.steps * args.epochs // 24)
        self.gossip = gossip_options(args, warm_up, of_paper=bool(args.paper))

    def factor(self, step: int) -> float:
        """Return the learning rate of a step, counted from 1, as a part of the highest."""
        total = self.steps * self._args.epochs
        if self.uses_lars:
            return warm_up_and_decay(90 * step, total)
        is_long = self._args.paper in ("pga", "aga")
        epoch = (120 if is_long else 90) * step / total
        drops = sum(epoch > one for one in (30, 60, 90 if is_long else 80))
        return min(1, epoch / 5) * 0.1**drops


def print_time(args: argparse.Namespace, seconds: float) -> None:
    """Print how long the training has taken."""
    way = f"the recipe {args.recipe}" if args.recipe else args.method
    print(f"Training by {way} took {seconds:.0f} s ({seconds / 3600:.2f} h).")


def print_result(args: argparse.Namespace, accuracy: float, seconds: float, model: Path) -> None:
    """Print this run's accuracy and time, and those of the paper."""
    print(f"The merged model, top-1 {accuracy:.1%}, is in {model}.")
    print_time(args, seconds)
    if args.paper:
        print(f"For ResNet-50 on ImageNet, the authors report {PUBLISHED[args.paper]}.")
