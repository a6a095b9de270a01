"""Small fully connected networks that classify samples; all nodes' networks at once, in NumPy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tools.simulation.problems.problem import Score, Weights
from gossip_hvd.tools.simulation.problems.samples import Samples, Shards

TESTED = 2048
"""Test samples that are computed at once."""


class Perceptron:
    """One network for each node: linear layers with ReLU between them, and cross-entropy.

    Args:
        samples: to train and to test with.
        shards: which of them each node has.
        hidden: widths of the hidden layers.
        seed: of the first weights, which are the same on all nodes.
    """

    def __init__(
        self, samples: Samples, shards: Shards, *, hidden: Sequence[int] = (64,), seed: int = 0
    ) -> None:
        self._samples, self._shards, self._seed = samples, shards, seed
        self._inputs = samples.inputs.reshape(len(samples.inputs), -1)
        self._test = samples.test_inputs.reshape(len(samples.test_inputs), -1)
        widths = [self._inputs.shape[1], *hidden, samples.classes]
        self._layers = range(len(widths) - 1)
        self.shapes: dict[str, tuple[int, ...]] = {}
        for layer, (wide, next_wide) in enumerate(pairwise(widths)):
            self.shapes[f"layers.{layer}.weight"] = wide, next_wide
            self.shapes[f"layers.{layer}.bias"] = (next_wide,)

    def start(self) -> Mapping[str, Array]:
        """He et al.'s normal weights, and biases of zero."""
        random = np.random.default_rng(self._seed)
        return {
            name: random.standard_normal(shape, np.float32) * np.float32((2 / shape[0]) ** 0.5)
            if len(shape) == 2
            else np.zeros(shape, np.float32)
            for name, shape in self.shapes.items()
        }

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """Backpropagation; see ``Problem.gradients``."""
        chosen = self._shards.at(step)
        values = self._forward(weights, self._inputs[chosen])
        labels = self._samples.labels[chosen]
        losses, error = _cross_entropy(values[-1], labels)
        error /= np.float32(labels.shape[1])
        for layer in reversed(self._layers):
            before, matrix = values[layer], weights[f"layers.{layer}.weight"]
            np.matmul(before.transpose(0, 2, 1), error, out=out[f"layers.{layer}.weight"])
            np.sum(error, axis=1, out=out[f"layers.{layer}.bias"])
            if layer:
                error = np.matmul(error, matrix.transpose(0, 2, 1))
                error *= before > 0
        return np.asarray(losses.mean(axis=1))

    def score(self, weights: Weights) -> Score:
        """Loss and accuracy on all test samples."""
        losses, right = 0.0, 0.0
        for start in range(0, len(self._test), TESTED):
            part = slice(start, start + TESTED)
            found = self._forward(weights, self._test[part])[-1]
            labels = np.broadcast_to(self._samples.test_labels[part], found.shape[:2])
            right = right + (found.argmax(axis=2) == labels).sum(axis=1)
            losses = losses + _cross_entropy(found, labels)[0].sum(axis=1)
        count = len(self._test)
        return Score(np.asarray(losses) / count, np.asarray(right) / count)

    def _forward(self, weights: Weights, inputs: Array) -> list[Array]:
        """The values before each layer, and the last layer's."""
        values = [inputs]
        for layer in self._layers:
            found = np.matmul(values[-1], weights[f"layers.{layer}.weight"])
            found += weights[f"layers.{layer}.bias"][:, None, :]
            if layer < len(self._layers) - 1:
                np.maximum(found, 0, out=found)
            values.append(found)
        return values


def _cross_entropy(found: Array, labels: Array) -> tuple[Array, Array]:
    """The loss of each sample, and its gradient; ``found`` has shape (models, samples, classes)."""
    scores = found - found.max(axis=2, keepdims=True)
    place = labels[:, :, None]
    right = np.take_along_axis(scores, place, 2)
    gradient = np.exp(scores, out=scores)
    total = gradient.sum(axis=2, keepdims=True)
    losses = (np.log(total) - right)[:, :, 0]
    gradient /= total
    np.put_along_axis(gradient, place, np.take_along_axis(gradient, place, 2) - 1, 2)
    return losses, gradient
