"""Small trainings on two nodes, in words that every release knows. As a program, it stores them."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch

import gossip_hvd.torch as hvd
from gossip_hvd import ConfigError

IN_FLIGHT = {"timing": "awc", "chunk_bytes": 1024}
"""Messages are smaller than the model, so what is in flight depends on how cells are cut."""

CASES: dict[str, dict[str, Any]] = {
    "float32": IN_FLIGHT,
    "bfloat16": {**IN_FLIGHT, "wire_dtype": "bfloat16"},
    "int8": {**IN_FLIGHT, "wire_dtype": "int8"},
    "int4": {**IN_FLIGHT, "wire_dtype": "int4"},
    "two_slots": {**IN_FLIGHT, "method": "gossipgrad", "wire_dtype": "bfloat16"},
    "sgp": {**IN_FLIGHT, "method": "sgp"},
    "ceca": {**IN_FLIGHT, "method": "ceca"},
    "slowmo": {"method": "slowmo", "period": 2},
    "quasi_global": {"method": "quasi_global"},
    "quasi_global_adam": {"method": "quasi_global"},
    "sparse": {"method": None, "recipe": "sparse"},
    "sparse_adam": {"method": None, "recipe": "sparse", "compression_ratio": 100, "kept": 0.4},
}

SIZES = (100, 17_000, 30)
"""The large parameter has cells of its own. Its values repeat, so that the files pack well."""

EXTRA = torch.tensor([1 + 2j], dtype=torch.complex128)


class Training:
    """Each node pulls the weights to a place of its own."""

    def __init__(self, case: str) -> None:
        self.model = torch.nn.ParameterList(torch.arange(size) % 7 / 8 for size in SIZES)
        plain = (
            torch.optim.Adam(self.model.parameters(), 0.05)
            if case.endswith("adam")
            else torch.optim.SGD(self.model.parameters(), 0.05, momentum=0.9)
        )
        named = {"method": "crossover", "segments": "one"}
        options = {"method": "auto"} if case == "auto" else named | CASES[case]
        self.optimizer = hvd.DistributedOptimizer(plain, self.model.named_parameters(), **options)

    def step(self) -> Any:
        """Train; returns the weights."""
        self.optimizer.zero_grad()
        sum((p - 2 * hvd.rank() + 0.3).square().sum() for p in self.model).backward()
        self.optimizer.step()
        return torch.cat(list(self.model)).detach().numpy()


if __name__ == "__main__":
    hvd.init(node_size=1)
    for case in CASES:
        try:
            run = Training(case)
        except ConfigError as error:
            print(f"not in this release: {error}")
            continue
        for _ in range(3):
            run.step()
        folder = Path(sys.argv[1], case)
        hvd.save_checkpoint(folder, model=run.model, optimizer=run.optimizer, extra=EXTRA)
        np.save(folder / f"next{hvd.rank()}.npy", run.step())
        run.optimizer.gossip.drain()
    hvd.shutdown()
