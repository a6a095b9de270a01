"""The pieces of training loops that habits share."""

from __future__ import annotations

import contextlib

import torch

from gpu.habits.models import STEPS, loss_of
from gpu.hosted import CUDA, DEVICE

HALF = torch.float16 if CUDA else torch.bfloat16  # A CPU's products take minutes in float16.
MIXED = torch.bfloat16 if CUDA else None  # So do its larger ones in bfloat16.

LATE = 22
"""The default has chosen by this step."""


def sgd(model, rate=0.1, momentum=0.8):
    return torch.optim.SGD(model.parameters(), lr=rate, momentum=momentum)


def adamw(model, rate=5e-4, **options):
    return torch.optim.AdamW(model.parameters(), lr=rate, **options)


def autocast(dtype):
    return torch.autocast(DEVICE.type, dtype, enabled=dtype is not None)


def train_step(model, optimizer, batch, dtype=None):
    optimizer.zero_grad()
    with autocast(dtype):
        loss = loss_of(model, batch)
    loss.backward()
    optimizer.step()


def train(job, model, optimizer, steps=range(STEPS), dtype=None):
    for step in steps:
        train_step(model, optimizer, job.batch(step), dtype)


def train_on_odd_steps(model, optimizer, batches):
    """Even steps hardly count, so that a gradient or batch that is one step old leads elsewhere."""
    for step, batch in enumerate(batches):
        optimizer.param_groups[0]["lr"] = 0.8 if step % 2 else 0.008
        train_step(model, optimizer, batch)


@contextlib.contextmanager
def on_new_stream():
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        yield
    torch.cuda.current_stream().wait_stream(stream)


def overflowing(job, loss, step):
    """Rank 1 alone overflows, in the first step and in a late one."""
    return loss * torch.finfo(HALF).max if step in (0, LATE) and job.has_rank(1) else loss


def expect_two_skips(job, scaler):
    scale = scaler.get_scale()
    assert job.gossips or scale == 1024 / 4, f"the loss scale is {scale}, not 256"


def needs_cuda(habit):
    habit.needs_cuda = True
    return habit


def graphed(model, job):
    """Capture the model in place, for training; under eval() it runs without the graph."""
    sample = torch.zeros(job.batch_size, 256, device=DEVICE)
    return torch.cuda.make_graphed_callables(model, (sample,))


def needs_package(name):
    def mark(habit):
        habit.package = name
        return habit

    return mark
