"""The problems that ``simulate`` offers, each made from the command's arguments."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.simulation.problems.consensus import Consensus
from gossip_hvd.tools.simulation.problems.fashion import fashion_samples, small_fashion_samples
from gossip_hvd.tools.simulation.problems.library import CHARACTERS, library_samples
from gossip_hvd.tools.simulation.problems.perceptron import Perceptron
from gossip_hvd.tools.simulation.problems.problem import Problem
from gossip_hvd.tools.simulation.problems.quadratic import Quadratic
from gossip_hvd.tools.simulation.problems.samples import Samples, Shards
from gossip_hvd.tools.simulation.problems.teacher import teacher_samples

CONTEXT = 64
"""Characters that the transformer sees."""

HIDDEN: dict[str, tuple[int, ...]] = {"mlp": (64, 64), "small": (32,), "linear": ()}
"""Widths of the hidden layers, for the models of ``fashion`` without convolutions."""


@dataclass(frozen=True)
class Offer:
    """One problem, and what suits it unless the user says otherwise.

    Attributes:
        make: makes it from the command's arguments.
        uses: names of the arguments that change it, from ``CHOICES``.
        optimizer: a name from ``OPTIMIZERS``.
        rate: the first learning rate.
    """

    make: Callable[[argparse.Namespace], Problem]
    uses: tuple[str, ...] = ()
    optimizer: str = "sgd"
    rate: float = 0.05


def _consensus(given: argparse.Namespace) -> Problem:
    return Consensus(given.nodes, seed=given.seed)


def _quadratic(given: argparse.Namespace) -> Problem:
    return Quadratic(given.nodes, noise=given.noise, spread=given.spread, seed=given.seed)


def _teacher(given: argparse.Namespace) -> Problem:
    # Many nodes need more samples; few must not learn theirs by heart.
    count = max(32768, 256 * given.nodes)
    samples = teacher_samples(samples=count, noise=given.noise, seed=given.seed)
    return Perceptron(samples, _shards(given, samples), hidden=(64, 64), seed=given.seed)


def _fashion(given: argparse.Namespace) -> Problem:
    small = given.model in ("small", "linear")
    samples = (small_fashion_samples if small else fashion_samples)(given.data)
    shards = _shards(given, samples)
    if given.model in HIDDEN:
        return Perceptron(samples, shards, hidden=HIDDEN[given.model], seed=given.seed)
    with _needs_torch("--model cnn"):
        from gossip_hvd.tools.torch_problems.convolutional import convolutional
        from gossip_hvd.tools.torch_problems.modules import ModuleProblem
    return ModuleProblem(convolutional, samples, shards, seed=given.seed)


def _text(given: argparse.Namespace) -> Problem:
    with _needs_torch("--problem text"):
        from gossip_hvd.tools.torch_problems.modules import ModuleProblem
        from gossip_hvd.tools.torch_problems.transformer import Transformer
    samples = library_samples(CONTEXT, given.data)
    return ModuleProblem(
        lambda: Transformer(CHARACTERS, CONTEXT),
        samples,
        _shards(given, samples),
        seed=given.seed,
    )


@contextmanager
def _needs_torch(what: str) -> Iterator[None]:
    """Raise ConfigError in place of an import's own error."""
    try:
        yield
    except ImportError as error:
        raise ConfigError(
            f"{what} needs PyTorch and Horovod ({error}): run `make setup`, or see "
            "docs/reference/installing.md."
        ) from None


def _shards(given: argparse.Namespace, samples: Samples) -> Shards:
    return Shards(samples, given.nodes, given.batch, alpha=given.alpha, seed=given.seed)


PROBLEMS = {
    "consensus": Offer(_consensus),
    "quadratic": Offer(_quadratic, ("noise", "spread")),
    "teacher": Offer(_teacher, ("batch", "alpha", "noise")),
    "fashion": Offer(_fashion, ("batch", "alpha", "model", "data")),
    "text": Offer(_text, ("batch", "alpha", "data"), "adam", 3e-3),
}
"""By the name on the command line."""

CHOICES = {
    "batch": 32,
    "alpha": math.inf,
    "noise": 0.0,
    "spread": 0.1,
    "model": "mlp",
    "data": None,
}
"""Arguments that only some problems use, and their defaults."""


def choose(given: argparse.Namespace) -> None:
    """Fill in the problem's defaults.

    Raises:
        ConfigError: for an argument that would change nothing.
    """
    uses = PROBLEMS[given.problem].uses
    for name, default in CHOICES.items():
        if getattr(given, name) is None:
            setattr(given, name, default if name in uses else None)
        elif name not in uses:
            known = ", ".join(f"--{name}" for name in uses) or "none of these arguments"
            raise ConfigError(
                f"--{name} changes nothing for --problem {given.problem}, which uses {known}."
            )
