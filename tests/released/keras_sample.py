"""A small ``fit`` on two nodes, in words that every release knows. As a program, it stores it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import keras
import numpy as np

import gossip_hvd.keras as hvd

CASES: dict[str, dict[str, Any]] = {
    "bfloat16": {"method": "crossover", "timing": "awc", "wire_dtype": "bfloat16"},
    "quasi_global": {"method": "quasi_global"},
}


def fit(folder: Path, start: str) -> Any:
    """Train until the fourth epoch ends, with a checkpoint after the third; returns the kernel."""
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2, kernel_initializer=start)])
    optimizer = keras.optimizers.Adam(0.05)
    model.compile(hvd.DistributedOptimizer(optimizer, **CASES[folder.name]), "mse")
    x = np.arange(6, dtype=np.float32).reshape(2, 3) / 4 - hvd.rank()
    callbacks = [
        hvd.callbacks.GossipCheckpoint(folder, every=3),
        hvd.callbacks.GossipCallback(merge=None),
    ]
    model.fit(x, x[:, :2], epochs=4, shuffle=False, callbacks=callbacks, verbose=0)
    return model.get_weights()[0]


if __name__ == "__main__":
    hvd.init(node_size=1)
    for case in CASES:
        folder = Path(sys.argv[1], case)
        np.save(folder / f"next{hvd.rank()}.npy", fit(folder, "ones"))
    hvd.shutdown()
