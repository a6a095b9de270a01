"""Checks that an adapter has reported the learning rate and the loss that a method needs."""

from __future__ import annotations

from collections.abc import Sequence

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Context, Method


def reported(
    method: Method, rates: float | Sequence[float] | None, loss: float | None, timing: str
) -> Context:
    """The reports that the method may read.

    Raises:
        ConfigError: if it needs one that has not been reported.
    """
    if method.needs_rate and rates is None:
        raise ConfigError(
            f"method {method.name!r} needs the learning rate, and nobody has reported it: call "
            "engine.learn(rates) before each step (the optimizer wrappers do)."
        )
    if method.needs_loss and loss is None:
        raise ConfigError(
            f"method {method.name!r} needs the loss: call optimizer.gossip.report_loss(loss) "
            "before backward (Keras's fit tells it itself)."
        )
    rate = rates if rates is None or isinstance(rates, float) else max(rates)
    return Context(rate, loss, timing)
