"""A large table with sparse gradients is read as a whole only rarely, and still compared."""

from __future__ import annotations

import os
from unittest import mock

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.adapter.registry import running
from gossip_hvd.auto.sampling import samples
from gossip_hvd.engine.weights.equal_replicas import PERIOD
from gossip_hvd.torch.core.checks import checked_steps
from gossip_hvd.torch.core.reduction import sparse
from gossip_hvd.torch.core.step.events import trainings

MB = 1 << 20
ROWS, SPACING = 1000, 4


@pytest.mark.parametrize(
    ("table", "others", "spacing"),
    [(0, 900, 1), (7, 0, 1), (8, 0, 2), (60, 1, 8), (1000, 1, 128), (1000, 400, 4), (99, 400, 1)],
)
def test_the_spacing_follows_the_size_of_tables_beside_the_other_weights(table, others, spacing):
    assert samples.spacing_for(table * MB, (table + others) * MB) == spacing


def small_tables_count():
    return mock.patch.object(samples, "QUICKLY_READ", 4 * ROWS // 3)


class Lookups:
    """A table of which the steps use only the first rows."""

    def __init__(self, *, sparse=True):
        torch.manual_seed(0)
        self.table = torch.nn.Embedding(ROWS, 1, sparse=sparse)
        plain = torch.optim.SGD(self.table.parameters(), 0.01)
        self.optimizer = hvd.DistributedOptimizer(plain, method="auto")

    def train(self, steps):
        """Return how often all weights were read."""
        rows = checked_steps.weight_rows
        with mock.patch.object(checked_steps, "weight_rows", wraps=rows) as reading:
            for _ in range(steps):
                self.optimizer.zero_grad()
                self.table(torch.arange(4)).square().sum().backward()
                self.optimizer.step()
        return reading.call_count


@on_ranks([Job(2, "world")])
def test_only_a_table_whose_rows_horovod_gathers_is_read_less_often(me: Rank) -> None:
    def reads(method, sparse):
        with scripted({0: method}), small_tables_count():
            run = Lookups(sparse=sparse)
            run.train(8)
            return run.train(SPACING * PERIOD)

    assert reads("host", sparse=True) == 2
    assert reads("host", sparse=False) >= 2 * SPACING
    assert reads("allreduce", sparse=True) >= 2 * SPACING


@on_ranks([Job(2, "world")])
def test_one_row_that_differs_is_found_even_if_only_one_rank_reads_less_often(me: Rank) -> None:
    without_checks = mock.patch.dict(os.environ, GOSSIP_HVD_CHECKS="off")
    limit = mock.patch.object(samples, "QUICKLY_READ", 4 * ROWS // 3 if me.rank else MB)
    with scripted({0: "host"}), without_checks, limit, warned(me, "still had different weights"):
        run = Lookups()
        run.train(8)
        run.table.weight.data[777] = me.rank
        run.train(SPACING * PERIOD - 8)
        assert me.gather(run.table.weight[777].item()) == [0, 1]
        run.train(1)
        assert me.gather(run.table.weight[777].item()) == [0.5, 0.5]


@on_ranks([Job(2, "world")])
def test_a_table_that_has_been_frozen_delays_no_sample(me: Rank) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(ROWS, 1, sparse=True), torch.nn.Linear(1, 1))
    with scripted({0: "host"}), small_tables_count():
        plain = torch.optim.SGD(model.parameters(), 0.01)
        optimizer = hvd.DistributedOptimizer(plain, method="auto")
        (training,) = (one for one in trainings(running()) if one.optimizer.found() is optimizer)
        for is_trained, spacing in ((True, SPACING), (False, 1)):
            model[0].requires_grad_(is_trained)
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.arange(4)).sum().backward()
                optimizer.step()
            assert training.model.uses_host
            assert training.sampler.weight_spacing == spacing


@on_ranks([Job(2, "world")])
def test_a_row_that_is_not_finite_is_found(me: Rank) -> None:
    with scripted({0: "host"}), small_tables_count():
        run = Lookups()
        run.train(8)
        run.table.weight.data[777] = torch.nan
        with warned(me, "are not finite"):
            run.train(SPACING * PERIOD)


@on_ranks([Job(2, "world")])
def test_a_rank_coalesces_its_rows_while_many_of_them_repeat(me: Rank) -> None:
    distinct, repeated = torch.arange(8), torch.tensor([3] * 7 + [5])
    adding = mock.patch.object(sparse, "added", wraps=sparse.added)
    with scripted({0: "host"}), mock.patch.object(sparse, "RECOUNT", 4), adding as added:
        run, gathered = Lookups(), []
        run.train(4)
        for own in [repeated] * 2 + [distinct] + [repeated] * 2:
            run.optimizer.zero_grad()
            run.table(distinct if me.rank else own).sum().backward()
            gradient = run.table.weight.grad
            expected = torch.cat([own, distinct]).bincount(minlength=ROWS) / 2
            assert torch.equal(gradient.to_dense()[:, 0], expected)
            assert gradient.is_coalesced()
            gathered.append(len(added.call_args.args[0]))
            run.optimizer.step()
    assert gathered == [2 + 8, 2 + 8, 8 + 8, 8 + 8, 2 + 8]


@on_ranks([Job(2, "world")])
def test_join_gives_all_ranks_the_sparse_momentum_of_the_last(me: Rank) -> None:
    torch.manual_seed(0)
    tables = torch.nn.ModuleList(torch.nn.Embedding(20, n, sparse=True) for n in (2, 3))
    plain = torch.optim.SGD(tables.parameters(), 0.01, momentum=0.9)
    with scripted({0: "host"}):
        optimizer = hvd.DistributedOptimizer(plain, method="auto")
        for step in range(3 + 2 * me.rank):
            optimizer.zero_grad()
            sum(table(torch.tensor([step, me.rank])).square().sum() for table in tables).backward()
            optimizer.step()
        before = [one["momentum_buffer"].to_dense().tolist() for one in optimizer.state.values()]
        assert hvd.join() == 1
    buffers = [optimizer.state[table.weight]["momentum_buffer"] for table in tables]
    assert [one.to_dense().tolist() for one in buffers] == me.gather(before)[1]
    rows, of_last = me.gather([(one._indices().tolist(), one.is_coalesced()) for one in buffers])
    assert rows == of_last
