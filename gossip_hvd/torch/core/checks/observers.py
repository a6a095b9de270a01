"""What the checks may read of an optimizer of PyTorch, and the base class of those that do."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch

from gossip_hvd.adapter.checks.checks import Checks
from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampler import StepSampler
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.lr_correction.history import Trial
from gossip_hvd.engine.lr_correction.response import StepResponse
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer

if TYPE_CHECKING:
    from gossip_hvd.torch.core.step.parameters import TrainedParameters
    from gossip_hvd.torch.core.step.shadows import Shadows


@dataclass
class Observed:
    """What ``CheckedSteps`` and the checks may read.

    Attributes:
        sampler: counts the steps, and takes what is read of them.
        response_of: returns how the optimizer steps a parameter; None if that is not known.
        trial_of: returns what steps copies of these parameters' values at these places, or None.
    """

    model: Model
    optimizer: WrappedOptimizer
    parameters: TrainedParameters
    shadows: Shadows
    sampler: StepSampler
    response_of: Callable[[torch.Tensor], StepResponse | None]
    trial_of: Callable[[Sequence[torch.Tensor], Array], Trial | None]


class TorchCheck(Check):
    """A check that reads more of PyTorch's objects than the events carry."""

    checks: Checks

    def __init__(self, checks: Checks, seen: Observed) -> None:
        super().__init__(checks)
        self._seen = weakref.ref(seen)  # A check must not keep the model alive.

    @property
    def seen(self) -> Observed:
        """What it may read; the optimizer keeps that while it causes events."""
        seen = self._seen()
        assert seen is not None, "the program has dropped the optimizer"
        return seen
