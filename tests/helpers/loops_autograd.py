"""Loops from PyTorch's page on autograd mechanics: ways to compute, change and use gradients."""

from __future__ import annotations

import threading
from typing import Any

import torch
from installed import has
from loops import STEPS, Place, Values, loop, loss_of, train
from torch import Tensor, nn, optim
from torch.func import functional_call, grad, vmap
from torch.utils.checkpoint import checkpoint


@loop()
def weights_decayed_by_hand(place: Place) -> Values:
    model = place.mlp()

    def after(_: int) -> None:
        with torch.no_grad():
            for p in model.parameters():
                p.mul_(0.99)

    return train(place, model, place.sgd(model), after=after)


@loop()
def evaluation_between_steps(place: Place) -> Values:
    model = place.mlp()

    def after(step: int) -> None:
        model.eval()
        mode = torch.inference_mode if step % 2 else torch.no_grad
        with mode():
            loss_of(model, place.batch(99))
            with torch.enable_grad():
                loss_of(model, place.batch(98))
        model.train()

    return train(place, model, place.sgd(model), after=after)


@loop()
def zero_grad_and_clipping_in_inference_mode(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        loss_of(model, place.batch(step)).backward()
        optimizer.step()
        with torch.inference_mode():
            model(place.batch(99)[0])
            optimizer.zero_grad()
    return list(model.parameters())


@loop()
def two_losses_over_one_graph(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model, before=1)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        out = model(x)
        (out - y).square().mean().backward(retain_graph=True)
        (0.1 * out.abs().mean()).backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def a_backward_whose_gradients_are_discarded(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model, before=1)
    for step in range(STEPS):
        loss_of(model, place.batch(99)).backward()
        optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return list(model.parameters())


@loop()
def gradient_penalty(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        x.requires_grad_(True)
        out = model(x)
        (slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)
        ((out - y).square().mean() + slope.square().sum(1).mean()).backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def double_backward(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model, before=int(place.alone))
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward(create_graph=True)
        gradients = [p.grad for p in model.parameters() if p.grad is not None]
        first = [g.detach().clone() for g in gradients]
        penalty = torch.stack([g.square().sum() for g in gradients]).sum() if place.alone else 0
        optimizer.zero_grad()
        for p, g in zip(model.parameters(), first, strict=True):
            p.grad = g
        if place.alone:
            penalty.backward()
        optimizer.step()
        optimizer.zero_grad()
    return list(model.parameters())


@loop()
def checkpointed_activations(place: Place) -> Values:
    return checkpointed(place, False)


@loop()
def checkpointed_activations_reentrant(place: Place) -> Values:
    return checkpointed(place, True)


def checkpointed(place: Place, reentrant: bool) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        x.requires_grad_(True)
        # All threads share the state of the generator, and the reference's nodes are threads.
        how = {"use_reentrant": reentrant, "preserve_rng_state": False}
        out = checkpoint(model[2], checkpoint(model[:2], x, **how), **how)
        (out - y).square().mean().backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def hooks_on_tensors_and_modules(place: Place) -> Values:
    model = place.mlp()
    for p in model.parameters():
        p.register_hook(lambda g: 2 * g)
    model[0].register_full_backward_hook(lambda *_: None)
    model[2].register_forward_hook(lambda m, i, out: 0.5 * out)
    return train(place, model, place.sgd(model))


@loop()
def hooks_registered_after_wrapping(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for p in model.parameters():
        p.register_hook(lambda g: 0.5 * g)
    return train(place, model, optimizer)


@loop()
def anomaly_mode(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    if not place.real:  # its nodes are threads, and all threads share this mode
        return train(place, model, optimizer)
    with torch.autograd.detect_anomaly(check_nan=True):
        return train(place, model, optimizer)


@loop()
def backward_in_another_thread(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        thread = threading.Thread(target=lambda s=step: loss_of(model, place.batch(s)).backward())
        thread.start()
        thread.join()
        optimizer.step()
    return list(model.parameters())


@loop()
def saved_tensors_on_the_host(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    with torch.autograd.graph.save_on_cpu():
        return train(place, model, optimizer)


@loop()
def gradients_by_autograd_grad(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        parameters = list(model.parameters())
        gradients = torch.autograd.grad(loss_of(model, place.batch(step)), parameters)
        for p, g in zip(parameters, gradients, strict=True):
            p.grad = g
        optimizer.step()
    return list(model.parameters())


@loop()
def gradients_by_functional_call(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)

    def loss(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return (functional_call(model, weights, (x,)) - y).square().mean()

    for step in range(STEPS):
        weights = {n: p.detach() for n, p in model.named_parameters()}
        gradients = grad(loss)(weights, *place.batch(step))
        for name, p in model.named_parameters():
            p.grad = gradients[name]
        optimizer.step()
    return list(model.parameters())


@loop()
def gradients_of_every_sample_clipped(place: Place) -> Values:
    """Differentially private training does this."""
    model = place.mlp()
    optimizer = place.sgd(model)

    def loss(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return (functional_call(model, weights, (x,)) - y).square().mean()

    for step in range(STEPS):
        weights = {n: p.detach() for n, p in model.named_parameters()}
        each = vmap(grad(loss), in_dims=(None, 0, 0))(weights, *place.batch(step))
        norm = sum(g.flatten(1).square().sum(1) for g in each.values()).sqrt()
        factor = (0.5 / norm).clamp(max=1.0)
        for name, p in model.named_parameters():
            p.grad = torch.einsum("n,n...->...", factor, each[name]) / len(factor)
        optimizer.step()
        optimizer.zero_grad()
    return list(model.parameters())


@loop()
def gradients_from_elsewhere_for_some_steps(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        if step % 2:
            loss_of(model, place.batch(step)).backward()
        else:
            for p in model.parameters():
                p.grad = torch.full_like(p, 0.1 * (1 + place.node))
        optimizer.step()
    return list(model.parameters())


@loop()
def an_inner_loop(place: Place) -> Values:
    """MAML: one step on a copy of the weights; the loss after it is differentiated."""
    model = place.mlp()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        weights = dict(model.named_parameters())
        x, y = place.batch(step)
        if place.alone:  # with more ranks the inner step depends on each rank's samples
            inner = (functional_call(model, weights, (x,)) - y).square().mean()
            slopes = torch.autograd.grad(inner, list(weights.values()), create_graph=True)
            weights = {n: p - 0.1 * g for (n, p), g in zip(weights.items(), slopes, strict=True)}
        (functional_call(model, weights, (x,)) - y).square().mean().backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def clipping(place: Place) -> Values:
    found: list[Tensor] = []
    for clip in (
        lambda ps: nn.utils.clip_grad_norm_(ps, 0.1),
        lambda ps: nn.utils.clip_grad_norm_(ps, 0.1, foreach=True),
        lambda ps: nn.utils.clip_grad_value_(ps, 0.01),
        lambda ps: nn.utils.clip_grads_with_norm_(ps, 0.1, nn.utils.get_total_norm(ps)),
    )[: None if has("torch", "2.6") else -1]:
        model = place.mlp()
        optimizer = place.sgd(model)
        for step in range(STEPS):
            optimizer.zero_grad()
            loss_of(model, place.batch(step)).backward()
            clip(list(model.parameters()))
            optimizer.step()
        found += model.parameters()
    return found


@loop()
def two_networks_against_each_other(place: Place) -> Values:
    """A GAN with the usual order of calls; the generator trains with a frozen discriminator."""
    generator, critic = place.mlp(), place.mlp()
    discriminator = nn.Sequential(place.linear(3, 5), critic, place.linear(3, 1))
    g = place.wrap(optim.Adam(generator.parameters(), lr=0.01), generator)
    d = place.wrap(optim.SGD(discriminator.parameters(), lr=0.1), discriminator)
    for step in range(STEPS):
        x, y = place.batch(step)
        fake = generator(x)
        d.zero_grad()
        (
            discriminator(fake.detach()).square().mean() + (discriminator(y) - 1).square().mean()
        ).backward()
        d.step()
        discriminator.requires_grad_(False)
        g.zero_grad()
        (discriminator(fake) - 1).square().mean().backward()
        g.step()
        discriminator.requires_grad_(True)
    return [*generator.parameters(), *discriminator.parameters()]


@loop()
def two_networks_without_freezing(place: Place) -> Values:
    """The generator's loss also computes gradients of the discriminator, which are discarded."""
    generator, discriminator = place.mlp(), place.linear(3, 1)
    g = place.wrap(optim.Adam(generator.parameters(), lr=0.01), generator)
    d = place.wrap(optim.SGD(discriminator.parameters(), lr=0.1), discriminator, before=1)
    for step in range(STEPS):
        x, y = place.batch(step)
        fake = generator(x)
        g.zero_grad()
        (discriminator(fake) - 1).square().mean().backward()
        g.step()
        d.zero_grad()
        (
            discriminator(fake.detach()).square().mean() + (discriminator(y) - 1).square().mean()
        ).backward()
        d.step()
    return [*generator.parameters(), *discriminator.parameters()]


@loop()
def an_error_in_backward_that_is_caught(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    handle: Any = None
    for step in range(STEPS):
        optimizer.zero_grad()
        try:
            loss = loss_of(model, place.batch(99))
            if step == 1:
                handle = loss.register_hook(_raise)
                loss.backward()
        except ValueError:
            optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward()
        optimizer.step()
    assert handle is not None
    return list(model.parameters())


def _raise(_: Tensor) -> None:
    raise ValueError("on purpose")
