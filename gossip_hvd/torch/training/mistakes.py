"""What a training loop may do wrong: steps that are refused, and habits that get a warning."""

from __future__ import annotations

import gc
import logging
import sys
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Any

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Method
from gossip_hvd.torch.operations import compat, dtensors

log = logging.getLogger("gossip_hvd")

SCALED_STEP = compat.GradScaler.step.__code__

HABIT = 3
"""So many steps in a row with several rounds each are the loop's way, not skipped steps."""


def refuse_nesting(method: Method, *, closure: bool) -> None:
    """Refuse a step inside backward, and backward inside a step that the method prepares."""
    if closure and "before_step" in method.hooks:
        raise ConfigError(
            f"method {method.name!r} prepares weights and gradients before the step, so "
            "step(closure) cannot compute gradients inside it: call backward() before step()."
        )
    if torch._C._current_graph_task_id() != -1:
        raise ConfigError(
            "optimizer.step() inside backward, from a hook say: gradients are averaged when "
            "backward is over. Call step() after backward()."
        )


def refuse_unknown(groups: Sequence[Mapping[str, Any]], known: set[int]) -> None:
    """Refuse a step that would train parameters which neither averaging nor gossip knows.

    Args:
        groups: of an optimizer that is about to step.
        known: ids of the parameters that are averaged and gossiped, by whatever optimizer.

    Raises:
        ConfigError: names the place of the first such parameter.
    """
    for g, group in enumerate(groups):
        if known.issuperset(map(id, group["params"])):
            continue
        for i, p in enumerate(group["params"]):
            if id(p) not in known:
                raise ConfigError(
                    f"parameter {i} of group {g}, {tuple(p.shape)}, came into param_groups after "
                    "DistributedOptimizer: its gradient is not averaged, its weights are not "
                    "gossiped. Use optimizer.add_param_group, or wrap a new optimizer."
                )


def refuse_abandoned(groups: Sequence[Mapping[str, Any]], trained: set[int]) -> None:
    """Refuse a step with a gradient of a parameter that no distributed optimizer trains.

    Args:
        groups: of an optimizer that another one has taken some parameters from.
        trained: ids of the parameters of all distributed optimizers.

    Raises:
        ConfigError: names the place of the first such parameter.
    """
    for g, group in enumerate(groups):
        for i, p in enumerate(group["params"]):
            if p.grad is not None and id(p) not in trained:
                raise ConfigError(
                    f"parameter {i} of group {g}, {tuple(p.shape)}: a later DistributedOptimizer "
                    "had taken it over, and is gone, so its gradient is not averaged and its "
                    "weights are not gossiped. Wrap a new optimizer for all parameters."
                )


def refuse_late_changes(method: Method, before: Sequence[float], now: Sequence[float]) -> None:
    """Refuse a step that a loss scaler takes, or with another learning rate than in backward.

    A method that exchanges gradients has used them, and perhaps the learning rate, when backward
    ended. What the program changes since would give nodes other weights than the method's formula.

    Args:
        method: the whole schedule if there is one, so that no late phase begins with an error.
        before: the learning rates when backward ended; empty if there was no backward.
        now: the learning rates of the step.

    Raises:
        ConfigError: on all ranks that take this step.
    """
    if method.no_scaler and in_scaler():
        raise ConfigError(
            f"method {method.name!r} exchanges gradients when backward ends, and GradScaler has "
            "scaled them then: after an overflow nodes would mix gradients of different scales. "
            "Train in bfloat16, which needs no scaler, or use a method that exchanges weights."
        )
    if method.early_rate and before and list(before) != list(now):
        raise ConfigError(
            f"method {method.name!r} uses the learning rate when backward ends, and it has changed "
            "between backward and step: set it before backward."
        )


def warn_of_late_sharding(names: Mapping[torch.Tensor, str]) -> None:
    """Before the first step: ``fully_shard`` may have replaced the optimizer's parameters."""
    if any(p.grad is not None or dtensors.is_dtensor(p) for p in names):
        return
    sharded = (p for module in dtensors.fsdp_modules() for p in module.parameters())
    if {p.shape for p in sharded if p.grad is not None} & {p.shape for p in names}:
        log.warning(
            "gossip_hvd: no parameter of this optimizer has a gradient, and those of a sharded "
            "model have: fully_shard replaces parameters, so this step trains nothing. %s",
            dtensors.OPTIMIZER_LAST,
        )


def in_scaler() -> bool:
    """Whether a loss scaler that is enabled has called this step."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code is SCALED_STEP:
            return bool(frame.f_locals["self"].is_enabled())
        frame = frame.f_back
    return False


class SurplusExchanges:
    """Warns once of a loop that exchanges more than was meant: several rounds a step, or DDP too.

    Attributes:
        rounds: that have become due since the last step.
    """

    def __init__(self) -> None:
        self._first, self._in_a_row = True, 0
        self.rounds = 0

    def stepped(self, names: Mapping[torch.Tensor, str]) -> None:
        """The optimizer has stepped these parameters; called on the rank that warns."""
        if self._first:  # Trainers wrap the model after they have been given the optimizer.
            self._first = False
            _warn_of_ddp(names)
        rounds, self.rounds = self.rounds, 0
        if self._in_a_row == HABIT:
            return
        self._in_a_row = self._in_a_row + 1 if rounds > 1 else 0
        if self._in_a_row == HABIT:
            log.warning(
                "gossip_hvd: %(n)d backward passes for one optimizer.step() make %(n)d rounds, so "
                "a step sends %(n)d times the bytes. To accumulate gradients, pass "
                "backward_passes_per_step=%(n)d to DistributedOptimizer; or run the passes that "
                "need no exchange within optimizer.gossip.no_sync().",
                {"n": rounds},
            )


def _warn_of_ddp(names: Mapping[torch.Tensor, str]) -> None:
    if not (distributed.is_available() and distributed.is_initialized()):
        return
    # Nothing leads from a parameter to the modules that hold it.
    for wrapper in gc.get_objects():
        if not issubclass(type(wrapper), DistributedDataParallel):
            continue
        name = next((names[p] for p in wrapper.parameters() if p in names), None)
        attached = hasattr(getattr(wrapper, "reducer", None), "reductions")  # see ``ddp.attach``
        if name is not None and not attached and wrapper.process_group.size() > 1:
            log.warning(
                "gossip_hvd: two libraries average at once: %r lies in a DistributedDataParallel, "
                "which all-reduces every gradient over %d ranks, so gossip saves nothing. A "
                "trainer that has made this wrapper (transformers.Trainer and Accelerate do under "
                "mpirun) also divides the data among the ranks, again if you have divided it. "
                "Train the model without the wrapper; for trainers see docs/integrations.md.",
                name,
                wrapper.process_group.size(),
            )
            return
