"""Finds the ``OptimizerFacts`` of an optimizer of PyTorch, and what holds for each parameter."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.optimizer_facts import (
    OptimizerFacts,
    choose_rule,
    depends_on_rule,
    matching_rules,
    may_quantize,
    mixes_values,
)
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.optimizers.dry_run import copies_to_mix
from gossip_hvd.torch.core.optimizers.sandbox import Sandbox, Toy, is_stock, toys_of, unnoticed
from gossip_hvd.torch.core.optimizers.step_responses import Behaviour, behaviours_of
from gossip_hvd.torch.core.step.merged_state import TorchOptimizerState
from gossip_hvd.torch.core.step.step_effects import outside_name

RULES = "SGD", "Adam", "AdamW", "NAdam", "RAdam"
"""The optimizers of ``torch.optim`` that methods treat in a way of their own."""


class Examination:
    """Runs an optimizer's class in the sandbox; all ranks must create it, and call its methods.

    Args:
        optimizer: the program's; it is only read.
        method, options: of the job, which decide what must be known.
        named_copies: the user's ``weight_copies``; with None a dry run finds them.

    Attributes:
        facts: what holds for the whole optimizer.
        copies: for each parameter, the keys of its state that are copies of it and must be mixed.
        named_copies: those that the user has named, if they matter.
        behaviours: how it steps each parameter, by the latter's id; empty if that is not known.

    Raises:
        ConfigError: if the optimizer would undo the rounds of a job that has to gossip.
    """

    def __init__(
        self,
        optimizer: WrappedOptimizer,
        method: Method,
        options: EngineOptions,
        named_copies: str | Iterable[str] | None = None,
    ) -> None:
        self._optimizer, self._can_all_reduce = optimizer, options.is_auto_method
        kind, state = optimizer.kind, TorchOptimizerState(optimizer)
        self.facts = OptimizerFacts(kind.__name__, why_no_mean=state.why_no_merge)
        self.behaviours: dict[int, Behaviour] = {}
        self.copies: dict[torch.Tensor, tuple[str, ...]] = {}
        speaks = not (options.limit or session.current().world.rank)  # The default mixes nothing.
        self._dry_run = functools.cache(functools.partial(_copies_in_dry_run, optimizer, speaks))
        is_known = is_stock(kind) or kind.__module__.startswith("gossip_hvd.")
        mixes = WEIGHTS in method.writes and method.needs.exchanges
        mixes = mixes and not session.current().roster.stays_alone
        named = (named_copies,) if isinstance(named_copies, str) else tuple(named_copies or ())
        self.named_copies = named if mixes else ()
        self._seeks_copies = mixes and named_copies is None and not is_known
        self.find_copies()
        rule, has_history = (kind.__name__, True) if is_known else ("", False)
        if not (is_known or optimizer.holds_others) and depends_on_rule(method, options):
            rule, has_history = _measured_rule(optimizer.itself)
        momentum = 0.0 if self.copy_keys else min(map(_momentum_of, optimizer.groups), default=0.0)
        self.facts = replace(self.facts, rule=rule, has_history=has_history, momentum=momentum)

    @property
    def copy_keys(self) -> list[str]:
        """The keys of the copies of all parameters."""
        return sorted({key for keys in self.copies.values() for key in keys})

    def find_copies(self) -> None:
        """Find the copies of every parameter that the optimizer has got since the last call."""
        for group in self._optimizer.groups if self.named_copies or self._seeks_copies else ():
            for p in group["params"]:
                if p not in self.copies and (p.is_floating_point() or p.is_complex()):
                    self.copies[p] = self.named_copies or self._copies_of(Toy.of(p, group))

    def _copies_of(self, toy: Toy) -> tuple[str, ...]:
        if (keys := self._dry_run(toy)) is not None:
            return keys
        kind = self.facts.name
        if not self._can_all_reduce:
            raise ConfigError(
                f"{kind} overwrites what other nodes have sent: it computes the weights from "
                "values of its own, and optimizer.state[parameter] has no copy of the weights that "
                "could be mixed too. The nodes would never agree. Use method='allreduce', or keep "
                "master weights in that state; weight_copies=() trains without this check."
            )
        self.facts, self._seeks_copies = replace(self.facts, overwriter=kind), False
        return ()

    def find_behaviours(self, model: Model) -> None:
        """Find how the optimizer steps its present parameters, and give the model all facts."""
        kind, self.behaviours = self._optimizer.kind, {}
        try:
            # A job that has not asked for the option must not notice further steps.
            is_needed = model.traits.corrects_lr or (
                model.traits.has_local_steps and not outside_name(kind)
            )
            if is_needed and not self.facts.overwriter:
                optimizer = self._optimizer.itself
                self.behaviours = behaviours_of(optimizer, for_correction=model.traits.corrects_lr)
        except Exception as error:  # The class is the user's, and may need more than a toy.
            model.cannot_correct_lr(kind.__name__, f"a trial on a small tensor gave {error!r}")
        responses = frozenset(behaviour.response for behaviour in self.behaviours.values())
        is_open = may_quantize(model.options) and self.facts.rule not in RULES
        mixes = is_open and _mixes_values(self._optimizer.itself)
        self.facts = replace(self.facts, responses=responses, mixes_values=mixes)
        model.factory.set_facts(self.facts)


def _measured_rule(optimizer: torch.optim.Optimizer) -> tuple[str, bool]:
    """Return the rule that all its parameters follow, and whether it has that rule's history."""
    name, common = type(optimizer).__name__, dict.fromkeys(RULES, True)
    for toy, is_matrix in dict.fromkeys(toys_of(optimizer).values()):
        stock = {
            one: Sandbox(optimizer, toy, is_matrix, getattr(torch.optim, one)) for one in common
        }
        with unnoticed(toy.device):
            found = matching_rules(name, Sandbox(optimizer, toy, is_matrix), stock)
        common = {rule: has_history and common[rule] for rule, has_history in found.items()}
    return choose_rule(name, common)


