"""Accelerate with ``attach`` under mpirun: python accelerate_job.py RANKS_OF_A_NODE.

Each case trains as one of Accelerate's guides does, and counts the rounds of its optimizers.
"""

from __future__ import annotations

import sys
import tempfile
import warnings

import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

import gossip_hvd.torch as hvd
from gossip_hvd.torch.accelerate import attach
from gossip_hvd.torch.distributed import init_process_group

warnings.simplefilter("ignore")
hvd.init(node_size=int(sys.argv[1]))
init_process_group()
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, mixed_precision="bf16")
ROWS = torch.arange(64.0).view(-1, 1).repeat(1, 4) / 64


def attached(*, prepares_optimizer=True):
    torch.manual_seed(hvd.rank())
    model = accelerator.prepare(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    if prepares_optimizer:
        optimizer = accelerator.prepare(optimizer)
    return model, optimizer, attach(accelerator, model, optimizer, method="crossover")


def weights_of_all_ranks(model):
    return hvd.allgather_object([p.tolist() for p in model.parameters()])


def accumulates_clips_saves_and_loads():
    model, optimizer, gossip = attached()
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 100)
    loader, schedule = accelerator.prepare(DataLoader(ROWS, 4, shuffle=True), schedule)
    seen = []
    for rows in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(rows).square().mean())
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        seen += accelerator.gather_for_metrics(rows[:, 0]).tolist()
    assert sorted(seen) == ROWS[:, 0].tolist(), "a sample is missing or occurs twice"
    assert gossip.round == 64 // 4 // hvd.size() // 2
    gossip.average_parameters()
    merged = weights_of_all_ranks(model)
    assert merged == merged[:1] * hvd.size()
    accelerator.save_state(folder := hvd.broadcast_object(tempfile.mkdtemp()))
    accelerator.wait_for_everyone()
    torch.nn.init.zeros_(accelerator.unwrap_model(model).weight)
    accelerator.load_state(folder)
    assert weights_of_all_ranks(model) == merged


def no_sync_concerns_its_model_only():
    maker, of_maker, makers_gossip = attached()
    critic, _, critics_gossip = attached()
    with accelerator.no_sync(critic):
        accelerator.backward(critic(maker(ROWS + hvd.rank())).square().mean())
    of_maker.step()
    assert (makers_gossip.round, critics_gossip.round) == (1, 0)
    assert critics_gossip._model.engine.pending == 0


def an_optimizer_need_not_be_prepared():
    model, optimizer, gossip = attached(prepares_optimizer=False)
    with accelerator.no_sync(model):
        accelerator.backward(model(ROWS).square().mean())
    accelerator.backward(model(ROWS + hvd.rank()).square().mean())
    optimizer.step()
    assert gossip.round == 1


for case in (
    accumulates_clips_saves_and_loads,
    no_sync_concerns_its_model_only,
    an_optimizer_need_not_be_prepared,
    accumulates_clips_saves_and_loads,  # The hooks of freed optimizers are still registered.
):
    case()
    accelerator.free_memory()
if hvd.rank() == 0:
    print("all passed")
