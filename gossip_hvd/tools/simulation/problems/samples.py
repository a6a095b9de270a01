"""Labelled samples, and which node trains with which: equally mixed, or with labels of its own."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError


@dataclass(frozen=True)
class Samples:
    """Samples to train with, and others to test with.

    Attributes:
        inputs: shape (samples, ...), float32.
        labels: shape (samples,), integers from 0.
        test_inputs: as ``inputs``.
        test_labels: as ``labels``.
        origins: of each sample, as numbers from 0; nodes may have different ones. None: its label.
    """

    inputs: Array
    labels: Array
    test_inputs: Array
    test_labels: Array
    origins: Array | None = None

    @property
    def classes(self) -> int:
        """Number of different labels."""
        return int(max(self.labels.max(), self.test_labels.max())) + 1


class Shards:
    """The samples of each node, as many for each, and their order.

    With a finite ``alpha`` each node has its own frequencies of the labels (or origins), drawn from
    a Dirichlet distribution with the parameter alpha for every label, as in Hsu, Qi, Brown,
    "Measuring the effects of non-identical data distribution for federated visual classification",
    2019 (arXiv 1909.06335). 0.1 gives most nodes one to three of ten labels, 1 gives uneven ones.

    Args:
        samples: all of them.
        nodes: how many.
        batch: samples of one node in one step.
        alpha: how alike the nodes' labels are; ``math.inf`` for samples at random.
        seed: of all random numbers.

    Attributes:
        of_node: which samples each node has, shape (nodes, samples of a node).
    """

    def __init__(
        self, samples: Samples, nodes: int, batch: int, *, alpha: float = math.inf, seed: int = 0
    ) -> None:
        labels = samples.labels if samples.origins is None else samples.origins
        size = len(labels) // nodes
        if not 1 <= batch <= size:
            raise ConfigError(
                f"a batch of {batch} samples: with {len(labels)} samples each of {nodes} nodes has "
                f"{size}. Use fewer nodes, a smaller batch or more samples."
            )
        if not alpha > 0:
            raise ConfigError(f"alpha={alpha}: expected more than 0; math.inf for equal nodes.")
        random = np.random.default_rng(seed)
        order = random.permutation(len(labels))
        if alpha == math.inf:
            self.of_node = order[: nodes * size].reshape(nodes, size)
        else:
            self.of_node = order[_dirichlet(labels[order], nodes, size, alpha, random)]
        self._batch, self._seed, self._epoch = batch, seed, -1
        self._order = self.of_node

    def at(self, step: int) -> Array:
        """The samples of each node in this step, shape (nodes, batch); each once in an epoch."""
        epoch, place = divmod(step, self.of_node.shape[1] // self._batch)
        if epoch != self._epoch:
            random = np.random.default_rng([self._seed, epoch])
            self._order, self._epoch = random.permuted(self.of_node, axis=1), epoch
        return self._order[:, place * self._batch : (place + 1) * self._batch]


def _dirichlet(
    labels: Array, nodes: int, size: int, alpha: float, random: np.random.Generator
) -> Array:
    """Give every node ``size`` samples with label frequencies of its own, none to two nodes."""
    left = [np.flatnonzero(labels == label).tolist() for label in range(int(labels.max()) + 1)]
    found = np.empty((nodes, size), np.intp)
    for node in range(nodes):
        wanted = random.dirichlet(np.full(len(left), alpha))
        mine: list[int] = []
        while len(mine) < size:
            # A label that is used up is replaced by the others, in the node's own proportions.
            there = np.array([bool(samples) for samples in left])
            chances = np.where(there, wanted + 1e-12, 0)
            counts = random.multinomial(size - len(mine), chances / chances.sum())
            for samples, count in zip(left, counts.tolist(), strict=True):
                mine += samples[:count]
                del samples[:count]
        found[node] = mine
    return found
