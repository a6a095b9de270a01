"""Divided batches on real ranks: gradients, samples, measured speeds, resuming, mistakes."""

from __future__ import annotations

import itertools
import logging
import os
import tempfile
import threading
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from academic import mlp, sgd
from rank import Rank
from ranks import Job, on_ranks
from torch.utils.data import DataLoader, RandomSampler, TensorDataset
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.anywhere.data.batch_sampler import DividedBatchSampler
from gossip_hvd.failures import waits
from gossip_hvd.job.batches import step_planner
from gossip_hvd.torch import ddp

pytestmark = pytest.mark.large_model

JOBS = [Job(2, "node"), Job(2, "world"), Job(3, "node", 2)]


def dataset(length: int) -> TensorDataset:
    random = torch.Generator().manual_seed(1)
    x, y = (torch.randn(length, n, generator=random, dtype=torch.float64) for n in (5, 3))
    return TensorDataset(x, y, torch.arange(length))


def flat(model: torch.nn.Module) -> torch.Tensor:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def train(model, optimizer, batches, passes: int = 1) -> None:
    for k, (x, y, _) in enumerate(batches, 1):
        (model(x) - y).square().mean().backward()
        if k % passes == 0:
            optimizer.step()
            optimizer.zero_grad()


def noting(loader, notes: list):
    """Its batches; notes the samples of each that count."""
    for batch in loader:
        notes.append(batch[2].tolist() if loader.weight else [])
        yield batch


def undivided(me: Rank, notes: list) -> list[list[int]]:
    return [[i for part in parts for i in part] for parts in zip(*me.gather(notes), strict=True)]


def assert_as_undivided(me: Rank, model, data, notes: list, passes: int = 1) -> None:
    alone = mlp()
    train(alone, sgd(alone), (data[batch] for batch in undivided(me, notes)), passes)
    torch.testing.assert_close(flat(model), flat(alone), rtol=1e-10, atol=1e-12)


@pytest.mark.extended
@on_ranks([Job(1), *JOBS])
def test_allreduce_has_the_gradient_of_the_undivided_batch(me: Rank) -> None:
    """The last batch has one sample, so some rank has none; accumulation spans two epochs."""
    data = dataset(49)
    for passes, workers in ((1, 0), (2, me.rank % 2)):
        model, notes = mlp(), []
        how = {"method": "allreduce", "backward_passes_per_step": passes}
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **how)
        loader = hvd.BalancedDataLoader(data, 12, speed=1 + me.rank, num_workers=workers)
        assert loader.shares == {1: (12,), 2: (4, 8), 3: (2, 4, 6)}[me.size]
        epochs = itertools.chain(noting(loader, notes), noting(loader, notes))
        train(model, optimizer, epochs, passes)
        batches = undivided(me, notes)
        assert [len(batch) for batch in batches] == [12, 12, 12, 12, 1] * 2
        assert len(loader) == 5
        first, second = ([i for b in half for i in b] for half in (batches[:5], batches[5:]))
        assert first != second
        assert sorted(first) == sorted(second) == list(range(49))
        assert_as_undivided(me, model, data, notes, passes)


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_gradients_that_the_program_sets_and_batches_that_it_makes_are_weighted(me: Rank) -> None:
    data, model, notes = dataset(24), mlp(), []
    loader = hvd.BalancedDataLoader(data, 12, speed=1 + me.rank, max_batch_size=7)
    assert max(loader.shares) <= 7
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), method="allreduce")
    for x, y, _ in noting(loader, notes):
        optimizer.zero_grad()
        gradients = torch.autograd.grad((model(x) - y).square().mean(), list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
    optimizer.zero_grad()
    for declares, size in enumerate((3, 1 + 2 * me.rank)):  # After the loop its weight is gone.
        notes.append(list(range(6 * me.rank, 6 * me.rank + size)))
        if declares:
            hvd.weigh_by_samples(size)
        train(model, optimizer, [data[notes[-1]]])
    assert_as_undivided(me, model, data, notes)


@on_ranks([Job(3), Job(3, "auto", 2)])
def test_under_gossip_the_mean_of_the_nodes_takes_the_undivided_step_of_sgd(me: Rank) -> None:
    data, model, notes = dataset(12), mlp(), []
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
    train(model, optimizer, noting(hvd.BalancedDataLoader(data, 12, speed=1 + me.rank), notes))
    hvd.average_parameters(model)
    assert_as_undivided(me, model, data, notes)


@pytest.mark.extended
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_all_ranks_follow_measured_speeds_at_the_same_batch(me: Rank) -> None:
    """By a clock that counts real waits, and one second for a sample; two on the slow rank."""
    data, model, notes, shares, worked = dataset(30 * 8), mlp(), [], [], [0.0]
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), method="allreduce")
    loader = hvd.BalancedDataLoader(data, 30, num_workers=me.rank % 2)

    def batches(slow: int):
        for batch in noting(loader, notes):
            shares.append(loader.shares)
            worked[0] += len(batch[0]) * (2 if me.rank == slow else 1)
            yield batch
            waits._Waited.seconds += 1000.0 * me.rank

    clock = SimpleNamespace(monotonic=lambda: worked[0] + waits.seconds_waited())
    with mock.patch.object(step_planner, "time", clock):
        for slow in (0, 0, 1, 1, 1):
            train(model, optimizer, batches(slow))
    assert all(theirs == shares for theirs in me.gather(shares))
    expected = {2: [(15, 15), (10, 20), (20, 10)], 3: [(10, 10, 10), (6, 12, 12), (12, 6, 12)]}
    assert [shares[13], shares[14], shares[-1]] == expected[me.size]
    batches_of_all = undivided(me, notes)
    for k in range(0, 40, 8):
        assert sorted(i for batch in batches_of_all[k : k + 8] for i in batch) == list(range(240))
    assert_as_undivided(me, model, data, notes)
    again = hvd.BalancedDataLoader(data, 30)
    again.load_state_dict(loader.state_dict())
    next(iter(again))
    assert again.shares == shares[-1]


