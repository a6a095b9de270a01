"""A problem for simulated nodes, made of a PyTorch module and labelled samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np
import torch
from torch import nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tools.simulation.problems.problem import Score, Weights
from gossip_hvd.tools.simulation.problems.samples import Samples, Shards

TESTED = 512
"""Test samples that are computed at once."""


class ModuleProblem:
    """One copy of a module for each node, trained with cross-entropy.

    Nodes are computed one after the other: for small models ``torch.func.vmap`` over nodes was not
    faster on a processor. PyTorch is set to one thread, since several would wait for each other
    longer than they compute.

    Args:
        make: makes the module; its parameters are float32, and it has no buffers.
        samples: to train and to test with. The module takes a batch of inputs and returns scores of
            shape (predictions, classes); ``labels`` has as many predictions for each sample.
        shards: which samples each node has.
        seed: of the first weights, which are the same on all nodes.
    """

    def __init__(
        self, make: Callable[[], nn.Module], samples: Samples, shards: Shards, *, seed: int = 0
    ) -> None:
        torch.set_num_threads(1)
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(seed)
            self._module = make()
        self._samples, self._shards = samples, shards
        self.shapes = {name: tuple(p.shape) for name, p in self._module.named_parameters()}

    def start(self) -> Mapping[str, Array]:
        """The module's own first values."""
        return {name: p.detach().numpy() for name, p in self._module.named_parameters()}

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """Backpropagation; see ``Problem.gradients``."""
        chosen = self._shards.at(step)
        losses = np.empty(len(chosen))
        for node, samples in enumerate(chosen):
            own = self._of(weights, node)
            for tensor in own.values():
                tensor.requires_grad_()
            inputs, labels = self._samples.inputs[samples], self._samples.labels[samples]
            loss = cross_entropy(self._scores(own, inputs), _wanted(labels))
            for name, gradient in zip(own, torch.autograd.grad(loss, [*own.values()]), strict=True):
                out[name][node] = gradient.numpy()
            losses[node] = loss.item()
        return losses

    def score(self, weights: Weights) -> Score:
        """Loss and accuracy of the predictions for all test samples."""
        models = len(next(iter(weights.values())))
        losses, right = np.zeros(models), np.zeros(models)
        inputs, labels = self._samples.test_inputs, self._samples.test_labels
        for model in range(models):
            own = self._of(weights, model)
            for start in range(0, len(inputs), TESTED):
                part = slice(start, start + TESTED)
                with torch.no_grad():
                    scores = self._scores(own, inputs[part])
                    wanted = _wanted(labels[part])
                    losses[model] += cross_entropy(scores, wanted, reduction="sum").item()
                    right[model] += (scores.argmax(dim=1) == wanted).sum().item()
        return Score(losses / labels.size, right / labels.size)

    def _of(self, weights: Weights, model: int) -> dict[str, torch.Tensor]:
        """One model's parameters, in the memory of ``weights``."""
        return {name: torch.from_numpy(values[model]) for name, values in weights.items()}

    def _scores(self, own: dict[str, torch.Tensor], inputs: Array) -> torch.Tensor:
        scores: torch.Tensor = functional_call(self._module, own, (torch.from_numpy(inputs),))
        return scores


def _wanted(labels: Array) -> torch.Tensor:
    return torch.from_numpy(labels).flatten().long()
