"""One rank of ``benchmarks.auto_grid``: runs all entrants of the cells that it is given by name.

Rank 0 prints a line of JSON for each cell. All entrants are timed in the same rounds, so with the
same peers, and on the same delays.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import numpy as np
import torch

import gossip_hvd.torch as hvd
from benchmarks.auto_grid.cells import CELLS, MARK, SIZES, SLEEP, Cell
from benchmarks.delays import delays
from benchmarks.real_size.model import SleepingResNet
from gossip_hvd.methods import Crossover
from gossip_hvd.tuning.config import ExchangeConfig, candidates
from gossip_hvd.tuning.link_policy import TRIAL
from gossip_hvd.tuning.step_time import StepModel

TIMED = 2 * TRIAL - 2
"""Steps that count; they fit between two reviews, after one step that does not."""

WARM_UP = 3
"""Steps of a job with typed options before that; a quantized wire sends the first one in full."""

MOST_STEPS = 200


class Job:
    """The model of a cell, trained with these options of ``DistributedOptimizer``.

    A job takes over the replicas and the momentum of the one ``before`` it. So its nodes are as far
    apart as in a long run, which decides how many quantized rows must be sent again.
    """

    def __init__(
        self, cell: Cell, model: SleepingResNet, options: dict[str, Any], before: Job | None = None
    ) -> None:
        self._cell, self._model = cell, model
        self.optimizers: list[Any] = []
        for first in range(cell.optimizers):
            named = [*model.blocks[first :: cell.optimizers].named_parameters()]
            plain = torch.optim.SGD([weight for _, weight in named], 0.1, 0.9, fused=True)
            if before:
                plain.state.update(before.optimizers[first].state)
            self.optimizers.append(hvd.DistributedOptimizer(plain, named, **options))

    def train(self, steps: int, seed: int) -> None:
        """Make so many steps, with the delays of that seed."""
        for multiple in multiples(self._cell, steps, seed)[:, hvd.rank()]:
            self._model.seconds = SLEEP * multiple
            self._model.zero_grad()
            self._model().backward()
            for optimizer in self.optimizers:
                optimizer.step()

    def settle(self) -> tuple[ExchangeConfig, int]:
        """Train until no review is due soon; return the options, and the number of changes."""
        tuner = self.optimizers[0].gossip.engine.tuner
        seen = [tuner.state.present]
        while tuner.state.rounds_to_review <= TIMED + 1 and len(seen) < MOST_STEPS:
            self.train(1, seed=2 + len(seen))
            seen.append(tuner.state.present)
        return seen[-1], sum(one != before for one, before in zip(seen[1:], seen, strict=False))

    def warm_up_until(self, number: int) -> None:
        """Make the steps before the round with this number."""
        for optimizer in self.optimizers:
            optimizer.gossip.begin_at(number - WARM_UP)
        self.train(WARM_UP, seed=2)

    def step_seconds(self) -> float:
        """Return the mean step of all ranks, and end the job."""
        hvd.barrier()
        self.train(1, seed=1)
        began = time.monotonic()
        self.train(TIMED, seed=0)
        seconds = torch.tensor((time.monotonic() - began) / TIMED)
        for optimizer in self.optimizers:
            optimizer.gossip.close()
        return float(hvd.allreduce(seconds))


def multiples(cell: Cell, steps: int, seed: int) -> Any:
    """Return the multiples of ``SLEEP`` by step and node; late machines vary by about 60 %."""
    return np.square(delays("jitter" if cell.is_late else "none", steps, hvd.size(), seed))


def measure(cell: Cell, model: SleepingResNet) -> dict[str, Any]:
    """Time ``"auto"``, and each candidate that could be the best by its bytes and its sleep."""
    job = Job(cell, model, {"recipe": "auto"})
    chosen, changes = job.settle()
    settled_at = job.optimizers[0].gossip.round
    auto = job.step_seconds()
    transfer = 32 * sum(weight.numel() for weight in model.parameters()) / (1e6 * cell.megabits)
    bound = StepModel(SLEEP * multiples(cell, TIMED, 0).mean(), transfer, nodes=hvd.size())
    configs = candidates(ExchangeConfig("auto", "auto", "auto"), Crossover(), hvd.size())
    by_hand: dict[str, dict[str, float]] = {}
    for config in dict.fromkeys((chosen, *reversed(configs))):
        steps = bound.steps_needed(config)
        least = steps * max(bound.compute, bound.transfer_with(config))
        could_win = all(least < one["steps"] * one["seconds"] for one in by_hand.values())
        if could_win and (cell.is_late or config == chosen or not config.has_one_peer):
            options = {name: value for name, value in config._asdict().items() if value}
            job = Job(cell, model, options, before=job)
            job.warm_up_until(settled_at)
            by_hand[str(config)] = {"steps": steps, "seconds": job.step_seconds()}
    hvd.average_parameters(model)
    found = {"cell": cell.name, "chosen": str(chosen), "changes": changes, "seconds": auto}
    return found | {"by_hand": by_hand}


def main() -> None:
    """Run the cells, which have one size and one link."""
    hvd.init()
    torch.set_num_threads(1)
    cells = [CELLS[name] for name in sys.argv[1:]]
    size = SIZES[cells[0].size]
    model = SleepingResNet(SLEEP, hvd.rank(), size.width)
    model.blocks = model.blocks[-size.blocks :]
    for cell in cells:
        found = measure(cell, model)
        if hvd.rank() == 0:
            print(MARK + json.dumps(found), flush=True)
    hvd.shutdown()


if __name__ == "__main__":
    main()
