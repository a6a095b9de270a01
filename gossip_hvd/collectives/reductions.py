"""Horovod's constants for reductions, by the names that users know: 2 is ``Adasum``."""

from __future__ import annotations

from collections.abc import Sequence
from numbers import Integral
from typing import Any

from gossip_hvd.errors import ConfigError

NAMES = ("Average", "Sum", "Adasum", "Min", "Max", "Product")

OVER_THE_WORLD = tuple(name for name in NAMES if name != "Adasum")
"""What this library computes itself."""

OF_A_NODE = ("Average", "Sum")
"""How a distributed optimizer may combine the gradients of a node."""


def reduction(hvd: Any, op: Any, known: Sequence[str], what: str) -> str:
    """Our name of a reduction, such as ``"average"``.

    Args:
        hvd: Horovod's module, which has the constants.
        op: one of them, as a user gave it.
        known: which of ``NAMES`` can be.
        what: is to be reduced, for the error.

    Raises:
        ConfigError: names the reduction and a way out.
    """
    number = int(op) if isinstance(op, Integral) else None
    found = next((name for name in NAMES if getattr(hvd, name) == number), "")
    if found in known:
        return found.lower()
    given = f"{found} (op={op})" if found else f"op={op!r:.40}, which is no reduction of Horovod's,"
    way = ""
    if found == "Adasum":
        way = (
            " Adasum is Horovod's own: use horovod's own optimizer and operations, or the "
            "operations of this library after init(horovod_scope='world')."
        )
    listed = ", ".join(known[:-1]) + f" or {known[-1]}"
    raise ConfigError(f"{given} cannot be used for {what}: give op={listed}.{way}")
