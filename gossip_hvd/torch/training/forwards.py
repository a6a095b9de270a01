"""PyTorch's forward passes, before one of which a job stops after SIGTERM."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.nn.modules.module import register_module_forward_pre_hook

from gossip_hvd.torch.operations import generators


class TorchForwards:
    """See ``iterations.Forwards``: the call of a module that is being trained."""

    def __init__(self, begins: Callable[[], None]) -> None:
        self._begins, self._random = begins, generators.states()
        self.close = register_module_forward_pre_hook(self._called).remove

    def _called(self, module: torch.nn.Module, _: Any) -> None:
        recomputed = torch._C._current_graph_task_id() != -1
        trains = module.training and torch.is_grad_enabled() and not recomputed
        if trains and any(p.requires_grad for p in module.parameters()):
            self._begins()

    def mark(self) -> None:
        """Keep the states of the random generators."""
        self._random = generators.states()

    def rewind(self) -> None:
        """A resumed job draws the next batch again."""
        generators.restore(self._random)
