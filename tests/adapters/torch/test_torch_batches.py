"""A fast link gets several buckets at once, which changes no value."""

from __future__ import annotations

from unittest import mock

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.job import batching, session
from gossip_hvd.transport.estimator import LinkEstimator

pytestmark = [pytest.mark.large_model, pytest.mark.slow_link]

LAYER = 4 * 200 * 200
"""Bytes of each of the model's eight buckets."""


def batches_of(nbytes):
    return mock.patch.object(session.current(), "batch_bytes", nbytes)


def distributed(**options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(200, 200, bias=False) for _ in range(8)))
    plain = torch.optim.AdamW(model.parameters(), 1e-4)
    return model, hvd.DistributedOptimizer(plain, model.named_parameters(), **options)


def backward(model, optimizer, before_first_layer=lambda _: None):
    optimizer.zero_grad()
    hidden = model[0](torch.full((2, 200), 1.0 + hvd.rank()))
    hidden.register_hook(before_first_layer)
    model[1:](hidden).square().mean().backward()


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1")
@on_ranks([Job(2), Job(3, "auto", 2), Job(4)])
def test_batches_change_no_bit_even_if_predictions_are_inexact(rank: Rank) -> None:
    def train(batch, **options):
        with batches_of(batch):
            model, optimizer = distributed(**options)
            for step in range(8):
                # One node alone refuses to predict a bucket that its peer requests with others.
                spike = 1e3 if (step, rank.rank) == (4, 0) else 1.0
                backward(model, optimizer, torch.tensor(spike).mul)
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-4)
                optimizer.step()
        return torch.nn.utils.parameters_to_vector(model.parameters())

    assert not torch.equal(train(0), train(0, timing="blocking"))
    for options in {}, {"wire_dtype": "int8"}, {"method": "allreduce"}:
        expected = train(0, **options)
        for batch in 3 * LAYER, 100 * LAYER:
            assert torch.equal(train(batch, **options), expected), (options, batch)


@on_ranks([Job(2)])
def test_a_batch_is_one_message_unless_the_link_is_slow_or_sizes_are_given(rank: Rank) -> None:
    def count(rate, **options):
        """Return the buckets that wait for the end of backward, and the messages of a step."""

        def estimate(link, *_, **__):
            link.rate = rate

        def count_unsent(_):
            early = engine.rounds.early
            unsent.append(early and len(early.unadmitted))

        with batches_of(3 * LAYER), mock.patch.object(LinkEstimator, "note_arrival", estimate):
            model, optimizer = distributed(progress="hooks", **options)
            engine, unsent = optimizer.gossip._model.engine, []
            for _ in range(3):
                backward(model, optimizer, count_unsent)
                optimizer.step()
        last = [event for event in engine.record.events if event.flight == engine.rounds.sequence]
        return unsent[-1], sum(event.what == "received" for event in last)

    distributed()  # The first model measures the link.
    assert count(1e9) == (2, 3)
    assert count(1e6) == (2, 16)
    assert count(1e9, chunk_bytes=1 << 20) == (1, 8)


@on_ranks([Job(2)])
def test_a_backward_that_raises_leaves_nothing_in_the_batch(rank: Rank) -> None:
    found = []
    for timing in "blocking", "backward":
        with batches_of(100 * LAYER):
            model, optimizer = distributed(timing=timing)
            for _ in range(3):
                with pytest.raises(ZeroDivisionError):
                    backward(model, optimizer, lambda _: 1 / 0)
                backward(model, optimizer)
                optimizer.step()
        found.append(torch.nn.utils.parameters_to_vector(model.parameters()))
    assert torch.equal(*found)


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_the_slowest_link_decides_the_batch_of_all_ranks(rank: Rank) -> None:
    def measure(bits):
        def timed(wire, target, source, buffers):
            swap(wire, target, source, buffers)
            sizes.append(buffers[0].size)
            return 8 * sizes[-1] / bits if rank.rank == 1 else 0.0

        sizes.clear()
        with mock.patch.multiple(batching, _time_swap=timed, MAX_BATCH=8 << 20):
            return batching.measure_batch_bytes(job.world, job.cluster, wire)

    job, swap, sizes = session.current(), batching._time_swap, []
    wire = job.world.wire()
    assert [*map(measure, (1e11, 5e9, 2.5e9, 1e9))] == [8 << 20, 4 << 20, 2 << 20, 0]
    assert (measure(1e5), sizes) == (0, [8 << 10])
    with mock.patch.object(job.world, "round_trip", 0.04):
        assert (measure(1e11), sizes) == (0, [])
