"""Rounds overlap with backward, and are timed right, although the host runs ahead of its GPU."""

from __future__ import annotations

import os
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from gpu.stand_in import a_card, clock
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.buffer import device as devices
from gossip_hvd.torch.core.operations import backend
from gossip_hvd.torch.core.step.prediction import Predictions

pytestmark = [
    pytest.mark.large_model,
    pytest.mark.slow_link,
    pytest.mark.skipif(torch.cuda.is_available(), reason="only the stand-in has this clock"),
]

LAYERS, WIDTH = 16, 128
FORWARD, BACKWARD = 1000.0, 2000.0
"""Seconds of the GPU for a pass, beside which the host's real time is nothing."""


class Layer(torch.autograd.Function):
    """Only takes the GPU's time; the gradient of its weight depends on the rank."""

    @staticmethod
    def forward(ctx, x, weight):
        clock.compute_for(FORWARD / LAYERS)
        ctx.gradient = (weight.detach() + hvd.rank()).sin()
        return x + 0

    @staticmethod
    def backward(ctx, gradient):
        clock.compute_for(BACKWARD / LAYERS)
        return gradient, ctx.gradient.clone()


class Run:
    """A short training whose events are polled in hooks only, so that no time depends on threads.

    Attributes:
        early: for each step, the part of the shard that was predicted before the GPU's backward
            had ended.
    """

    def __init__(self, **options):
        torch.manual_seed(0)
        weights = (torch.randn(WIDTH, WIDTH) for _ in range(LAYERS))
        self.model = torch.nn.ParameterList(weights)
        plain = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9)
        self.optimizer = hvd.DistributedOptimizer(
            plain, self.model.named_parameters(), chunk_bytes=1 << 15, progress="hooks", **options
        )
        self.engine, self.early = self.optimizer.gossip._model.engine, []
        self.engine.tuner.timer.clock = clock

    def train(self, steps=5):
        """Return the weights."""
        shard = self.engine.ctx.layout.nbytes / self.engine.ctx.ranks
        for _ in range(steps):
            self.optimizer.zero_grad()
            x = torch.zeros((), requires_grad=True)
            for weight in self.model:
                x = Layer.apply(x, weight)
            with noted_predictions() as noted:
                x.backward()
            self.early.append(sum(n for at, n in noted if at < clock.kernels_end) / shard)
            self.optimizer.step()
        self.optimizer.gossip.drain()
        return torch.stack([weight.detach() for weight in self.model])


@contextmanager
def noted_predictions():
    """Yield a list that gets the time and the bytes of each predicted batch."""
    noted, packed = [], Predictions.packed

    def noting(self, chunks):
        noted.append((clock(), sum(chunk.nbytes for chunk in chunks)))
        return packed(self, chunks)

    with mock.patch.object(Predictions, "packed", noting):
        yield noted


@contextmanager
def a_card_for_a_large_model():
    """Batches are as much smaller as the model is."""
    with a_card(), mock.patch.object(devices, "BATCH", 2 * WIDTH * WIDTH):
        yield


@on_ranks([Job(4, "auto", 2)])
def test_gossip_overlaps_although_horovods_handles_are_late(rank: Rank) -> None:
    for options in {}, {"compression": hvd.Compression.fp16}:
        with a_card_for_a_large_model():
            expected = Run(timing="blocking", **options).train()
            found = (run := Run(**options)).train()
        assert torch.equal(found, expected)
        (early,) = hvd.allreduce(torch.tensor(run.early[-1:]))
        assert early > 0.5, (options, early)


@on_ranks([Job(2), Job(4, "auto", 2)])
def test_backward_is_timed_on_the_gpu(rank: Rank) -> None:
    with a_card_for_a_large_model():
        (run := Run()).train()
    step = run.engine.tuner.timer.times[-1]
    assert step.compute == pytest.approx(FORWARD + BACKWARD, rel=0.01)
    assert 0.7 * BACKWARD < step.hidden < BACKWARD


@on_ranks([Job(2)])
def test_a_prediction_that_does_not_fit_is_made_chunk_by_chunk(rank: Rank) -> None:
    pack = Predictions._pack

    def of_one_chunk(self, chunks):
        if len(chunks) > 1:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory.")
        return pack(self, chunks)

    with a_card_for_a_large_model():
        expected = Run().train()
        with mock.patch.object(Predictions, "_pack", of_one_chunk):
            found = (run := Run()).train()
    assert run.engine.ctx.values.device._was_full
    assert torch.equal(found, expected)


@pytest.mark.parametrize(
    ("environ", "rocm", "expected"),
    [
        ({}, False, True),
        ({"HOROVOD_ENABLE_ASYNC_COMPLETION": "0"}, False, True),
        ({"HOROVOD_ENABLE_ASYNC_COMPLETION": "1"}, False, False),
        ({"HOROVOD_ENABLE_XLA_OPS": "1"}, False, False),
        ({}, True, False),
    ],
)
def test_a_result_that_is_only_queued_stays_on_the_programs_stream(environ, rocm, expected):
    horovod = mock.Mock(rocm_built=lambda: rocm)
    with mock.patch.dict(os.environ, environ), mock.patch.object(backend, "horovod", horovod):
        assert backend.completes_on_device() == expected
