"""Loops with many kinds of modules, and loops that change the model during training."""

from __future__ import annotations

import copy

import torch
from loops import BATCH, FEATURES, STEPS, Place, Values, loop, loss_of, seeded, train
from torch import Tensor, nn, optim
from torch.nn.utils import (
    parameters_to_vector,
    parametrizations,
    parametrize,
    prune,
    vector_to_parameters,
)
from torch.utils.checkpoint import checkpoint


@loop(since="2.1")
def reparametrized_weights(place: Place) -> Values:
    model = place.mlp()
    parametrizations.weight_norm(model[0])
    with seeded():
        parametrizations.orthogonal(model[2])
    train(place, model, place.sgd(model))
    parametrize.remove_parametrizations(model[0], "weight")
    return [*model.parameters(), model[2].weight]


@loop()
def spectral_norm(place: Place) -> Values:
    model = place.mlp()
    with seeded():
        parametrizations.spectral_norm(model[0])
    return train(place, model, place.sgd(model))


@loop()
def pruned_while_training(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    train(place, model, optimizer, range(2))
    optimizer.gossip.drain()
    mask = torch.ones_like(model[0].weight)
    mask[0] = 0
    prune.custom_from_mask(model[0], "weight", mask)
    train(place, model, optimizer, range(2, 4))
    prune.remove(model[0], "weight")
    return list(model.parameters())


@loop()
def all_layers_in_reentrant_checkpoints(place: Place) -> Values:
    layers = [place.linear(FEATURES, 6), place.linear(6, 6), place.linear(6, 3)]
    model = nn.Sequential(*layers)
    optimizer = place.wrap(optim.SGD(model.parameters(), 0.1), model)
    for step in range(STEPS):
        x, y = place.batch(step)
        x.requires_grad_()
        # As with LayerDrop, nodes may compute other layers, and so other numbers of passes.
        left_out = (step + place.node) % 2
        for i, layer in enumerate(layers):
            if i != 1 or not left_out:
                # Nodes of the reference are threads and share one generator of random numbers.
                x = checkpoint(layer, x, use_reentrant=True, preserve_rng_state=False)
        optimizer.zero_grad()
        (x - y).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    return list(model.parameters())


@loop()
def tied_weights(place: Place) -> Values:
    model = nn.Sequential(place.mlp()[0], nn.Tanh(), place.linear(6, 6), place.linear(6, 6))
    model[3].weight, model[3].bias = model[2].weight, model[2].bias
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        (model(x)[:, :3] - y).square().mean().backward()
        optimizer.step()
    assert model[3].weight is model[2].weight
    return list(model.parameters())


class Lists(nn.Module):
    """Parameters in lists and dictionaries; one parameter is a scalar."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = nn.ParameterList([torch.full((5,), 0.1 * i) for i in range(3)])
        self.extra = nn.ParameterDict({"scale": torch.tensor(1.0), "shift": torch.zeros(3)})
        self.double()

    def forward(self, x: Tensor) -> Tensor:
        out = torch.stack([x @ row for row in self.rows], 1)
        return out * self.extra["scale"] + self.extra["shift"]


@loop()
def lists_and_dictionaries(place: Place) -> Values:
    model = Lists()
    return train(place, model, place.sgd(model))


@loop()
def lazy_layers(place: Place) -> Values:
    with seeded():
        model = nn.Sequential(nn.LazyLinear(6), nn.Tanh(), nn.LazyLinear(3)).double()
        model(torch.zeros(1, FEATURES, dtype=torch.float64))
    return train(place, model, place.sgd(model))


@loop()
def recurrent_layers(place: Place) -> Values:
    with seeded():
        model = nn.LSTM(FEATURES, 3, num_layers=2, batch_first=True).double()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        model.flatten_parameters()
        out, _ = model(x.unsqueeze(1).expand(-1, 3, -1))
        (out[:, -1] - y).square().mean().backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def complex_weights(place: Place) -> Values:
    weight = nn.Parameter(torch.full((5, 3), 0.1 + 0.2j, dtype=torch.complex128))
    model = nn.ParameterList([weight])
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        x, y = place.batch(step)
        ((x.to(weight.dtype) @ weight) - y).abs().square().mean().backward()
        optimizer.step()
    return list(model.parameters())


class Mixed(nn.Module):
    """Parameters of three dtypes."""

    def __init__(self, first: nn.Module, last: nn.Module) -> None:
        super().__init__()
        self.first, self.last = first, last
        self.gain = nn.Parameter(torch.ones(6, dtype=torch.bfloat16))

    def forward(self, x: Tensor) -> Tensor:
        hidden = torch.tanh(self.first(x.float())).double() * self.gain.double()
        out: Tensor = self.last(hidden)
        return out


@loop(rtol=2e-2)
def several_dtypes(place: Place) -> Values:
    layers = place.mlp()
    model = Mixed(layers[0].float(), layers[2])
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, place.batch(step)).backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def sparse_embeddings(place: Place) -> Values:
    with seeded():
        table = nn.Embedding(7, 3, sparse=True).double()
    head = place.mlp()
    sparse = place.wrap(optim.SparseAdam(table.parameters(), lr=0.05), table)
    dense = place.sgd(head)
    for step in range(STEPS):
        x, y = place.batch(step)
        sparse.zero_grad()
        dense.zero_grad()
        rows = table((x[:, 0].abs() * 3).long() % 7)
        (head(x) + rows - y).square().mean().backward()
        sparse.step()
        dense.step()
    return [*table.parameters(), *head.parameters()] if place.alone else []


@loop()
def frozen_and_unfrozen(place: Place) -> Values:
    model = place.mlp()
    model[0].requires_grad_(False)
    optimizer = place.wrap(optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model)
    train(place, model, optimizer, range(2))
    optimizer.gossip.drain()
    model[0].requires_grad_(True)
    train(place, model, optimizer, range(2, 4))
    optimizer.gossip.drain()
    model[2].requires_grad_(False)
    return train(place, model, optimizer, range(4, 6))


@loop()
def vectors_of_parameters(place: Place) -> Values:
    model = place.mlp()

    def after(step: int) -> None:
        vector = parameters_to_vector(model.parameters())
        if step == 1:
            vector_to_parameters(0.5 * vector.detach().clone(), model.parameters())

    return train(place, model, place.sgd(model), after=after)


@loop()
def a_memory_format(place: Place) -> Values:
    with seeded():
        model = nn.Conv2d(1, 3, (1, FEATURES)).double()
    optimizer = place.sgd(model)
    for step in range(STEPS):
        if step == 2:
            model.to(memory_format=torch.channels_last)
        optimizer.zero_grad()
        x, y = place.batch(step)
        (model(x.view(-1, 1, 1, FEATURES)).flatten(1) - y).square().mean().backward()
        optimizer.step()
    return list(model.parameters())


@loop()
def moved_to_its_own_device(place: Place) -> Values:
    model = place.mlp()
    return train(
        place, model, place.sgd(model), after=lambda _: model.to("cpu", torch.float64).cpu()
    )


@loop()
def another_dtype_and_back(place: Place) -> Values:
    model = place.mlp()

    def after(step: int) -> None:
        if step == 1:
            place.settle()
            model.float()
            loss_of(model, place.batch(99, torch.float32))
            model.double()

    return train(place, model, place.sgd(model), after=after)


@loop(since="2.1")
def loaded_by_assignment(place: Place) -> Values:
    """As in plain PyTorch, the old optimizer keeps the old parameters, so a new one is created."""
    model = place.mlp()
    train(place, model, place.sgd(model), range(2))
    place.settle()
    state = {n: t.detach().clone() for n, t in model.state_dict().items()}
    model.load_state_dict(state, assign=True)
    return train(place, model, place.sgd(model), range(2, 4))


@loop()
def copied_models_train_alone(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.sgd(model)
    train(place, model, optimizer, range(2))
    place.settle()
    other = copy.deepcopy(model)
    again = place.sgd(other)
    train(place, other, again, range(2, 4))
    train(place, model, optimizer, range(2, 4))
    return [*model.parameters(), *other.parameters()]


@loop()
def default_dtype_and_device(place: Place) -> Values:
    model = place.mlp()
    if place.real:
        torch.set_default_dtype(torch.float64)
        torch.set_default_device("cpu")
    try:
        return train(place, model, place.sgd(model))
    finally:
        if place.real:
            torch.set_default_dtype(torch.float32)
            torch.set_default_device(None)


@loop()
def a_layer_that_no_step_uses(place: Place) -> Values:
    model = nn.ModuleList([place.mlp(), place.linear(2, 2)])
    optimizer = place.sgd(model)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model[0], place.batch(step)).backward()
        optimizer.step()
    return list(model[0].parameters())


@loop(whole=False)
def batch_norm(place: Place) -> Values:
    layers = place.mlp()
    model = nn.Sequential(layers[0], nn.BatchNorm1d(6, dtype=torch.float64), layers[2])
    assert BATCH > 1
    train(place, model, place.sgd(model))
    return list(model.parameters())
