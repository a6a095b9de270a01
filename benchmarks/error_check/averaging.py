"""Averages the gradients of simulated nodes in one process, exactly or in fewer bits."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import accumulate

import numpy as np
import torch

from gossip_hvd.allreduce import running_rms
from gossip_hvd.auto.candidates import ALL_REDUCES, EXACT, ruled_out_by_default
from gossip_hvd.auto.guards.codec_error import HISTORY, LIMIT, WINDOW, GradientSamples
from gossip_hvd.auto.guards.quantization_error import FOR_A_FINDING, FOR_A_PROOF, PERIOD
from gossip_hvd.buffer.exact_tensors import is_vector_or_small
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import BLOCK, places_of_blocks
from gossip_hvd.compression.codec import Side, key_of
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.methods import RoundedAllReduce

QUANTIZED = {
    name: row.method
    for name, row in ALL_REDUCES.items()
    if isinstance(row.method, RoundedAllReduce)
}

EXACT_STEPS = 4
"""A job all-reduces exactly until the check has its first verdict."""


class Averaging:
    """Takes each step's gradients from all nodes, and gives the parameters their mean.

    Args:
        parameters: of the model, which all nodes share.
        nodes: their number.
        is_linear: whether the optimizer is SGD.
        fixed: a key of ``ALL_REDUCES``. By default it has the fewest bits that the check allows,
            as a job has on a slow link.

    Attributes:
        choices: the all-reduce of each step so far.
        excesses: for each all-reduce that it may use, the largest that the check has seen.
        fits_from: the step from which the check allows each one.
    """

    def __init__(
        self, parameters: Sequence[torch.Tensor], nodes: int, *, is_linear: bool, fixed: str = ""
    ) -> None:
        self._parameters, self._is_linear, self._fixed = parameters, is_linear, fixed
        padded = (p.numel() + -p.numel() % BLOCK for p in parameters)
        *self._starts, size = accumulate(padded, initial=0)
        places = places_of_blocks(dict(enumerate(p.shape for p in parameters)))
        self._sampled = np.stack([self._starts[i] + at for i, at in places.items()])
        self._gradients = np.zeros((nodes, size), np.float32)
        self._squares, self._learnt = np.zeros(size, np.uint16), 0
        self._window: deque[Array] = deque(maxlen=HISTORY)
        self.choices: list[str] = []
        names = {fixed} if fixed else QUANTIZED.keys() - ruled_out_by_default(nodes)
        self.excesses = {name: 0.0 for name in QUANTIZED if name in names}
        self.fits_from: dict[str, int] = {}

    def add(self, node: int, loss: torch.Tensor) -> None:
        """Compute a node's gradient."""
        found = torch.autograd.grad(loss, self._parameters)
        for start, one in zip(self._starts, found, strict=True):
            self._gradients[node, start : start + one.numel()] = one.flatten()

    def average(self) -> None:
        """Set the parameters' gradients, once all nodes have theirs."""
        step = len(self.choices)
        self.choices.append(name := self._choice() if step >= EXACT_STEPS else EXACT)
        if step < WINDOW or step % PERIOD == 0:
            self._judge(step)
        mean = self._gradients.mean(axis=0) if name == EXACT else self._quantized(name, step)
        for start, p in zip(self._starts, self._parameters, strict=True):
            place = slice(start, start + p.numel())
            if is_vector_or_small(p.shape):
                mean[place] = self._gradients[:, place].mean(axis=0)
            p.grad = torch.from_numpy(mean[place]).view_as(p)

    def _choice(self) -> str:
        allowed = [name for name in QUANTIZED if name in self.fits_from]
        allowed = [name for name in allowed if self.excesses[name] <= LIMIT]
        fewest = min(allowed, key=lambda name: QUANTIZED[name].bits_per_value, default=EXACT)
        return self._fixed or fewest

    def _judge(self, step: int) -> None:
        self._window.append(self._gradients[:, self._sampled].astype(np.float64))
        is_certain = len(self._window) >= FOR_A_FINDING
        if not (is_certain or len(self._window) == FOR_A_PROOF):
            return
        samples = GradientSamples(np.stack(self._window), is_linear=self._is_linear)
        for name, largest in self.excesses.items():
            if largest <= LIMIT and samples.fits(*QUANTIZED[name].codecs):
                self.fits_from.setdefault(name, step + 1)
            if is_certain and (self._fixed or largest <= LIMIT):
                self.excesses[name] = max(largest, samples.excess(*QUANTIZED[name].codecs))

    def _quantized(self, name: str, step: int) -> Array:
        """Return the mean; each node owns a part, of which it has its own exact values."""
        codec, (nodes, size) = QUANTIZED[name].codecs[0], self._gradients.shape
        total, ends = np.zeros(size, np.float32), np.arange(nodes + 1) * (size // BLOCK) // nodes
        for node, own in enumerate(self._gradients):
            received = codec.quantized(own, key_of(0, step, node), 0, self._squares)
            owned = slice(BLOCK * ends[node], BLOCK * ends[node + 1])
            received[owned] = own[owned]
            total += received
        message = np.empty(codec.nbytes(size), np.uint8)
        side = Side(key_of(1, step, 0), squares=self._squares)
        codec.encode(total / nodes, message, side)
        mean = codec.decode(message, side)
        if isinstance(codec, Normalized):
            is_early = self._learnt < running_rms.FIRST_ROUNDS
            codec.learn(message, side, 1 if is_early else running_rms.PERIOD)
            self._learnt += 1
        elif self._learnt:
            self._squares[...] = self._learnt = 0
        return mean
