"""Keeps a script that skips steps right while ``method="auto"`` gossips.

If the script reads its gradients, a NaN or an infinity in one rank's gradient is written into the
same parameter's on all ranks (``engine/finite_vote.py``). One value is enough for any test of
finiteness, and a script that replaces such values and goes on keeps the rest of its gradient.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.guards.skip_rate import SkipRate
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.torch.core.hooks.gradient_reads import GradientReads
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.dtensors import local
from gossip_hvd.torch.core.step.parameters import TrainedParameters

KINDS = ((math.inf, torch.isinf), (math.nan, torch.isnan))
"""The values that are not finite, each with its test; a script may apply only one of them."""


class SkippingScript:
    """Follows the steps of one optimizer; it does nothing unless the method is ``"auto"``."""

    def __init__(self, model: Model, parameters: TrainedParameters) -> None:
        self._model, self._parameters = model, parameters
        self._is_on = model.options.is_auto_method and model.traits.may_gossip
        self._reads, self._skips = GradientReads(), SkipRate()

    def share_overflow(self, *, is_out_of_data: bool) -> bool:
        """Call it after a reduction; returns whether some rank's gradient is known to be bad.

        A rank that is out of data has no script that would skip the step, so it keeps its zeros.
        """
        if not self._is_on:
            return False
        self._reads.stop()
        model, engine = self._model, self._model.engine
        gossips, found = bool(engine.pending), None  # An all-reduce has run its round by now.
        if gossips:
            number, has_read = engine.reductions - 1, self._reads.has_read
            found = model.vote_on_gradients(number, self._find_flags, has_read=has_read)
        is_bad = found is not None and bool(found.any())
        if found is not None and is_bad and not is_out_of_data:
            self._write_missing(found & ~self._find_flags())
        self._skips.reduced(engine, gossips=gossips, counts=not (is_bad or is_out_of_data))
        return is_bad

    def hand_to_script(self) -> None:
        """Note that the gradients are the script's from now on."""
        if self._is_on and not self._model.had_empty_round:
            self._reads.start(self._parameters.exchanged)

    def take_back(self) -> None:
        """Note that the optimizer is about to use or clear them, or backward to add to them."""
        self._reads.stop()

    def stepped(self) -> None:
        """Note that the script has not skipped this step."""
        self._skips.stepped()

    def _find_flags(self) -> Array:
        """Return for each field whether its gradient has each of the ``KINDS``."""
        values = [*map(_values_of, self._parameters.of_fields)]
        flags = np.zeros((len(values), len(KINDS)), bool)
        if not _have_finite_norms([one for one in values if one.numel()]):
            flags[...] = [[bool(test(one).any()) for _, test in KINDS] for one in values]
        return flags

    def _write_missing(self, flags: Array) -> None:
        for field, kind in np.argwhere(flags):
            _write(self._parameters.of_fields[field], KINDS[kind][0], place=-int(kind))


def _values_of(parameter: torch.Tensor) -> torch.Tensor:
    """Return the real values that this rank has of a gradient, with their own version counter."""
    if (gradient := parameter.grad) is None:
        return torch.empty(0, device="cpu")
    values = (gradient._values() if gradient.is_sparse else local(gradient)).data
    return torch.view_as_real(values) if values.is_complex() else values


def _have_finite_norms(tensors: Sequence[torch.Tensor]) -> bool:
    """A quick test, which waits once for each device; it also fails if only a norm overflows."""
    devices = {one.device for one in tensors}
    groups = ([one for one in tensors if one.device == device] for device in devices)
    return all(bool(compat.norms(group).isfinite().all()) for group in groups)


def _write(parameter: torch.Tensor, value: float, place: int) -> None:
    """Put a value into the first (``place=0``) or the last (-1) element of a gradient."""
    gradient = parameter.grad
    if gradient is not None and gradient.is_sparse and not gradient._nnz():
        dims = gradient.sparse_dim()
        indices = torch.zeros(dims, 1, dtype=torch.long, device=gradient.device)
        row = parameter.new_zeros(1, *parameter.shape[dims:])
        parameter.grad = torch.sparse_coo_tensor(
            indices, row, parameter.shape, device=gradient.device, check_invariants=True
        )
    if (values := _values_of(parameter)).numel():
        values[(place,) * values.dim()] = value
