"""Trains a small transformer on text, and saves its test losses with the training times.

Unlike the other programs, this one really computes. The time of the tests is not counted.
"""

import argparse
import json
import time
from pathlib import Path
from typing import Any

import torch
from torch.nn.functional import cross_entropy

from benchmarks.race.model import Rank
from benchmarks.race.turns import await_turn
from gossip_hvd.analysis.simulation.problems.library import CHARACTERS, library_samples
from gossip_hvd.torch.problems.transformer import Transformer

CONTEXT, BATCH, RATE = 64, 8, 2e-3


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, nargs="+", default=[0], help="one run for each")
    parser.add_argument("--every", type=int, default=25, help="steps between tests")
    parser.add_argument("--turn", type=int, help="steps of a turn; by default as --every")
    parser.add_argument("--turns", type=Path, help="see benchmarks/race/turns.py")
    parser.add_argument(
        "--compression",
        choices=["none", "fp16"],
        help="use Horovod with this compression; by default gossip_hvd",
    )
    parser.add_argument(
        "--options", type=json.loads, default={}, help="options of DistributedOptimizer"
    )


me = Rank.parse(add_options)
arguments = me.arguments
torch.set_num_threads(1)
ours = not arguments.compression
if not ours:
    import horovod.torch as hvd
else:
    import gossip_hvd.torch as hvd
hvd.init()
me.rank, me.size = hvd.rank(), hvd.size()  # MPI counts only the ranks of one host if it is a job.

samples = library_samples(CONTEXT)
texts, labels = torch.tensor(samples.inputs), torch.tensor(samples.labels).long()
tests, test_labels = torch.tensor(samples.test_inputs), torch.tensor(samples.test_labels).long()


def wrapped(seed: int) -> tuple[Transformer, Any]:
    """A new model and its distributed optimizer."""
    torch.manual_seed(seed)
    model = Transformer(CHARACTERS, CONTEXT, width=128, layers=4)
    options = {"seed": seed, **arguments.options}
    if arguments.compression:
        options = {"compression": getattr(hvd.Compression, arguments.compression)}
    plain = torch.optim.AdamW(model.parameters(), RATE)
    optimizer = hvd.DistributedOptimizer(plain, model.named_parameters(), **options)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    return model, optimizer


def test_loss(model: Transformer) -> float:
    """The mean test loss of the models of all ranks, each on its own part of the test text."""
    part = slice(me.rank, None, me.size)
    with torch.no_grad():
        loss = cross_entropy(model(tests[part]), test_labels[part].flatten())
    return float(hvd.allreduce(loss, name="test_loss"))


def trained(seed: int) -> dict[str, list[float]]:
    """The test losses of one run, and the seconds of training before each."""
    model, optimizer = wrapped(seed)
    # All ranks draw the same order, and each takes its own part of it.
    order = torch.randperm(len(texts), generator=torch.Generator().manual_seed(seed))
    mine = order[me.rank :: me.size]
    seconds, losses, clock = [], [], 0.0
    turn = arguments.turn or arguments.every
    for first in range(0, arguments.steps, turn):
        stop = min(first + turn, arguments.steps)
        if arguments.turns:
            await_turn(arguments.turns, me.rank)
        hvd.barrier()
        begin = time.monotonic()
        for number in range(first, stop):
            chosen = mine[torch.arange(number * BATCH, (number + 1) * BATCH) % len(mine)]
            optimizer.zero_grad()
            cross_entropy(model(texts[chosen]), labels[chosen].flatten()).backward()
            optimizer.step()
        if ours:
            optimizer.gossip.drain()
        hvd.barrier()
        clock += time.monotonic() - begin
        if stop % arguments.every == 0 or stop == arguments.steps:
            seconds.append(round(clock, 4))
            losses.append(round(test_loss(model), 4))
    return {"seconds": seconds, "losses": losses}


me.save({"runs": [trained(seed) for seed in arguments.seed]})
hvd.shutdown()
