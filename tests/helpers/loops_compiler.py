"""Loops that PyTorch's compiler compiles."""

from __future__ import annotations

import warnings

import torch
from installed import is_exactly
from loops import STEPS, Place, Values, loop, loss_of
from torch import Tensor


@loop()
def compiled(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    run = torch.compile(model, backend="aot_eager") if place.real else model
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(run, place.batch(step)).backward()
        optimizer.step()
    return list(model.parameters())


@loop(since="2.2" if is_exactly("torch", "2.1") else "2.0")  # 2.1 cannot compile SGD's momentum.
def a_compiled_iteration(place: Place) -> Values:
    """The compiler must not compile the exchange with other nodes."""
    model = place.mlp()
    optimizer = place.sgd(model)

    def iteration(x: Tensor, y: Tensor) -> None:
        optimizer.zero_grad()
        (model(x) - y).square().mean().backward()
        optimizer.step()

    run = torch.compile(iteration, backend="eager") if place.real else iteration
    with warnings.catch_warnings(record=True) as caught:
        for step in range(STEPS):
            run(*place.batch(step))
    assert not place.real or not [w for w in caught if "gossip_hvd" in str(w.message)]
    return list(model.parameters())


@loop()
def compiled_before_the_optimizer_and_its_schedule(place: Place) -> Values:
    """Old versions of the compiler take the hooks off ``step``, and a schedule keeps that one."""
    model = place.mlp()
    run = torch.compile(model, backend="eager") if place.real else model
    optimizer = torch.optim.Adamax(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    place.wrap(optimizer, model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(run, place.batch(step)).backward()
        optimizer.step()
        schedule.step()
    return list(model.parameters())
