"""Trainings with ``split_allreduce``. As a program, it stores them; 0.12.0 is the last that can."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import torch

import gossip_hvd.torch as hvd

SPLIT = {"method": "split_allreduce", "warm_up": 1, "directions": 4}
AUTO = {"recipe": "accurate", "timing": "auto"}

THEN: dict[str, dict[str, Any]] = {
    "recipe": {"recipe": "accurate", "timing": "delayed", "warm_up": 1},
    "named": {**SPLIT, "timing": "delayed", "bits": 8},
    "blocking": {**SPLIT, "timing": "blocking"},
    "auto": AUTO,
    "phase": {"method": "schedule", "phases": {0: "split_allreduce", 99: "crossover"}},
}
"""By case, the options with which it was stored."""

STEPS = 12


class Training:
    """A matrix that is large enough to have a late part."""

    def __init__(self, **options: Any) -> None:
        self.model = torch.nn.ParameterList([torch.ones(48, 32), torch.ones(32)])
        sgd = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9)
        self.optimizer = hvd.DistributedOptimizer(sgd, self.model.named_parameters(), **options)

    def step(self) -> torch.Tensor:
        """Train; returns the weights."""
        self.optimizer.zero_grad()
        sum((p - 2 * hvd.rank() + 0.3).square().sum() for p in self.model).backward()
        self.optimizer.step()
        return torch.cat([p.detach().flatten() for p in self.model])


def main(folder: Path) -> None:
    hvd.init(node_size=1)
    for case, options in THEN.items():
        run = Training(**options)
        run.step()
        if case == "auto":  # It would choose the delay on a slow link only.
            engine = run.optimizer.gossip._model.engine
            delayed = next(one for one in engine.tuner.state.candidates if one.is_delayed)
            engine.tuner.restart(engine.rounds, delayed)
        for _ in range(STEPS - 1):
            run.step()
        hvd.save_checkpoint(folder / case, model=run.model, optimizer=run.optimizer)
        torch.save(run.optimizer.gossip.state_dict(), folder / case / f"gossip{hvd.rank()}.pt")
        run.optimizer.gossip.drain()
    hvd.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
