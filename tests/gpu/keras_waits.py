"""Run on two ranks: counts the waits for the GPU in a step of Keras on PyTorch.

The model is on the strict device, whose streams work only when something waits for them. So a
missing wait gives other weights than the CPU. A wait is a blocking copy between host and device, a
value that the host reads, or a wait for a stream. Those of the same step without this library are
subtracted.
"""

from __future__ import annotations

import json
from contextlib import contextmanager
from unittest import mock

import keras
import numpy as np
import torch

import gossip_hvd.keras as hvd
from gpu import strict_device
from gpu.settings import gossiping
from gpu.stand_in import LazyStream

aten = torch.ops.aten
READS = (aten._local_scalar_dense.default, aten.equal.default, aten.allclose.default)
CASES = [{}, {"method": "allreduce"}, {"timing": "blocking"}, {"timing": "delayed"}]
LAYERS, WIDTH, STEPS = 107, 48, 4
"""The model has 214 variables, as ResNet-50."""


def blocks(operation, args, kwargs):
    if operation is aten.copy_.default:
        return args[0].device != args[1].device and not (args[2:] and args[2])
    if operation is aten._to_copy.default:
        return kwargs.get("device", args[0].device) != args[0].device and not kwargs.get(
            "non_blocking"
        )
    return operation in READS


@contextmanager
def counting():
    waits, run, queue = [], strict_device._on_the_host, LazyStream.__call__

    def on_the_host(operation, args, kwargs):
        if blocks(operation, args, kwargs):
            waits.append(f"{operation}")
        return run(operation, args, kwargs)

    def queued(stream, work):
        synchronize = queue(stream, work)
        return lambda: (waits.append("stream"), synchronize())

    with (
        mock.patch.object(strict_device, "_on_the_host", on_the_host),
        mock.patch.object(LazyStream, "__call__", queued),
    ):
        yield waits


def trained(device, options):
    """Return the weights, the waits of the last step, and the optimizer."""
    first, data = np.random.default_rng(0), np.random.default_rng(1 + hvd.rank())
    with keras.device(f"{device}"):
        shapes = [(WIDTH, WIDTH), (WIDTH,)] * LAYERS
        weights = [
            keras.Variable(first.random(shape, np.float32), name=f"w{i}")
            for i, shape in enumerate(shapes)
        ]
        optimizer = keras.optimizers.SGD(0.1, momentum=0.9)
        if options is not None:
            optimizer = hvd.DistributedOptimizer(optimizer, **gossiping(options))
        for _ in range(STEPS):
            target = float(data.random())
            with counting() as waits:
                loss = sum((one.value - target).square().sum() for one in weights)
                optimizer.scale_loss(loss).backward()
                with torch.no_grad():
                    optimizer.apply([one.value.grad for one in weights], weights)
            for one in weights:
                one.value.grad = None
        if options is not None:
            optimizer.gossip.drain()
        values = torch.cat([one.value.detach().cpu().flatten() for one in weights])
    return values, waits, optimizer


def as_tensor(data, dtype=None, device=None, *, original=torch.as_tensor):
    """PyTorch's own cannot copy to a device that Python defines."""
    return original(data, dtype=dtype).to(device)


def main():
    hvd.init(node_size=1)
    with strict_device.installed() as device, mock.patch.object(torch, "as_tensor", as_tensor):
        _, plain, _ = trained(device, None)
        for options in CASES:
            values, waits, optimizer = trained(device, options)
            torch.testing.assert_close(values, trained("cpu", options)[0])
            overlap = optimizer._gossip_adapter.overlap
            buckets = len(overlap.source.buckets) if overlap else 0
            if hvd.rank() == 0:
                print(
                    json.dumps({"waits": len(waits) - len(plain), "buckets": buckets}), flush=True
                )
    hvd.shutdown()