@on_ranks([Job(2), Job(2, "auto", 2)])
def test_the_wait_for_a_slow_rank_is_counted_as_a_wait(me: Rank) -> None:
    model = mlp()
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
    me.settle()
    before, start = waits.seconds_waited(), time.monotonic()
    time.sleep(0.5 * me.rank)
    train(model, optimizer, [dataset(4)[:]])
    waited = waits.seconds_waited() - before
    assert 0 <= waited <= time.monotonic() - start - 0.5 * me.rank
    assert waited > 0 or me.rank


def test_waits_count_once_and_not_in_threads_of_the_library() -> None:
    def wait() -> None:
        with waits.waiting(waits.Facts("outer")), waits.waiting(waits.Facts("inner")):
            time.sleep(0.01)

    for name, counts in (("gossip-operations", False), ("autograd", True)):
        before, start = waits.seconds_waited(), time.monotonic()
        thread = threading.Thread(target=wait, name=name)
        thread.start()
        thread.join()
        waited = waits.seconds_waited() - before
        assert 0.01 <= waited <= time.monotonic() - start if counts else waited == 0


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_run_resumes_in_the_middle_of_an_epoch_with_the_same_bits(me: Rank) -> None:
    def run(folder: str, stop: int | None) -> torch.Tensor:
        model = torch.nn.Sequential(mlp(), torch.nn.Dropout(0.2))
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
        loader = hvd.BalancedDataLoader(dataset(40), 9, speed=1 + me.rank, num_workers=me.rank)
        if found := hvd.restore(folder, model=model, optimizer=optimizer):
            loader.load_state_dict(found.extra)
        step = found.rounds[""] if found else 0
        for epoch in range(loader.epoch, 2):
            loader.set_epoch(epoch)
            for batch in loader:
                train(model, optimizer, [batch])
                if (step := step + 1) == stop:
                    state = loader.state_dict()
                    hvd.save_checkpoint(folder, model=model, optimizer=optimizer, extra=state)
                    return flat(model)
        assert step == 10
        return flat(model)

    with tempfile.TemporaryDirectory() as mine:
        folder = me.gather(mine)[0]
        whole = run(folder, None)
        for stop in (2, 5, 8):
            run(folder, stop)
        assert torch.equal(run(folder, None), whole)
        me.settle()


@on_ranks([Job(2)])
def test_a_look_at_a_batch_begins_no_epoch_and_a_loop_left_early_ends_it(me: Rank) -> None:
    loader = hvd.BalancedDataLoader(range(23), 4, drop_last=True)
    if me.rank:
        next(iter(loader))
    assert (loader.epoch, loader.state_dict()["samples"], len(loader)) == (0, 0, 5)
    first = [batch.tolist() for batch in itertools.islice(loader, 2)]
    # Another batch size goes on at the same sample.
    other = hvd.BalancedDataLoader(range(23), 5)
    other.load_state_dict(loader.state_dict())
    rest = [batch.tolist() for batch in other]
    assert sorted(i for batch in undivided(me, first + rest) for i in batch) == list(range(23))
    assert len(list(loader)) == 5
    assert loader.epoch == 2


@on_ranks([Job(2)])
def test_mistakes_are_named_on_every_rank(me: Rank) -> None:
    for arguments, message in (
        ({"batch_size": 4 + me.rank}, "batch_size"),
        ({"batch_size": 0}, "1 sample or more"),
        ({"speed": me.rank or None}, "rank 0 has no speed"),
        ({"speed": 1 - me.rank}, "on rank 1: speed=0"),
        ({"speed": "fast"}, "positive number"),
        ({"max_batch_size": 1 + me.rank}, "add up to 3"),
        ({"sampler": range(3)}, "no sampler"),
    ):
        with pytest.raises(hvd.ConfigError, match=message):
            hvd.BalancedDataLoader(range(9), **{"batch_size": 4, **arguments})
    with pytest.raises(hvd.ConfigError, match="weigh_by_samples on rank 0: batch_size=0"):
        hvd.weigh_by_samples(me.rank)
    loader = hvd.BalancedDataLoader(dataset(80), 4)
    with pytest.raises(hvd.ConfigError, match="another loader"):
        list(DataLoader(loader.dataset, batch_sampler=loader.batch_sampler))
    with pytest.raises(hvd.CheckpointError, match="'length': 9"):
        loader.load_state_dict(hvd.BalancedDataLoader(range(9), 4).state_dict())
    with pytest.raises(hvd.ConfigError, match="second loop"):
        list(zip(loader, loader, strict=True))
    model = mlp()
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
    with warned(me, "2 batches of a BalancedDataLoader"):
        batches = iter(loader)
        train(model, optimizer, [[next(batches), next(batches)][0]])
    loader.set_epoch(me.rank)
    with pytest.raises(hvd.ConfigError, match="different places"):
        list(loader)


