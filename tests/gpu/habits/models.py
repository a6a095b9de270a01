"""The data and models of the habits; on a GPU each model has about a million weights."""

from __future__ import annotations

import functools

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from gpu.hosted import CUDA, DEVICE

RANKS, BATCH, CLASSES, VOCABULARY = 2, 32, 10, 4096
STEPS = 30

WIDTH = 64 if CUDA else 16
"""The unit of the layers' widths."""


class Data:
    """Rows of the shape (step, rank, row, ...) on the device; later steps are held out."""

    def __init__(self, draw):
        random = torch.Generator().manual_seed(1)
        labels = torch.randint(CLASSES, (STEPS + 4, RANKS, BATCH), generator=random)
        self.inputs, self.labels = draw(labels, random).to(DEVICE), labels.to(DEVICE)

    def rows(self, steps, ranks=slice(None)):
        return self.inputs[steps, ranks].flatten(0, 2), self.labels[steps, ranks].flatten()

    def held_out(self):
        return self.rows(slice(STEPS, None))


def points(labels, random):
    centres = 0.2 * torch.randn(CLASSES, 256, generator=random)
    return centres[labels] + torch.randn(*labels.shape, 256, generator=random)


def tokens(labels, random):
    """Half of the tokens tell the class, and the others are rare."""
    shape = (*labels.shape, 8)
    telling = labels[..., None] + CLASSES * torch.randint(3, shape, generator=random)
    rare = torch.randint(VOCABULARY, shape, generator=random)
    return torch.where(torch.rand(shape, generator=random) < 0.5, telling, rare)


data_of = functools.cache(Data)


def loss_of(model, batch):
    inputs, labels = batch
    if inputs.is_floating_point():
        inputs = inputs.to(next(model.parameters()).dtype)
    return cross_entropy(model(inputs).float(), labels)


def mlp(inputs=256):
    first = nn.Sequential(nn.Linear(inputs, 16 * WIDTH), nn.GELU())
    second = nn.Sequential(nn.Linear(16 * WIDTH, 12 * WIDTH), nn.GELU())
    return nn.Sequential(first, second, nn.Linear(12 * WIDTH, CLASSES))


def convolutions(norm):
    layers = [nn.Unflatten(1, (16, 4, 4))]
    first, second, third = 2 * WIDTH, 4 * WIDTH, 5 * WIDTH
    for inputs, outputs, stride in (16, first, 1), (first, second, 2), (second, third, 1):
        layers += [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), norm(outputs), nn.GELU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(4 * third, CLASSES))


class Bag(nn.Module):
    """A table and a head, which may be on different devices."""

    def __init__(self, sparse):
        super().__init__()
        self.table, self.head = nn.Embedding(VOCABULARY, 64, sparse=sparse), mlp(64)

    def forward(self, inputs):
        rows = self.table(inputs.to(self.table.weight.device))
        return self.head(0.5 * rows.sum(1).to(inputs.device))


class TiedLSTM(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(VOCABULARY, 160)
        self.lstm = nn.LSTM(160, 160, 2, batch_first=True)
        self.output = nn.Linear(160, VOCABULARY, bias=False)
        self.output.weight = self.table.weight

    def forward(self, inputs):
        self.lstm.flatten_parameters()
        return self.output(self.lstm(self.table(inputs))[0].mean(1))


class TwoStreams(nn.Module):
    """Two towers, of which a slow one runs on a stream of its own, also in backward."""

    def __init__(self):
        super().__init__()
        self.slow, self.fast = slowed(mlp()), nn.Linear(256, CLASSES)
        self.stream = torch.cuda.Stream()

    def forward(self, inputs):
        self.stream.wait_stream(torch.cuda.current_stream())
        fast = self.fast(inputs)  # Backward queues this tower last, and finishes it first.
        with torch.cuda.stream(self.stream):
            slow = self.slow(inputs)
        torch.cuda.current_stream().wait_stream(self.stream)
        inputs.record_stream(self.stream)
        slow.record_stream(torch.cuda.current_stream())
        return slow + fast


class BeforeBackward(nn.Module):
    """A layer that only calls `action` when the backward pass reaches it."""

    def __init__(self, action):
        super().__init__()
        self.action = action

    def forward(self, inputs):
        if inputs.requires_grad:
            inputs.register_hook(self.hook)
        return inputs

    def hook(self, _):
        self.action()


def keep_busy():
    """Occupy the current stream for about 3 ms, so that the host runs ahead of it."""
    torch.cuda._sleep(5_000_000)


def slowed(model):
    """Let the GPU finish the large gradients long after the host has queued them."""
    first, second, third = model
    return nn.Sequential(first, BeforeBackward(keep_busy), second, BeforeBackward(keep_busy), third)
