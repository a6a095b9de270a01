"""In a real job: Horovod's arguments between nodes, and weights that change from outside."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from academic import batch, plain, vector
from rank import Rank
from ranks import Job, on_ranks
from test_torch_notices import logged

import gossip_hvd.torch as hvd
from gossip_hvd import messages

pytestmark = pytest.mark.large_model

TWO_NODES = [Job(2), Job(3, "auto", 2)]
OUTER = {"method": "diloco", "period": 2}
STATEFUL = [
    OUTER,
    {"method": "gossip_diloco", "period": 2, "timing": "awc"},
]


def wrapped(**options: Any) -> tuple[Any, Any]:
    torch.default_generator.manual_seed(3)
    model = torch.nn.Linear(48, 32)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)


def train(data: int, model: Any, optimizer: Any, steps: int = 4) -> torch.Tensor:
    for step in range(steps):
        plain(model, optimizer, *batch(data, step, torch.float32, 48, 32))
    return vector(model)


def outcome(me: Rank, **options: Any) -> tuple[torch.Tensor, int, list[str]]:
    """The weights, the bytes that this rank has sent, and the warnings."""
    messages.forget("options", "no overlap")  # Other checks share this job.
    with logged() as lines:
        model, optimizer = wrapped(**options)
        weights = train(me.rank, model, optimizer)
    optimizer.gossip.close()
    warnings = [text for level, text in lines if level == "WARNING"]
    return weights, optimizer.gossip.bytes_sent, warnings


@on_ranks([Job(2)])
def test_fp16_halves_the_bytes_of_allreduce_and_gossip_names_wire_dtype(me: Rank) -> None:
    fp16 = {"compression": hvd.Compression.fp16}
    exact, whole, _ = outcome(me, method="allreduce")
    weights, half, warnings = outcome(me, method="allreduce", **fp16)
    assert (2 * half, warnings) == (whole, [])
    assert 0 < (weights - exact).abs().max() < 1e-4
    assert torch.equal(*me.gather(weights))
    warnings = outcome(me, method="crossover", **fp16)[2]
    assert ["wire_dtype" in text for text in warnings] == [True] * (me.rank == 0)


@pytest.mark.extended
@on_ranks(TWO_NODES)
def test_an_argument_changes_weights_or_bytes_or_is_named_once(me: Rank) -> None:
    arguments = {
        "predivide": {"gradient_predivide_factor": 3.0},
        "wire_dtype": {"wire_dtype": "int8"},
    }
    for method in ({"method": "allreduce"}, {"method": "crossover"}, OUTER):
        before, sent, warnings = outcome(me, **method)
        assert not warnings
        for word, asked in arguments.items():
            weights, now, warnings = outcome(me, **method, **asked)
            acts = any(me.gather(now != sent or not torch.equal(weights, before)))
            expected = [True] * (me.rank == 0 and not acts)
            assert [word in text for text in warnings] == expected, (method, word)


@on_ranks([Job(2)])
def test_a_second_optimizer_gets_no_advice_again(me: Rank) -> None:
    options = {"method": "crossover", "compression": hvd.Compression.fp16}
    assert len(outcome(me, **options)[2]) == (me.rank == 0)
    with logged() as lines:
        for _ in range(2):
            wrapped(**options)[1].gossip.close()
    assert not lines


@pytest.mark.extended
@on_ranks(TWO_NODES)
def test_a_broadcast_after_each_epoch_keeps_the_methods_state(me: Rank) -> None:
    for options in STATEFUL:
        runs = []
        for broadcasts in (False, True):
            model, optimizer = wrapped(**options)
            for _ in range(3):
                train(0, model, optimizer, 3)
                hvd.average_parameters(model)
                if broadcasts:
                    hvd.broadcast_parameters(model.state_dict(), root_rank=hvd.size() - 1)
                    hvd.broadcast_optimizer_state(optimizer, root_rank=hvd.size() - 1)
            runs.append(vector(model))
        assert torch.equal(*runs), options


@pytest.mark.extended
@on_ranks(TWO_NODES)
def test_loaded_weights_are_not_moved_by_the_methods_state(me: Rank) -> None:
    for options in (*STATEFUL, {"method": "crossover", "timing": "awc"}):
        for on_the_root in (False, True) if options in STATEFUL else (True,):
            model, optimizer = wrapped(**options)
            train(me.rank, model, optimizer)
            other = copy.deepcopy(model)
            torch.nn.init.constant_(other.weight, 0.5), torch.nn.init.ones_(other.bias)
            if me.rank == 0 or not on_the_root:
                model.load_state_dict(other.state_dict())
            if on_the_root:
                hvd.broadcast_parameters(model.state_dict(), root_rank=0)
            for p in model.parameters():
                p.register_hook(torch.zeros_like)
            assert torch.equal(train(me.rank, model, optimizer), vector(other)), options


@pytest.mark.extended
@on_ranks(TWO_NODES)
def test_weights_that_are_pruned_after_a_dense_start_stay_zero(me: Rank) -> None:
    for options in (*STATEFUL, {"method": "pull"}):
        model, optimizer = wrapped(**options)
        train(me.rank, model, optimizer)
        hvd.average_parameters(model)
        mask = model.weight.abs() > 0.01
        model.weight.data.mul_(mask)
        model.weight.register_hook(mask.mul)
        train(me.rank, model, optimizer, 6)
        assert not model.weight[~mask].any(), options
        assert model.weight[mask].all(), options