def assert_divided_batches_train_as_one(me: Rank, batches, data, steps: int, workers: int) -> None:
    """Train with accumulation and prefetching; compare with one rank that has all rows."""
    model, passes, rows = mlp(), batches.accumulation, []
    how = {"method": "allreduce", "backward_passes_per_step": passes}
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **how)
    loader = iter(DataLoader(data, batch_sampler=batches, num_workers=workers))
    for _ in range(steps):
        fetched = list(itertools.islice(loader, passes))  # As Hugging Face's trainer does.
        for x, y, _ in fetched:
            ((model(x) - y).square().mean() / passes).backward()
        optimizer.step()
        optimizer.zero_grad()
        rows.append([i for *_, indices in fetched for i in indices.tolist()])
    assert next(loader, None) is None
    unique = [sorted(set(step)) for step in undivided(me, rows)]
    assert sum(map(len, unique)) == len({i for step in unique for i in step})
    alone = mlp()
    train(alone, sgd(alone), (data[step] for step in unique))
    torch.testing.assert_close(flat(model), flat(alone), rtol=1e-10, atol=1e-12)


@pytest.mark.extended(except_rows="3x2-auto")
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_a_batch_sampler_weighs_ranks_that_differ_in_batch_size_and_accumulation(me: Rank) -> None:
    """With batches of one, the last step has empty passes; the third run begins at a step."""
    for length, size, first in ((53, 3 + 2 * me.rank, 0), (8, 1, 0), (53, 3 + 2 * me.rank, 1)):
        data = dataset(length)
        batches = ddp.DistributedSampler(data).batches(size, accumulation=2 - me.rank % 2)
        batches.begin_at(batches.steps + first)
        assert (batches.epoch, len(batches)) == (1, batches.steps * batches.accumulation)
        assert_divided_batches_train_as_one(me, batches, data, batches.steps - first, me.rank % 2)


@on_ranks([Job(2)])
def test_a_batch_sampler_follows_declared_and_stored_speeds(me: Rank) -> None:
    with mock.patch.dict(os.environ, {"GOSSIP_HVD_SPEED": "1/3" if me.rank else ""}):
        batches = ddp.DistributedSampler(range(160)).batches(12)
        assert hvd.BalancedDataLoader(range(160), 16).shares == (12, 4)
    assert (batches.batch_size, len(batches)) == ((12, 4)[me.rank], 10)
    how = {"accumulation": 8, "lowers_accumulation": True, "speed": "auto" if me.rank else None}
    with mock.patch.object(logging.getLogger("gossip_hvd"), "warning") as warn:
        assert DividedBatchSampler(100, 1, **how).division.ranks == ((1, 8), (1, 8))
    assert ["--same-batch" in call.args[0] for call in warn.call_args_list] == [True][me.rank :]
    stored = None if me.rank else [[1, 8], [1, 3]]  # The other machine has a new disk.
    resumed = DividedBatchSampler(100, 1, resumed=stored, **how)
    assert resumed.accumulation == (8, 3)[me.rank]


@on_ranks([Job(2)])
def test_a_batch_sampler_gives_a_random_sampler_one_order_on_all_ranks(me: Rank) -> None:
    torch.manual_seed(me.rank)
    before, batches = torch.get_rng_state(), DividedBatchSampler(RandomSampler(range(30)), 4)
    endless = batches.endless(3)
    epochs = [[next(endless) for _ in range(count)] for count in (1, 4, 4)]
    second, third = ([i for step in undivided(me, one) for i in step] for one in epochs[1:])
    assert sorted(second) == sorted(third) == list(range(30))
    assert second != third
    assert epochs[0] == list(batches)[3:]
    assert torch.equal(before, torch.get_rng_state())
    for arguments, message in (
        ({"source": 30 + me.rank}, "differ in the length of the data set"),
        ({"seed": me.rank}, "differ in the order of samples"),
        ({"accumulation": me.rank}, "on rank 0: accumulation=0"),
    ):
        with pytest.raises(hvd.ConfigError, match=message):
            DividedBatchSampler(**{"source": 30, "batch_size": 4, **arguments})


@on_ranks([Job(2)])
def test_a_batch_sampler_says_if_it_cannot_count_the_passes(me: Rank) -> None:
    data, model = dataset(5), mlp()
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
    with warned(me, "several backward passes for one batch"):
        for batch in DataLoader(data, batch_sampler=DividedBatchSampler(5, 1)):
            train(model, optimizer, [batch, batch])
