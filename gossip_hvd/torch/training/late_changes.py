"""Refuses what comes too late for methods that exchange gradients when backward ends.

Such a method has used the gradients, and perhaps the learning rate, before ``optimizer.step()``.
What the program changes in between would give nodes other weights than the method's formula.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import FrameType

import torch

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Method

SCALED_STEP = torch.amp.GradScaler.step.__code__


def refuse_late_changes(method: Method, before: Sequence[float], now: Sequence[float]) -> None:
    """Refuse a step that a loss scaler takes, or with another learning rate than in backward.

    Args:
        method: the whole schedule if there is one, so that no late phase begins with an error.
        before: the learning rates when backward ended; empty if there was no backward.
        now: the learning rates of the step.

    Raises:
        ConfigError: on all ranks that take this step.
    """
    if method.no_scaler and _in_scaler():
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


def _in_scaler() -> bool:
    """Whether a loss scaler that is enabled has called this step."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code is SCALED_STEP:
            return bool(frame.f_locals["self"].is_enabled())
        frame = frame.f_back
    return False
