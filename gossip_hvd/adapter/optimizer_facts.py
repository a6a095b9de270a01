"""Holds what is known of an optimizer, for everything that depends on how it steps.

No optimizer is known by the name of its class. A framework's own classes are what they are. Any
other is rebuilt in the framework's sandbox, where it trains a small tensor, and is compared with
the framework's own there.

Two exceptions keep earlier programs and their checkpoints as they were. The sparse recipe has its
tuned defaults by the name, and a class that cannot run in the sandbox is what its name says.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.lr_correction.response import StepResponse, Trainer
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods import Method
from gossip_hvd.methods.contract import HISTORIES
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE
from gossip_hvd.methods.recipes import BASELINE

STEPS, SHAPE, RATE = 12, (4, 8), 0.01
"""The run by which two optimizers are compared; RAdam begins to normalize in its sixth step."""

ALIKE = 0.002
"""Two runs are alike if they differ by less than this part of their norm."""


@dataclass(frozen=True)
class OptimizerFacts:
    """What is known of one optimizer.

    Attributes:
        name: of its class.
        rule: the framework's own optimizer that takes the same steps, such as ``"Adam"``; empty if
            there is none, or if nothing in the job depends on it.
        has_history: whether it also keeps its momentum and second moment where that one does.
        momentum: or β₁; 0 if it has none that may be used to extrapolate its steps.
        responses: how the steps of its parameters depend on their gradients. Empty if that could
            not be measured, and None before it is examined.
        mixes_values: whether it is not known to treat each value of a tensor by itself, apart from
            a factor for the tensor. False if the job never quantizes by its own choice.
        overwriter: the name of it, or of an optimizer inside it, if that would undo the mixing.
        why_no_mean: returns why its present state has no mean over nodes; empty if it has. It must
            not keep the optimizer alive.
    """

    name: str = ""
    rule: str = ""
    has_history: bool = False
    momentum: float = 0.0
    responses: frozenset[StepResponse] | None = None
    overwriter: str = ""
    why_no_mean: Callable[[], str] = str
    mixes_values: bool = False

    @property
    def is_linear(self) -> bool:
        """Whether its steps are known to be proportional to the gradient, as SGD's are."""
        if self.responses:
            return all(response.is_linear for response in self.responses)
        return self.rule == "SGD"

    def why_no_merge(self) -> str:
        """Return why nodes that have gossiped could not become one model again; empty if none."""
        if self.overwriter:
            return f"{self.overwriter} would overwrite mixed weights"
        return self.why_no_mean()

    def fit_method(self, method: Method) -> Method:
        """Return the method with the options that fit this optimizer.

        Raises:
            ConfigError: if the method does not work with it.
        """
        if method.needs.shared:
            return method.fitted(self.name).with_momentum(self.momentum)
        # A method of the user's may list a class of the user's.
        is_listed = self.name in method.optimizers and self.name not in HISTORIES
        unknown = f"this {self.name}"
        fitted = method.fitted(self.name if is_listed else self.rule or unknown)
        uses_history = {MOMENTUM, VARIANCE} & {*fitted.writes, *fitted.reads}
        if uses_history and not (self.has_history or is_listed):
            fitted = method.fitted(unknown)
        return fitted.with_momentum(self.momentum)

    def fit_options(self, options: EngineOptions, method: Method) -> EngineOptions:
        """Return the options with the rules of ``drift_correction`` for this optimizer."""
        return options.for_optimizer(method, self.rule if self.has_history else "", self.momentum)


class Sandbox(Trainer, Protocol):
    """Trains a small tensor with a new optimizer that has the options of the program's."""

    def history(self) -> Mapping[str, Array]:
        """Return the momentum and the second moment after the last run, by their payload slots."""


def depends_on_rule(method: Method, options: EngineOptions) -> bool:
    """Return whether a job needs the ``rule``; no other job should notice further steps."""
    if options.drift_correction or (options.drift_correction is None and options.is_auto_method):
        return True
    if method.needs.shared:
        return False
    try:
        return method.fitted("SGD") != method.fitted("Adam")
    except ConfigError:
        return True


def matching_rules(name: str, own: Sandbox, stock: Mapping[str, Sandbox]) -> dict[str, bool]:
    """Return the rules whose steps an optimizer takes, and for each whether it has its history.

    Args:
        name: of the optimizer's class, for a warning.
        own: has that class.
        stock: by their names, the framework's own optimizers with the same options.
    """
    try:
        moves = _moves(own)
    except Exception as error:  # The class is the user's, and may need more than a small tensor.
        if name in stock:
            return {name: True}
        messages.warn(
            f"unknown rule: {name}",
            f"could not find out whether {name} steps as SGD or Adam does (on a small tensor it "
            f"raised {error!r:.200}), so it is treated as neither.",
            where="rank_0",
            once=True,
        )
        return {}
    found = {}
    for rule, sandbox in stock.items():
        with suppress(Exception):  # The framework's class may refuse the options.
            if _are_alike(moves, _moves(sandbox)):
                kept, wanted = own.history(), sandbox.history()
                found[rule] = all(s in kept and _are_alike(kept[s], wanted[s]) for s in wanted)
    return found


def may_quantize(options: EngineOptions) -> bool:
    """Return whether a job may choose few bits by itself, and so needs ``mixes_values``."""
    is_open = options.is_auto_method and options.limit != BASELINE
    return is_open and not session.current().roster.stays_alone


def mixes_values(train: Trainer) -> bool:
    """Return whether the steps of a matrix depend on where its values lie, or cannot be tried.

    Muon, Shampoo and SOAP multiply the gradient by matrices, and so magnify a rounding error in its
    weak directions. Shuffling all values changes their steps, and only shuffles those of Adam.
    """
    order = np.random.default_rng(0).permutation(math.prod(SHAPE))

    def shuffled(values: Array) -> Array:
        return np.ascontiguousarray(values.reshape(-1, order.size)[:, order].reshape(values.shape))

    def train_shuffled(weights: Array, gradients: Array, rates: Array, decay: float) -> Array:
        return train(shuffled(weights), shuffled(gradients), rates, decay) - shuffled(weights)

    try:
        moves = _moves(train)
        return not _are_alike(train_shuffled(*_run()), shuffled(moves))
    except Exception:  # The class is the user's, and may need more than a small tensor.
        return True


def choose_rule(name: str, matches: Mapping[str, bool]) -> tuple[str, bool]:
    """Return one item of ``matching_rules``, whose rules all take the same steps without decay.

    A checkpoint stores the rule, so a class that has the name of one of them keeps that name.
    """
    rule = name if name in matches else next(iter(matches), "")
    return rule, matches.get(rule, False)


def _run() -> tuple[Array, Array, Array, float]:
    """Return the arguments of a ``Trainer``, with gradients of changing size."""
    random = np.random.default_rng(0)
    weights = random.normal(scale=0.1, size=SHAPE).astype(np.float32)
    gradients = random.normal(size=(STEPS, *SHAPE)) * np.geomspace(0.1, 0.01, STEPS)[:, None, None]
    return weights, gradients.astype(np.float32), np.full(STEPS, RATE), 0.0


def _moves(train: Trainer) -> Array:
    """Return how far the weights have moved after each step of that run."""
    run = _run()
    moves: Array = train(*run) - run[0]
    return moves


def _are_alike(values: Array, wanted: Array) -> bool:
    return bool(np.linalg.norm(values.ravel() - wanted.ravel()) <= ALIKE * np.linalg.norm(wanted))