def _mixes_values(optimizer: torch.optim.Optimizer) -> bool:
    """Return ``mixes_values`` for the matrices of any group; vectors are never quantized."""
    for toy, is_matrix in dict.fromkeys(toys_of(optimizer).values()):
        with unnoticed(toy.device):
            if is_matrix and mixes_values(Sandbox(optimizer, toy, is_matrix)):
                return True
    return False


def _momentum_of(group: Mapping[str, Any]) -> float:
    """Return a parameter group's momentum or β₁; 0 if it has none, or Nesterov's."""
    betas = group.get("betas")
    found = betas[0] if isinstance(betas, Sequence) and betas else group.get("momentum")
    found = group.get("base_momentum", found)  # A scheduler cycles it down to this.
    known = isinstance(found, float | torch.Tensor) and not group.get("nesterov")
    return float(cast(float, found)) if known else 0.0


def _copies_in_dry_run(
    optimizer: WrappedOptimizer, speaks: bool, toy: Toy
) -> tuple[str, ...] | None:
    """Return the keys of the copies; None if the optimizer overwrites the weights even so."""
    kind = optimizer.kind.__name__
    try:
        keys = copies_to_mix(optimizer.itself, toy)
    except Exception as error:  # The class is the user's, and may need more than a toy.
        if speaks:
            messages.warn(
                "weight copies",
                f"could not find out whether {kind} keeps copies of the weights, which would "
                f"overwrite what other nodes send (on a small matrix it raised {error!r}). Tell "
                f"{name_of('DistributedOptimizer')}: weight_copies=() if it keeps none, else "
                "their keys in optimizer.state[parameter].",
            )
        return ()
    if keys and speaks:
        messages.detail(f"{kind} keeps weights in {[*keys]}: they are sent and mixed too.")
    return keys
