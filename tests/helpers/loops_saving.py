"""Loops that save and load models, or share them with other processes."""

from __future__ import annotations

import io
import os
import tempfile
from pathlib import Path
from typing import Any

import torch
from loops import Place, Values, loop, loss_of, train
from safetensors.torch import load_file, load_model, save_file, save_model
from torch import Tensor, nn, optim
from torch.multiprocessing import get_context
from torch.utils.data import DataLoader, Dataset


def bytes_of(value: Any) -> int:
    file = io.BytesIO()
    torch.save(value, file)
    return file.tell()


def reloaded(value: Any, **how: Any) -> Any:
    """Save a value to a file and load it from there."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "file.pt"
        torch.save(value, path)
        return torch.load(path, **how)


def assert_equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> None:
    assert a.keys() == b.keys()
    for name in a:
        assert torch.equal(a[name], b[name]), name


def half_trained(place: Place) -> tuple[nn.Sequential, Any]:
    model = place.mlp()
    optimizer = place.sgd(model)
    train(place, model, optimizer, range(2))
    place.settle()
    return model, optimizer


@loop(since="2.1")
def saved_whole_and_in_part(place: Place) -> Values:
    model, optimizer = half_trained(place)
    state = {n: t.clone() for n, t in model.state_dict().items()}
    assert_equal(reloaded(model.state_dict(), weights_only=True), state)
    assert_equal(reloaded(model.state_dict(), weights_only=True, mmap=True), state)
    assert_equal(reloaded(model, weights_only=False).state_dict(), state)
    whole = sum(t.numel() * t.element_size() for t in state.values())
    layer = bytes_of(model[2].state_dict())
    alone = bytes_of({n: t.clone() for n, t in model[2].state_dict().items()})
    assert layer <= alone + 64, (
        f"the file of one layer has {layer} bytes instead of {alone}; model: {whole}"
    )
    assert bytes_of(next(model.parameters())) <= bytes_of(next(model.parameters()).clone()) + 256
    return train(place, model, optimizer, range(2, 4))


@loop()
def saved_with_several_dtypes(place: Place) -> Values:
    layers = place.mlp()
    model = nn.ModuleDict({"a": layers[0].float(), "b": layers[2]})
    model["c"] = place.linear(1, 1, torch.bfloat16)
    optimizer = place.sgd(model)
    for step in range(2):
        optimizer.zero_grad()
        x, y = place.batch(step)
        hidden = torch.tanh(model["a"](x.float())).double()
        (model["b"](hidden) - y).square().mean().backward()
        model["c"](torch.zeros(1, 1, dtype=torch.bfloat16)).sum().backward()
        optimizer.step()
    place.settle()
    assert_equal(reloaded(model.state_dict(), weights_only=True), model.state_dict())
    assert_equal(reloaded(model, weights_only=False).state_dict(), model.state_dict())
    return []


@loop()
def saved_by_safetensors(place: Place) -> Values:
    model, optimizer = half_trained(place)
    with tempfile.TemporaryDirectory() as folder:
        path = os.path.join(folder, "model.safetensors")
        save_file(model.state_dict(), path)
        assert_equal(load_file(path), model.state_dict())
        save_model(model, path)
        load_model(model, path)
        assert_equal(load_file(path), model.state_dict())
    return train(place, model, optimizer, range(2, 4))


@loop(since="2.1")
def loaded_while_training(place: Place) -> Values:
    model, optimizer = half_trained(place)
    other = place.mlp()
    with torch.no_grad():
        for p in other.parameters():
            p.mul_(0.5)
    model.load_state_dict(reloaded(other.state_dict(), mmap=True, weights_only=True))
    train(place, model, optimizer, range(2, 4))
    return list(model.parameters())


@loop()
def shared_memory(place: Place) -> Values:
    model, optimizer = half_trained(place)
    if place.real:
        model.share_memory()
        assert all(p.is_shared() for p in model.parameters())
    train(place, model, optimizer, range(2, 4))
    if place.real:
        assert all(p.is_shared() for p in model.parameters())
    return list(model.parameters())


def _answer(model: nn.Module, queue: Any) -> None:
    queue.put([p.detach().sum().item() for p in model.parameters()])


@loop()
def a_spawned_process_reads_the_model(place: Place) -> Values:
    model, optimizer = half_trained(place)
    if place.real:
        model.share_memory()
        context = get_context("spawn")
        queue = context.Queue()
        child = context.Process(target=_answer, args=(model, queue))
        child.start()
        seen = queue.get(timeout=60)
        child.join(60)
        assert seen == [p.detach().sum().item() for p in model.parameters()]
    return train(place, model, optimizer, range(2, 4))


@loop()
def a_forked_process_reads_the_model(place: Place) -> Values:
    model, optimizer = half_trained(place)
    if place.real:
        context = get_context("fork")
        queue = context.SimpleQueue()
        child = context.Process(target=_answer, args=(model, queue))
        child.start()
        seen = queue.get()
        child.join(60)
        assert child.exitcode == 0
        assert seen == [p.detach().sum().item() for p in model.parameters()]
    return train(place, model, optimizer, range(2, 4))


class Samples(Dataset[Tensor]):
    """A small data set with a different number in each sample."""

    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> Tensor:
        return torch.full((5,), 0.1 * index, dtype=torch.float64)


@loop()
def loaders_with_workers(place: Place) -> Values:
    model = place.mlp()
    optimizer = place.wrap(optim.SGD(model.parameters(), lr=0.1), model)
    workers = 2 if place.real else 0
    for x in DataLoader(Samples(), 4, num_workers=workers, generator=torch.Generator()):
        optimizer.zero_grad()
        (model(x) - place.node).square().mean().backward()
        optimizer.step()
    return list(model.parameters()) if place.alone else [loss_of(model, place.batch(0)) * 0]
