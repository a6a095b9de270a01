"""Finds out whether a model's batch norm layers can train on a single row.

A layer in training mode needs two values for each channel. One row has these if the layer gets an
image or a sequence, but not after a linear layer or global pooling. The layer's class does not tell
which it is, so hooks look at its input during the first pass. They would break a compiled graph, so
that pass runs eagerly.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from gossip_hvd.torch.core.operations.compat import CAN_FORCE_EAGER


class BatchNorms:
    """The batch norm layers of a model.

    Args:
        modules: all of the model, with its wrappers.
        has_siblings: whether the machine has other ranks, whose rows a synchronized layer sees too.

    Attributes:
        exist: whether the model has such a layer.
        need_two_rows: whether one of them fails on a single row; a guess until ``are_known``.
        are_known: whether the machines have agreed on that from what the layers got.
    """

    def __init__(self, modules: Iterable[torch.nn.Module] = (), has_siblings: bool = False) -> None:
        modules = [*modules]
        self._is_compiled = any(map(_is_compiled, modules))
        layers = [one for one in modules if isinstance(one, _BatchNorm)]
        self.exist = bool(layers)
        flat = (one for one in layers if isinstance(one, torch.nn.BatchNorm1d))
        self.need_two_rows = any(all(p.requires_grad for p in one.parameters()) for one in flat)
        self.are_known = False
        local = (one for one in layers if not (has_siblings and _is_synchronized(one)))
        self._layers = weakref.WeakSet(local)
        self._hooks = _Hooks()
        self._undo = ExitStack()

    def watch(self, *, tolerate_one_value: bool = False) -> None:
        """Look at the layers' inputs until ``stop``.

        Args:
            tolerate_one_value: whether a layer that would fail runs as in evaluation instead.
        """
        self.stop()
        if self._is_compiled and not (tolerate_one_value and CAN_FORCE_EAGER):
            return  # An eager pass may take more memory, so it needs a better reason.
        if CAN_FORCE_EAGER:
            with suppress(RuntimeError):  # The program has compiled its whole loop.
                self._undo.enter_context(torch.compiler.set_stance("force_eager"))
        self._hooks.tolerate_one_value = tolerate_one_value
        for layer in self._layers:
            self._undo.enter_context(layer.register_forward_pre_hook(self._hooks.before))
            self._undo.enter_context(layer.register_forward_hook(self._hooks.after))

    def stop(self) -> None:
        """Remove the hooks, and let PyTorch compile again."""
        self._undo.close()

    def would_fail(self, rows: int) -> bool | None:
        """Return whether a single row would fail, after a pass of so many; None if unknown."""
        if self.are_known:
            return self.need_two_rows
        return min(self._hooks.values) <= rows if self._hooks.values else None


class _Hooks:
    """Hooks that hold no layer, so that a model can be copied or pickled with them.

    Attributes:
        values: how many each channel had, in every call; infinite if the layer did not train.
    """

    def __init__(self) -> None:
        self.values: list[float] = []
        self.tolerate_one_value = False
        self._in_evaluation: set[int] = set()  # by id; DataParallel runs replicas in threads

    def before(self, layer: Any, inputs: tuple[Any, ...]) -> tuple[Any, ...] | None:
        x = inputs[0] if inputs else None
        if not (layer.training and isinstance(x, torch.Tensor) and x.dim() > 1):
            self.values.append(float("inf"))
            return None
        values = x.numel() // x.shape[1]
        self.values.append(values)
        if values != 1 or not self.tolerate_one_value:
            return None
        layer.training = False
        self._in_evaluation.add(id(layer))
        # Without running statistics, evaluation needs two values as well.
        return (torch.cat([x, x]), *inputs[1:]) if layer.running_mean is None else None

    def after(self, layer: Any, _: Any, output: Any) -> Any:
        if id(layer) not in self._in_evaluation:
            return None
        self._in_evaluation.remove(id(layer))
        layer.training = True
        return output[:1] if layer.running_mean is None else None


def _is_compiled(module: torch.nn.Module) -> bool:
    return "_orig_mod" in module._modules or bool(getattr(module, "_compiled_call_impl", None))


def _is_synchronized(layer: torch.nn.Module) -> bool:
    """Recognize PyTorch's ``SyncBatchNorm`` and ours by their group of ranks."""
    return hasattr(layer, "process_group") or hasattr(layer, "_process_set")
