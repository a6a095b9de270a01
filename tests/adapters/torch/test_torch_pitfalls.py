"""Programs that are right with all-reduce, and need care where nodes mix their weights."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
import torch
from academic import assert_nodes_equal, vector
from rank import Rank
from ranks import Job, on_ranks
from test_torch_notices import logged
from torch import nn
from torch.nn.utils import prune

import gossip_hvd.torch as hvd
from gossip_hvd.buffer.blocks import blocks_of, blocks_of_whole_names
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.model import averaging
from gossip_hvd.torch.core.step import parameters

pytestmark = pytest.mark.large_model

JOBS = [Job(2), Job(3, "auto", 2)]


def layers() -> Any:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 3))


def wrapped(model: nn.Module, **options: Any) -> Any:
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    return hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)


def backward(model: nn.Module) -> None:
    x = torch.randn(4, generator=torch.Generator().manual_seed(hvd.rank()))
    nn.functional.cross_entropy(model(x), torch.tensor(hvd.rank() % 2)).backward()


def train(model: nn.Module, *optimizers: Any, steps: int = 3, passes: int = 1) -> None:
    for _ in range(steps):
        model.zero_grad()
        for _ in range(passes):
            backward(model)
        for optimizer in optimizers:
            optimizer.step()


def count(lines: list[tuple[str, str]], text: str) -> int:
    return sum(text in line for _, line in lines)


# The mean of two valid values --------------------------------------------------------------------


@pytest.mark.extended
@on_ranks(JOBS)
def test_rows_keep_their_length_after_every_kind_of_mixing(me: Rank) -> None:
    for options in ({}, {"timing": "awc"}, {"method": "allreduce"}):
        model = layers()
        optimizer, rows = wrapped(model, **options), model[1].weight
        handle = optimizer.gossip.after_mixing(lambda w=rows: w.div_(w.norm(2, 1, True)))
        for mix in (lambda: None, optimizer.gossip.drain, optimizer.gossip.average_parameters):
            train(model, optimizer)
            mix()
            torch.testing.assert_close(rows.norm(2, 1), torch.ones(3))
        written = rows._version
        for _ in range(2):
            backward(model)
        assert rows._version == written
        train(model, optimizer, steps=1 + me.rank)
        hvd.join()
        torch.testing.assert_close(rows.norm(2, 1), torch.ones(3))
        handle.remove()
        train(model, optimizer)
        assert not torch.allclose(rows.norm(2, 1), torch.ones(3))


@on_ranks([Job(2)])
def test_rows_that_the_loop_keeps_at_length_1_keep_it_in_the_average(me: Rank) -> None:
    for dim, drains in ((0, False), (1, False), (1, True)):
        model = layers()
        optimizer, rows = wrapped(model, timing="awc"), model[1].weight.data
        for _ in range(4):
            train(model, optimizer, steps=1)
            rows /= rows.norm(2, dim, True)
        with logged() as lines:
            optimizer.gossip.drain() if drains else hvd.average_parameters(model)
        assert count(lines, "of '1.weight' had length 1") == (me.rank == 0)
        if not drains:
            assert (rows.norm(2, dim) - 1).abs().max() < 1e-6
            assert torch.equal(*me.gather(rows))


@on_ranks([Job(2)])
def test_an_optimizer_that_keeps_rows_at_length_1_needs_after_mixing(me: Rank) -> None:
    def project(*_: Any) -> None:
        model[1].weight.data /= model[1].weight.data.norm(2, 1, True)

    model = layers()
    project()  # Rows that only begin so are no constraint.
    optimizer = wrapped(model)
    for rate in (0.0, 1e-7, 0.5):
        optimizer.param_groups[0]["lr"] = rate
        train(model, optimizer)
    sgd = torch.optim.SGD(model.parameters(), lr=0.5)
    sgd.register_step_post_hook(project)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters())
    with optimizer.gossip.after_mixing(project):
        train(model, optimizer)
    with pytest.raises(ConfigError, match=r"keeps the rows of '1\.weight' at length 1"):
        train(model, optimizer)


@on_ranks([Job(2)])
def test_different_pruning_masks_are_not_averaged(me: Rank) -> None:
    model = layers()
    prune.custom_from_mask(model[0], "weight", torch.eye(4).roll(me.rank, 0))
    train(model, optimizer := wrapped(model))
    with pytest.raises(ConfigError, match=r"differ in the mask .*weight_mask"):
        optimizer.gossip.average_parameters()
    optimizer.gossip.average_parameters(check_masks=False)
    for buffers in (False, True):
        with pytest.raises(ConfigError, match=r"differ in the mask '0\.weight_mask'"):
            hvd.average_parameters(model, buffers=buffers)
    hvd.broadcast_parameters(model.named_buffers(), root_rank=0)
    model.register_buffer("classes_seen", torch.arange(4) == me.rank)  # This is no mask.
    hvd.average_parameters(model, buffers=True)
    assert torch.equal(model[0].weight_mask, torch.eye(4))
    model.register_buffer("neighbours", torch.eye(4).roll(me.rank, 0))  # Nor is this.
    with pytest.raises(ConfigError, match="check_masks=False"):
        hvd.average_parameters(model)
    model[1].bias.data.fill_(me.rank)
    hvd.average_parameters(model, check_masks=False)
    assert model[1].bias.eq(0.5).all()


@pytest.mark.extended
@on_ranks(JOBS)
def test_a_bias_of_minus_infinity_stays_on_every_wire(me: Rank) -> None:
    for timing in ("atc", "awc"):
        for wire in (None, "bfloat16", "float16", "int8", "int4"):
            model = layers()
            model[1].bias.data[2] = -torch.inf
            optimizer = wrapped(model, timing=timing, wire_dtype=wire, nan_policy="ignore")
            train(model, optimizer)
            backward(model)
            optimizer.zero_grad()  # This round runs on a copy, and the weights change meanwhile.
            model[1].bias.data[0] += 1
            train(model, optimizer, steps=1)
            assert optimizer.gossip.consensus_distance() < 1
            hvd.average_parameters(model)
            assert model[1].bias[2] == -torch.inf, (timing, wire)
            assert vector(model)[:-1].isfinite().all(), (timing, wire)


@on_ranks([Job(2, "node"), Job(2, "world")])
def test_a_buffer_of_expand_is_broadcast_and_averaged(me: Rank) -> None:
    model, eyes = layers(), torch.eye(3).expand(4, 3, 3)
    model.register_buffer("running", (torch.eye(3) * me.rank).expand(4, 3, 3))
    hvd.broadcast_parameters(model.state_dict(), root_rank=1)
    assert torch.equal(model.running, eyes)
    model.running[0] *= me.rank
    hvd.average_parameters(model, buffers=True)
    assert torch.equal(model.running, eyes / 2)
    if me.rank:
        with pytest.raises(ValueError, match="made by expand"):
            hvd.broadcast_(torch.zeros(1).expand(2), 0)
    else:
        hvd.broadcast_(torch.arange(2.0), 0)


# More work than was meant ------------------------------------------------------------------------


@on_ranks([Job(2)])
def test_frozen_weights_are_sent_only_if_they_differ(me: Rank) -> None:
    model = layers()
    model[0].requires_grad_(False).bias.fill_(me.rank)
    train(model, optimizer := wrapped(model))
    spy = mock.patch.object(averaging, "_average", wraps=averaging._average)
    with spy as sent, logged() as lines:
        hvd.average_parameters(model)
    assert optimizer.gossip.consensus_distance() == 0
    assert sent.call_count == 1
    assert model[0].bias.tolist() == [0.5] * 4
    assert count(lines, "are not sent") == (me.rank == 0)


@pytest.mark.slow
@on_ranks([Job(2)])
def test_ddp_around_a_gossiped_model_is_told_once(me: Rank) -> None:
    with (
        mock.patch.dict("os.environ", GLOO_SOCKET_IFNAME="lo"),
        mock.patch("sys.excepthook"),  # PyTorch replaces it.
    ):
        torch.distributed.init_process_group("gloo", me.new_store_url(), rank=me.rank, world_size=2)
        model, other = layers(), layers()
        optimizer, both = wrapped(model), nn.parallel.DistributedDataParallel(model)
        with logged() as lines:
            train(other, wrapped(other))
            train(both, optimizer)
        del both
        torch.distributed.destroy_process_group()
        me.settle()
    assert count(lines, "'0.weight' lies in a DistributedDataParallel") == (me.rank == 0)


# Optimizers --------------------------------------------------------------------------------------


class WithoutRate(torch.optim.Optimizer):
    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": None})

    def step(self, closure: Any = None) -> None:
        for p in self.param_groups[0]["params"]:
            p.data -= 0.1 * p.grad


@on_ranks(JOBS)
def test_an_optimizer_needs_no_learning_rate_unless_the_method_does(me: Rank) -> None:
    model = layers()
    optimizer = hvd.DistributedOptimizer(WithoutRate(model.parameters()))
    train(model, optimizer, steps=1 + me.rank)
    hvd.join()
    assert_nodes_equal(me, model)
    assert optimizer.param_groups[0]["lr"] is None
    optimizer = hvd.DistributedOptimizer(WithoutRate(model.parameters()), method="slowmo")
    with pytest.raises(ConfigError, match=r"'slowmo'.*lr=None"):
        train(model, optimizer)


@pytest.mark.extended
@on_ranks(JOBS)
def test_an_optimizer_rests_while_all_its_parameters_are_frozen(me: Rank) -> None:
    methods = ({"method": name} for name in ("sgp", "slowmo", "allreduce"))
    for options in ({"timing": "awc", "progress": "hooks"}, *methods):
        model = layers()
        model[0].requires_grad_(False)
        encoder, head = wrapped(model[0], **options), wrapped(model[1], **options)
        for trained in (False, True, False, True):
            model[0].requires_grad_(trained)
            before, rounds = vector(model[0]).clone(), encoder.gossip.round
            train(model, encoder, head, steps=1)
            if me.rank:
                encoder.step()
            hvd.join()
            assert torch.equal(vector(model[0]), before) != trained, options
            assert encoder.gossip.round == rounds + 2 * trained
            assert_nodes_equal(me, model)


@on_ranks(JOBS)
def test_groups_may_name_a_backbone_that_is_not_trained(me: Rank) -> None:
    model, plain = layers(), layers()
    train(model, wrapped(model[1], groups=[model.parameters(), [plain[0].bias]]))
    train(plain, wrapped(plain[1]))
    torch.testing.assert_close(vector(model), vector(plain))


@on_ranks([Job(2)], bare=True)
def test_an_optimizer_of_an_ended_job_takes_part_only_if_wrapped_again(me: Rank) -> None:
    hvd.init(node_size=2)
    model, other = layers(), layers()
    train(model, old := wrapped(model))
    hvd.shutdown()
    assert old.gossip.bytes_sent == 0
    hvd.init(node_size=1)
    if me.rank:
        backward(model)
    train(other, new := wrapped(other), steps=1 + me.rank)
    hvd.join()
    assert new.gossip.round == 2
    with pytest.raises(ConfigError, match=r"job that hvd\.shutdown\(\) has ended"):
        old.step()
    train(model, hvd.DistributedOptimizer(old))
    assert old.gossip.round == 3
    first = hvd.add_process_set([0])
    hvd.shutdown()
    hvd.init(node_size=1)
    hvd.add_process_set([1])
    with pytest.raises(ValueError, match="has not been registered"):
        hvd.allreduce(torch.ones(1), process_set=first)
    old.gossip.drain()
    with pytest.raises(ConfigError, match="has ended"):
        old.gossip.average_parameters()


# Names -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("prefix", ["_orig_mod.", "module.net.", "0.", "nets.0."])
@pytest.mark.parametrize("model", ["a.w a.b c.w", "w b", "in.w h.0.w h.0.b h.1.w n.w out.w"])
def test_a_common_prefix_changes_no_block(prefix: str, model: str) -> None:
    inside = blocks_of([prefix + name for name in model.split()]).values()
    assert [block.removeprefix(prefix) for block in inside] == [*blocks_of(model.split()).values()]


@on_ranks([Job(2), Job(3)])
def test_a_state_with_the_older_segments_goes_on_in_todays(me: Rank) -> None:
    old, new = (nn.Sequential() for _ in range(2))
    old.net, new.net = nn.Linear(4, 3), nn.Linear(4, 3)
    with mock.patch.object(parameters, "blocks_of", blocks_of_whole_names):
        first = wrapped(old, timing="awc")
    second = wrapped(new, timing="awc")
    assert [len(one.gossip.layout.segments) for one in (first, second)] == [1, 2]
    train(old, first)
    new.load_state_dict(old.state_dict())
    second.gossip.load_state_dict(first.gossip.state_dict())
    assert len(second.gossip.layout.segments) == 2
    assert second.gossip.round == 3
    for one in (first, second):
        one.gossip.drain()
    means = [sum(me.gather(vector(model).numpy())) for model in (old, new)]
    torch.testing.assert_close(*means)
    if hvd.size() == 2:  # All segments have the same peer.
        assert torch.equal(vector(old), vector(new))


@on_ranks([Job(2)])
def test_a_state_fits_parameters_that_were_frozen_after_the_wrapping(me: Rank) -> None:
    old, new = layers(), layers()
    first, second = (wrapped(model, method="slowmo", period=2) for model in (old, new))
    for model in (old, new):
        model[0].requires_grad_(False)
    train(old, first)
    new.load_state_dict(old.state_dict())
    second.gossip.load_state_dict(first.gossip.state_dict())
    train(old, first)
    train(new, second)
    assert torch.equal(vector(old), vector(new))


@on_ranks([Job(2)])
def test_accurate_trains_rare_rows_and_no_others(me: Rank) -> None:
    def end(dtype: torch.dtype, sparse: bool, **options: Any) -> torch.Tensor:
        table = torch.nn.Embedding(9, 5, sparse=sparse, dtype=dtype)  # Three rows share a scale.
        torch.nn.init.zeros_(table.weight)
        adam = (torch.optim.SparseAdam if sparse else torch.optim.Adam)(table.parameters(), 0.1)
        hvd.DistributedOptimizer(adam, table.named_parameters(), **options)
        for step in range(3):
            adam.zero_grad()
            (0.3 * table(torch.tensor([0, 0, 1 + 2 * me.rank + 2 * step]))).sum().backward()
            adam.step()
        return table.weight.detach().float()

    for kind in ((torch.float32, True), (torch.float32, False), (torch.bfloat16, False)):
        found = end(*kind, recipe="accurate")
        assert torch.equal(*me.gather(found))
        assert found[1::2].all()
        torch.testing.assert_close(found, end(*kind, method="allreduce"), rtol=0.05, atol=0)


@on_ranks([Job(2)])
def test_ordinary_layers_are_not_taken_for_constraints_or_masks(me: Rank) -> None:
    for dtype in (torch.float32, torch.bfloat16):
        first, last = torch.nn.Linear(4, 4), torch.nn.Linear(4, 3)
        torch.nn.init.eye_(first.weight)
        torch.nn.init.orthogonal_(last.weight)
        first.register_buffer("causal", torch.ones(4, 4).tril())
        model = torch.nn.Sequential(first, torch.nn.BatchNorm1d(4), last).to(dtype)
        hvd.broadcast_parameters(model.state_dict(), 0)
        optimizer, draws = wrapped(model, timing="awc"), torch.Generator().manual_seed(me.rank)
        with logged() as lines:
            for rate in (0.0, 1e-5, 1e-3, 1e-2, 0.1):
                optimizer.param_groups[0]["lr"] = rate
                optimizer.zero_grad()
                model(torch.randn(8, 4, generator=draws).to(dtype)).square().mean().backward()
                optimizer.step()
                optimizer.gossip.average_parameters()
        assert not count(lines, "length 1")
