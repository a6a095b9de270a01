"""This process's global random generators: PyTorch's, Python's and NumPy's."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from gossip_hvd.errors import CheckpointError


def states() -> dict[str, Any]:
    """Their states, as plain values and tensors."""
    state: dict[str, Any] = {"torch": torch.get_rng_state(), "python": random.getstate()}
    numpy = np.random.get_state(legacy=True)
    if isinstance(numpy, tuple):
        state["numpy"] = [part.tolist() if isinstance(part, np.ndarray) else part for part in numpy]
    if torch.cuda.is_available():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


def restore(state: Any) -> None:
    """Set them to a result of ``states``; raises CheckpointError if it does not fit."""
    setters: dict[str, Callable[[Any], Any]] = {
        "torch": torch.set_rng_state,
        "python": random.setstate,
        "numpy": lambda kept: np.random.set_state(
            (kept[0], np.array(kept[1], np.uint32), *kept[2:])
        ),
    }
    if torch.cuda.is_available():
        setters["cuda"] = torch.cuda.set_rng_state
    for name in state if isinstance(state, dict) else ():
        try:
            if name in setters:
                setters[name](state[name])
        except (RuntimeError, ValueError, TypeError, IndexError, KeyError) as error:
            raise CheckpointError(
                f"the saved state of the random generator of {name!r} does not fit: {error}"
            ) from None
