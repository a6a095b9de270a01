"""One rank of ``benchmarks.papers`` under PyTorch: trains once for each case.

Its argument is a JSON object with the cases, which share a library, and the file for their runs.
Models are copied during training and tested afterwards, off the clock.
"""

from __future__ import annotations

import copy
import json
import os
import sys
import time
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.papers.cases import Case, Run, append_run, times_of
from benchmarks.papers.entrants import DATA, DDP, ENTRANTS
from benchmarks.papers.links import HOSTS, frames_of, rate_of
from benchmarks.papers.stretch import Stretch
from benchmarks.papers.tasks import TASKS, stretched_layers
from benchmarks.race.ddp_hooks import overlapping_powersgd
from benchmarks.testbed import Testbed

RANK, SIZE = (int(os.environ[f"OMPI_COMM_WORLD_{name}"]) for name in ("RANK", "SIZE"))

DDP_BUCKETS = 2
"""The fastest of 1, 2 and 4 for PowerSGD: more buckets overlap better, but add messages."""


def stretch_backward(model: nn.Module, stretch: Stretch) -> None:
    """Let the model's layers sleep before their backward."""

    def hook_output(layer: nn.Module, inputs: Any, output: Any) -> None:
        output.register_hook(lambda _: stretch.end_part())

    for layer in stretched_layers(model):
        layer.register_forward_hook(hook_output)


def mapped(case: Case, name: str) -> Tensor:
    """Return one of the data set's arrays."""
    return torch.from_numpy(np.load(DATA / case.data / f"{name}.npy", mmap_mode="c"))


def batches(rows: int, batch: int, seed: int) -> Iterator[Tensor]:
    """Yield the indices of this rank's batches, epoch after epoch."""
    generator = torch.Generator().manual_seed(seed)
    whole = rows - rows % (batch * SIZE)
    while True:
        order = torch.randperm(rows, generator=generator)[:whole]
        yield from order.view(-1, SIZE, batch)[:, RANK]


def total(library: Any, tensor: Tensor) -> Tensor:
    """Return the sum over all ranks."""
    if library is torch.distributed:
        library.all_reduce(tensor)
        return tensor
    summed: Tensor = library.allreduce(tensor, op=library.Sum)
    return summed


@torch.no_grad()
def test_mean(library: Any, case: Case, state: dict[str, Tensor]) -> tuple[float, float]:
    """Return test accuracy and loss of the mean of all ranks' weights and batch norm statistics."""
    floats = [tensor for tensor in state.values() if tensor.is_floating_point()]
    mean = total(library, nn.utils.parameters_to_vector(floats)) / SIZE
    nn.utils.vector_to_parameters(mean, floats)
    model = TASKS[case.task].model().eval()
    model.load_state_dict(state)
    inputs = mapped(case, "test_inputs")[RANK::SIZE]
    labels = mapped(case, "test_labels")[RANK::SIZE].flatten().long()
    scores = torch.cat([model(part) for part in inputs.split(125)])
    right = (scores.argmax(1) == labels).sum()
    mine = [right, cross_entropy(scores, labels, reduction="sum"), len(labels)]
    correct, loss, count = total(library, torch.tensor(mine, dtype=torch.float64)).tolist()
    return correct / count, loss / count


def distributed(library: Any, case: Case, model: nn.Module, optimizer: Any) -> tuple[Any, Any]:
    """Return the model and the optimizer, as the entrant's library wraps them."""
    entrant = ENTRANTS[case.entrant]
    options = dict(entrant.options)
    if entrant.library == DDP:
        return overlapping_powersgd(model, options["rank"], DDP_BUCKETS), optimizer
    if entrant.gossips:
        options["seed"] = case.seed
    options["compression"] = getattr(library.Compression, options.get("compression", "none"))
    return model, library.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def set_links(library: Any, case: Case, megabits: float) -> None:
    """Give the hosts' links this rate, or no limit for 0, and wait for all ranks."""
    library.barrier()
    if case.megabits and RANK == 0:
        bed = Testbed(name=HOSTS, burst=frames_of(case)["burst"])
        for host in bed.hosts:
            bed.rate(host, rate_of(megabits))
    library.barrier()


def train(library: Any, case: Case) -> Run:
    """Train once; return the times, the curve of the test accuracy, and the final test loss."""
    task, entrant = TASKS[case.task], ENTRANTS[case.entrant]
    inputs, labels = mapped(case, "inputs"), mapped(case, "labels")
    torch.manual_seed(case.seed)
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    rate, tested = optimizer.defaults["lr"], case.tested_steps
    stretch, sleeps = Stretch(), case.sleeps[:, RANK]
    if case.sleep:
        stretch_backward(model, stretch)
    order = batches(len(labels), task.batch, case.seed)
    ends, states = [], []

    set_links(library, case, case.megabits)
    began = time.perf_counter()
    wrapped, optimizer = distributed(library, case, model, optimizer)
    gossip: Any = getattr(optimizer, "gossip", None)
    for step, rows in zip(range(1, case.steps + 1), order, strict=False):
        optimizer.param_groups[0]["lr"] = rate * case.rate_factor(step)
        optimizer.zero_grad()
        stretch.begin_step(sleeps[step - 1])
        loss: Any = cross_entropy(wrapped(inputs[rows]), labels[rows].flatten().long())
        if entrant.options.get("method") == "gossip_aga":
            gossip.report_loss(loss)
        loss.backward()
        optimizer.step()
        if gossip and step == case.steps:
            library.average_parameters(model)
            gossip.close()
        ends.append(time.perf_counter())
        if step in tested:
            states.append(copy.deepcopy(model.state_dict()))
    set_links(library, case, 0)
    accuracies, losses = zip(*(test_mean(library, case, state) for state in states), strict=True)
    return {**times_of(case, began, ends), "accuracy": accuracies, "loss": round(losses[-1], 5)}


def main(cases: list[list[Any]], file: str, about: dict[str, str]) -> None:
    """Train each case, and append its run to the file."""
    library = import_module(ENTRANTS[cases[0][0]].library)
    if library is torch.distributed:
        library.init_process_group("gloo", rank=RANK, world_size=SIZE)
    else:
        library.init()
    torch.optim.SGD([torch.zeros(1)], 0.1)  # The first optimizer imports for seconds.
    for case in map(Case._make, cases):
        measured = train(library, case)
        if RANK == 0:
            append_run(file, case, about, measured)
    if library is torch.distributed:
        library.destroy_process_group()
    else:
        library.shutdown()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
