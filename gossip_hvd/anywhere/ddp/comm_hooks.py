"""Refuses a communication hook of DDP that does more than compress, since ``attach`` drops it."""

from __future__ import annotations

import inspect
from typing import Any

from gossip_hvd.errors import ConfigError

PACKAGE = "torch.distributed.algorithms.ddp_comm_hooks."
COMPRESSING = tuple(
    PACKAGE + one for one in ("default_hooks", "powerSGD_hook", "quantization_hooks")
)
"""The modules of PyTorch whose hooks compute the mean, in fewer bytes."""


def require_no_own_hook(ddp: Any) -> None:
    """Raise ConfigError unless the DDP's hook, if it has one, is one of PyTorch's that compress."""
    name = ddp.logger._get_ddp_logging_data().strs_map.get("comm_hook", "")
    if not name or name.startswith("BuiltinCommHookType."):
        return
    hooks = [hook for hook, _ in getattr(ddp, "_comm_hooks", ())]
    if not (hooks and all(map(_only_compresses, hooks))):
        raise ConfigError(
            f"attach averages the gradients itself, so DDP's communication hook {name} would not "
            "run, and the update would be another. Remove the hook. Change gradients before their "
            "mean by parameter.register_hook, or after it between backward and step."
        )


def _only_compresses(hook: Any) -> bool:
    """PyTorch's wrappers compress around another hook, which they hold in their closure."""
    if not (inspect.isfunction(hook) and hook.__module__ in COMPRESSING):
        return False
    held = inspect.getclosurevars(hook).nonlocals.values()
    return all(_only_compresses(one) for one in held if callable(one))
