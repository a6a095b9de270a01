"""Trains a job in one process with the arithmetic of an all-reduce, and samples its gradients."""

from __future__ import annotations

from collections.abc import Callable
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.error_check.kinds import Job
from gossip_hvd.adapter.checks.quantization_error import PERIOD, WINDOW
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import BLOCK, places_of_blocks
from gossip_hvd.compression.codec import Codec, Side, key_of
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.engine.arithmetic import running_rms

NODES, ROWS, STEPS = 4, 32, 300
EXACT_STEPS = 4
"""A job all-reduces exactly until the check has its first verdict."""


class Run(NamedTuple):
    """The test loss, and the samples by step, node, tensor and value with the tensors' sizes."""

    loss: float
    samples: Array
    sizes: list[int]
    is_linear: bool


def train(kind: Callable[[], Job], codec: Codec | None, seed: int) -> Run:
    """Return the result of a run whose rate falls to zero in its second half."""
    torch.manual_seed(seed)
    job = kind()
    parameters = [*job.model.parameters()]
    optimizer = job.optimizer(parameters)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: min(1, 2 - 2 * t / STEPS))
    *starts, size = accumulate((p.numel() + -p.numel() % BLOCK for p in parameters), initial=0)
    places = places_of_blocks(dict(enumerate(p.shape for p in parameters)))
    sampled = np.stack([starts[i] + at for i, at in places.items()])
    squares, samples = np.zeros(size, np.uint16), []
    for step in range(STEPS):
        gradients = np.zeros((NODES, size), np.float32)
        for row in gradients:
            for start, one in zip(
                starts, torch.autograd.grad(job.loss(ROWS), parameters), strict=True
            ):
                row[start : start + one.numel()] = one.flatten()
        if step < WINDOW or step % PERIOD == 0:
            samples.append(gradients[:, sampled])
        is_exact = codec is None or step < EXACT_STEPS
        mean = gradients.mean(axis=0) if is_exact else _mean(codec, gradients, squares, step)
        for start, p in zip(starts, parameters, strict=True):
            p.grad = torch.from_numpy(mean[start : start + p.numel()]).view_as(p)
        optimizer.step()
        schedule.step()
    torch.manual_seed(-1 - seed)
    with torch.no_grad():
        loss = job.loss(8192).item()
    sizes = [parameters[i].numel() for i in places]
    return Run(loss, np.array(samples, np.float64), sizes, isinstance(optimizer, torch.optim.SGD))


def _mean(codec: Codec, gradients: Array, squares: Array, step: int) -> Array:
    """Return the quantized mean; each node owns a part, of which it has its own exact values."""
    size = gradients.shape[1]
    owners = np.arange(size) // BLOCK * NODES // (size // BLOCK)
    terms = [
        np.where(owners == node, own, codec.quantized(own, key_of(0, step, node), 0, squares))
        for node, own in enumerate(gradients)
    ]
    message, side = (
        np.empty(codec.nbytes(size), np.uint8),
        Side(key_of(1, step, 0), squares=squares),
    )
    codec.encode(np.mean(terms, axis=0), message, side)
    mean = codec.decode(message, side)
    if isinstance(codec, Normalized):
        is_early = step < EXACT_STEPS + running_rms.FIRST_ROUNDS
        codec.learn(message, side, 1 if is_early else running_rms.PERIOD)
    return mean
