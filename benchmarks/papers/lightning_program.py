"""One rank of ``benchmarks.papers`` under Lightning: trains by ``fit``, once for each case.

It has the argument, the models and the schedule of ``program.py``, and tests only at the end.
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

import lightning.pytorch as pl
import torch
from torch.nn.functional import cross_entropy

import gossip_hvd.torch as hvd
from benchmarks.papers.cases import Case, Run, append_run, times_of
from benchmarks.papers.entrants import ENTRANTS
from benchmarks.papers.program import RANK, batches, mapped, set_links, stretch_backward, test_mean
from benchmarks.papers.stretch import Stretch
from benchmarks.papers.tasks import TASKS
from gossip_hvd.torch.lightning import GossipStrategy


class Module(pl.LightningModule):
    """The task's model, whose steps are stretched; ``starts`` has the times at which they began."""

    def __init__(self, case: Case) -> None:
        super().__init__()
        self.case, self.model, self.stretch = case, TASKS[case.task].model(), Stretch()
        self.sleeps, self.starts = case.sleeps[:, RANK], list[float]()
        stretch_backward(self.model, self.stretch)

    def training_step(self, batch: Any) -> torch.Tensor:
        """Return the loss of inputs and labels."""
        self.starts.append(time.perf_counter())
        self.stretch.begin_step(self.sleeps[self.global_step])
        return cross_entropy(self.model(batch[0]), batch[1].flatten().long())

    def configure_optimizers(self) -> Any:
        """Return the task's optimizer, and the schedule of all entrants."""
        optimizer = TASKS[self.case.task].optimizer(self.parameters())
        rates = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: self.case.rate_factor(n + 1))
        return [optimizer], [{"scheduler": rates, "interval": "step"}]


def train(case: Case) -> Run:
    """Train once; return the times, and the final test accuracy and loss."""
    inputs, labels = mapped(case, "inputs"), mapped(case, "labels")
    torch.manual_seed(case.seed)
    module, order = Module(case), batches(len(labels), TASKS[case.task].batch, case.seed)
    trainer = pl.Trainer(
        strategy=GossipStrategy(seed=case.seed, **ENTRANTS[case.entrant].options),
        max_steps=case.steps,
        barebones=True,
    )
    set_links(hvd, case, case.megabits)
    began = time.perf_counter()
    trainer.fit(module, ((inputs[rows], labels[rows]) for rows in order))
    times = times_of(case, began, [*module.starts[1:], time.perf_counter()])
    set_links(hvd, case, 0)
    accuracy, loss = test_mean(hvd, case, module.model.state_dict())
    return {**times, "seconds": times["seconds"][-1:], "accuracy": [accuracy], "loss": loss}


def main(cases: list[list[Any]], file: str, about: dict[str, str]) -> None:
    """Train each case, and append its run to the file."""
    hvd.init()
    for case in map(Case._make, cases):
        measured = train(case)
        if RANK == 0:
            append_run(file, case, about, measured)
    hvd.shutdown()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
