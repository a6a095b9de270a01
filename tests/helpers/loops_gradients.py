"""Loops that change or replace gradients between backward and step."""

from __future__ import annotations

import torch
from loops import STEPS, Place, Values, loop, loss_of, train
from torch import Tensor, nn, optim


def own(model: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, ...]:
    """Gradients from ``autograd.grad``, which does not change ``p.grad``."""
    return torch.autograd.grad(loss_of(model, batch), list(model.parameters()))


@loop()
def a_pass_without_averaging_after_one_with_it(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, place.batch(2 * step)).backward()
        with optimizer.gossip.no_sync():
            loss_of(model, place.batch(2 * step + 1)).backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def one_gradient_by_hand_after_backward(place: Place) -> Values:
    """The loss does not depend on ``scale``, so backward computes no gradient of it."""
    model = place.mlp()
    model.register_parameter("scale", nn.Parameter(torch.ones(3, dtype=torch.float64)))
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        (model(x) - y).square().mean().backward()
        model.scale.grad = (model(x).detach() * y).mean(0)
        optimizer.step()
    return list(model.parameters())


@loop()
def a_measurement_and_then_gradients_by_hand(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model, before=1)
    for step in range(STEPS):
        loss_of(model, place.batch(100 + step)).backward()
        optimizer.zero_grad()
        gradients = own(model, place.batch(step))
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            p.grad = gradient
        optimizer.step()
    return list(model.parameters())


@loop()
def a_measurement_that_the_model_clears(place: Place) -> Values:
    """The library replaces ``zero_grad`` of the optimizer, but not of the model."""
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        loss_of(model, place.batch(100 + step)).backward()
        model.zero_grad()
        gradients = own(model, place.batch(step))
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            p.grad = gradient
        optimizer.step()
    return list(model.parameters())


@loop()
def a_penalty_added_to_the_gradient(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward()
        gradients = own(model, place.batch(50 + step))
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            assert p.grad is not None
            p.grad = p.grad + 0.1 * gradient
        optimizer.step()
    return list(model.parameters())


@loop()
def gradients_replaced_by_clipped_ones(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward()
        for p in model.parameters():
            assert p.grad is not None
            p.grad = p.grad.clamp(-0.05, 0.05)
        optimizer.step()
    return list(model.parameters())


@loop()
def gradients_that_are_one_number(place: Place) -> Values:
    """``autograd.grad`` of a sum returns a tensor whose elements all share one address."""
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        weight = place.batch(step)[0].mean()
        gradients = torch.autograd.grad(
            sum(weight * p.sum() for p in model.parameters()), list(model.parameters())
        )
        for p, gradient in zip(model.parameters(), gradients, strict=True):
            p.grad = gradient
        optimizer.step()
    return list(model.parameters())


@loop()
def two_steps_with_one_gradient(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.wrap(optim.SGD(model.parameters(), lr=0.1), model)
    train(place, model, optimizer, after=lambda _: optimizer.step())
    return list(model.parameters())
