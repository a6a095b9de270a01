"""Adds and removes Horovod's process sets.

It serves Keras on every backend, so it does not import TensorFlow.
"""

from __future__ import annotations

from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session


def add_process_set(process_set: Any) -> Any:
    """Register a process set with Horovod; all ranks must call.

    It needs scope ``"world"``, and ``init(process_sets="dynamic")``.

    Args:
        process_set: a ``hvd.ProcessSet``, or a list of ranks.

    Returns:
        The registered ``hvd.ProcessSet``, for the argument ``process_set`` of operations.

    Raises:
        ConfigError: in scope ``"node"``.

    Example:
        >>> def set_of_even_ranks():  # on all ranks
        ...     return hvd.add_process_set(range(0, hvd.size(), 2))
    """
    return _horovod("add_process_set").add_process_set(process_set)


def remove_process_set(process_set: Any) -> bool:
    """Remove a process set from Horovod; all ranks must call.

    Args:
        process_set: a ``hvd.ProcessSet`` that ``add_process_set`` has returned.

    Returns:
        Whether it was removed; Horovod keeps the set of all ranks.

    Raises:
        ConfigError: in scope ``"node"``.

    Example:
        >>> hvd.remove_process_set(hvd.global_process_set)
        False
    """
    return bool(_horovod("remove_process_set").remove_process_set(process_set))


def _horovod(what: str) -> Any:
    """The module of the running Horovod."""
    current = session.current()
    if current.scope == "node":
        raise ConfigError(
            f"{what}: in scope 'node' Horovod knows the ranks of one node only. Use "
            "init(horovod_scope='world', process_sets='dynamic')."
        )
    return next(iter(current.frameworks.values()))
