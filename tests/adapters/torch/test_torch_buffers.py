"""A merge averages running statistics, copies rank 0's other buffers, and leaves unlike ones."""

from __future__ import annotations

import shutil
import tempfile

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from test_torch_notices import logged
from torch import nn
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.model.buffers import broadcast_model

CODES = torch.arange(8.0).view(4, 2)


def model_of(rank, *, cache=True):
    """Every rank has the same codes in another order."""
    model = nn.ModuleDict({"norm": nn.BatchNorm1d(2), "book": nn.Linear(2, 2), "at": nn.Module()})
    model.norm.running_mean.fill_(rank)
    model.book.bias.data.fill_(rank)
    model.book.register_buffer("codes", CODES.roll(rank, 0))
    model.book.register_buffer("position", torch.tensor(rank))
    model.book.register_buffer("scratch", torch.full((2,), float(rank)), persistent=False)
    model.norm.register_buffer("graph", torch.eye(2).to_sparse(), persistent=False)
    if cache:
        model.at.register_buffer("table", torch.ones(3 + rank))
        model.at.register_buffer("length", torch.tensor(3.0 + rank))
        model.at.register_buffer("lazy", torch.ones(2) if rank else None, persistent=False)
    return model


def keeps_its_cache(model, rank):
    return len(model.at.table) == model.at.length == 3 + rank


@on_ranks([Job(2, "node"), Job(2, "world")])
def test_each_kind_of_buffer_is_merged_by_its_rule(me: Rank) -> None:
    expected = {
        "auto": (0.5, CODES, 0, me.rank),
        "statistics": (0.5, CODES.roll(me.rank, 0), me.rank, me.rank),
        True: (0.5, (CODES + CODES.roll(1, 0)) / 2, me.rank, 0.5),
        False: (me.rank, CODES.roll(me.rank, 0), me.rank, me.rank),
    }
    for buffers, (mean, codes, position, scratch) in expected.items():
        model = model_of(me.rank)
        hvd.average_parameters(model, buffers=buffers)
        assert model.norm.running_mean.tolist() == [mean] * 2
        assert torch.equal(model.book.codes, codes)
        assert (model.book.position, model.book.scratch[0]) == (position, scratch)
        assert keeps_its_cache(model, me.rank)
    with pytest.raises(ConfigError, match="expected False, True"):
        hvd.average_parameters(model, buffers="all")


@on_ranks([Job(2)])
def test_copied_buffers_are_named_and_ddps_ignored_ones_stay(me: Rank) -> None:
    model = model_of(me.rank, cache=False)
    model.book.register_buffer("centres", CODES + me.rank)
    model._ddp_params_and_buffers_to_ignore = ["book.position"]
    with logged() as lines:
        hvd.average_parameters(model, buffers="auto")
    assert any("rank 0's 'book.centres', 'book.codes'" in line for _, line in lines) == (
        me.rank == 0
    )
    assert model.book.position == me.rank


@on_ranks([Job(2)])
def test_the_trainers_broadcast_leaves_unlike_buffers(me: Rank) -> None:
    model = model_of(me.rank)
    with logged() as lines:
        broadcast_model(model)
    assert any("leaves 'at.length', 'at.table'" in line for _, line in lines) == (me.rank == 0)
    assert torch.equal(model.book.codes, CODES)
    assert keeps_its_cache(model, me.rank)


@on_ranks([Job(2)])
def test_a_codebook_that_is_a_frozen_parameter_is_named(me: Rank) -> None:
    model = nn.Linear(2, 2)
    hvd.broadcast_parameters(model.state_dict(), 0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="crossover")
    model.teacher = nn.Parameter(CODES + 0.01 * me.rank, requires_grad=False)
    with warned(me):
        hvd.average_parameters(model)
    model.codes = nn.Parameter(CODES.roll(2 * me.rank, 0), requires_grad=False)
    with warned(me, "trains 'codes',", "make it a buffer"):
        hvd.average_parameters(model)


@on_ranks([Job(2)])
def test_a_merging_restore_follows_the_same_rule(me: Rank) -> None:
    folder = me.gather(tempfile.mkdtemp() if me.rank == 0 else None)[0]
    hvd.save_checkpoint(folder, model=model_of(me.rank))
    model = model_of(5)
    assert hvd.restore(folder, model=model, merge=True).merged
    assert model.norm.running_mean.tolist() == model.book.bias.tolist() == [0.5, 0.5]
    assert torch.equal(model.book.codes, CODES)
    assert model.book.position == 0
    assert keeps_its_cache(model, 5)
    hvd.barrier()
    shutil.rmtree(folder, ignore_errors=True)


@on_ranks([Job(3, "auto", 2)])
def test_every_node_counts_once_in_the_mean_of_running_statistics(me: Rank) -> None:
    """So it does in the mean of the weights, to which the statistics belong."""
    model = torch.nn.BatchNorm1d(2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    hvd.DistributedOptimizer(optimizer, model.named_parameters())
    model.running_mean.fill_(me.node)
    hvd.average_parameters(model, buffers="statistics")
    assert model.running_mean.tolist() == [0.5, 0.5]
