"""Which losses let machines divide the rows of a batch."""

# ruff: noqa: E402

from __future__ import annotations

import pytest

torch = pytest.importorskip("torch")

from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from gossip_hvd.anywhere.data.division_test import Loss, error_of_division

RIGHT = {
    "a mean": lambda model, x, y: cross_entropy(model(x), y),
    "a penalty": lambda model, x, y: cross_entropy(model(x), y) + model[0].weight.square().sum(),
    "checkpoints": lambda model, x, y: cross_entropy(
        checkpoint(model, x.requires_grad_(), use_reentrant=True), y
    ),
}

WRONG = {
    "a sum": lambda model, x, y: cross_entropy(model(x), y, reduction="sum"),
    "class weights": lambda model, x, y: cross_entropy(model(x), y, torch.tensor([1.0, 2, 8])),
    "ignored labels": lambda model, x, y: cross_entropy(model(x), y, ignore_index=0),
    "negatives": lambda model, x, y: cross_entropy(model(x) @ model(x).T, torch.arange(len(x))),
    "time first": lambda model, x, y: cross_entropy(model(x.cumsum(0)), y),
    "a sum in checkpoints": lambda model, x, y: len(x) * RIGHT["checkpoints"](model, x, y),
}


def error_with(loss, *layers):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), *layers, nn.Dropout(), nn.Linear(8, 3))
    x, y = torch.randn(8, 8), torch.tensor([0, 0, 0, 1, 2, 2, 1, 0])
    parts = [((x[rows].clone(), y[rows]), 0.5) for rows in (slice(4), slice(4, 8))]
    return error_of_division(
        Loss(model, lambda batch, *_: loss(model, *batch)), (x, y), parts
    ), model


@pytest.mark.parametrize("name", [*RIGHT, *WRONG])
def test_only_a_mean_over_independent_rows_passes(name):
    assert bool(error_with((RIGHT | WRONG)[name])[0]) == (name in WRONG)


def test_batch_norm_fails_and_the_model_is_left_as_it_was():
    def counting(model, x, y):
        model.calls = getattr(model, "calls", 0) + 1
        norm.seen.append(x)
        return cross_entropy(model(x), y)

    norm = nn.BatchNorm1d(8)
    norm.seen = []
    error, model = error_with(counting, norm)
    assert error > 0.1
    assert not any([norm.seen, norm.num_batches_tracked, hasattr(model, "calls")])
    assert all(one.training for one in model.modules())
    assert all(one.grad is None for one in model.parameters())
