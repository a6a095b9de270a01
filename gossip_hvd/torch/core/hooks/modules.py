"""The modules of this process: in PyTorch nothing leads from a parameter to the one that holds it.

PyTorch's hooks for registration report every module that gets a parameter or a child after this
file is imported, which ``init`` does at the latest. A model that is made before, or copied or
unpickled as a whole, stays unknown until it gets one.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection

import torch
from torch.nn.modules import module as hooks

_seen: weakref.WeakValueDictionary[int, torch.nn.Module] = weakref.WeakValueDictionary()


def _see(module: torch.nn.Module, *_: object) -> None:
    _seen[id(module)] = module


hooks.register_module_parameter_registration_hook(_see)
hooks.register_module_module_registration_hook(_see)


def known() -> list[torch.nn.Module]:
    """Those that were reported and still exist, and all inside them."""
    found: dict[int, torch.nn.Module] = {}
    left = [reference() for reference in _seen.valuerefs()]
    while left:
        if (module := left.pop()) is not None and id(module) not in found:
            found[id(module)] = module
            left += vars(module).get("_modules", {}).values()
    return [*found.values()]


def own(module: torch.nn.Module) -> list[torch.Tensor]:
    """Its parameters without those of its children; it may still be under construction."""
    return [p for p in vars(module).get("_parameters", {}).values() if p is not None]


def holders(parameters: Collection[torch.Tensor]) -> list[torch.nn.Module]:
    """The known modules that have one of these as their own."""
    return [module for module in known() if any(p in parameters for p in own(module))]
