"""Averages the gradients of simulated nodes in one process, exactly or in fewer bits."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch

from gossip_hvd.allreduce import host, running_rms
from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.error_check import ErrorCheck, Verdict
from gossip_hvd.allreduce.parts import Part, Sum, travels_exactly
from gossip_hvd.allreduce.reducer import AllReducer
from gossip_hvd.auto.candidates import (
    ALL_REDUCES,
    BF16,
    EXACT,
    ruled_out_by_default,
)
from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.auto.guards.rounding import RoundingGuard
from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Side, key_of
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.topology.nodes import Cluster

QUANTIZED = {
    name: row.method
    for name, row in ALL_REDUCES.items()
    if isinstance(row.method, RoundedAllReduce) and name != BF16
}

EXACT_STEPS = 4
"""A job times Horovod's all-reduce in so many steps, before it tries another."""


class Averaging:
    """Takes each step's gradients from all nodes, and gives the parameters their mean.

    Args:
        parameters: of the model, which all nodes share.
        nodes: their number.
        is_linear: whether the optimizer is SGD.
        fixed: a key of ``ALL_REDUCES``; no tensor then gets more bits. By default it sends
            as few bytes as the check allows, as a job does on a slow link.

    Attributes:
        choices: the all-reduce of each step so far.
        bits: that each step has sent for a weight, also in an attempt that it has discarded.
        further_bits: the sum of those that harmed tensors have caused.
        harms: for each measured round, that of the worst tensor.
    """

    def __init__(
        self, parameters: Sequence[torch.Tensor], nodes: int, *, is_linear: bool, fixed: str = ""
    ) -> None:
        self._parameters, self._fixed = parameters, fixed
        self._layout = layout = Layout.blocks(
            [
                Field(f"{i}", "float32", p.numel(), 4, shape=(*p.shape,))
                for i, p in enumerate(parameters)
            ]
        )
        self._places = [
            slice(at // 4, at // 4 + p.numel())
            for at, p in zip(layout.offsets, parameters, strict=False)
        ]
        self._gradients = np.zeros((nodes, size := layout.nbytes // 4), np.float32)
        ends = np.arange(nodes + 1) * (size // 16) // nodes * 16
        self._owned = [slice(*pair) for pair in pairwise(ends)]
        self._squares, self._learnt = np.zeros(size, np.uint16), 0
        self._reducer = AllReducer(layout, Cluster.grouped(nodes, 1), 0, {1: 1}, sliced=False)
        self._evidence = EvidenceRecord()
        self._check = (
            ErrorCheck(is_on=True)
            if fixed
            else RoundingGuard(self._evidence, warns=False, number=0)
        )
        self._check.is_linear = is_linear
        self._names = [name for name in QUANTIZED if name not in ruled_out_by_default(nodes)]
        self.choices: list[str] = []
        self.bits: list[float] = []
        self.harms: list[float] = []
        self.further_bits = 0.0

    def add(self, node: int, loss: torch.Tensor) -> None:
        """Compute a node's gradient."""
        found = torch.autograd.grad(loss, self._parameters)
        for place, one in zip(self._places, found, strict=True):
            self._gradients[node, place] = one.flatten()

    def average(self) -> None:
        """Set the parameters' gradients, once all nodes have theirs."""
        step = len(self.choices)
        name = (self._fixed or self._choice()) if step >= EXACT_STEPS else EXACT
        if self.choices[-1:] != [name]:
            self._check.forget()
        self.choices.append(name)
        if name in QUANTIZED:
            mean = self._checked(name, step)
        else:
            dtype = dtype_of("bfloat16" if name == BF16 else "float32")
            terms = self._gradients.astype(dtype).astype(np.float32, copy=False)
            mean = terms.mean(axis=0).astype(dtype).astype(np.float32)
            self.bits.append(8.0 * dtype.itemsize)
        for place, p in zip(self._places, self._parameters, strict=True):
            p.grad = torch.from_numpy(mean[place]).view_as(p)

    def _choice(self) -> str:
        """Return the first one with the fewest bits, unless harmed tensors have made it longer."""
        allowed = [name for name in self._names if name not in self._evidence.known.unproven]
        name = min(allowed, key=lambda name: QUANTIZED[name].bits_per_value)
        has_failed = self.choices[-3:] == 3 * [name] and min(self.bits[-3:]) > 9
        if has_failed and not QUANTIZED[name].is_normalized and len(self._names) > 1:
            self._names.remove(name)
            return self._choice()
        return name

    def _checked(self, name: str, step: int) -> Array:
        """Return the quantized mean, with the tensors that travel exactly."""
        check, codec, fields = self._check, QUANTIZED[name].codecs[0], self._layout.fields
        whole = Chunk(0, 0, 0, self._layout.nbytes, "float32")
        buckets, verdict = self._reducer.buckets((codec, codec)), None
        nbytes, is_accepted = 0, False
        if check.is_due:
            verdict = Verdict.of(self._sums(buckets, step), buckets, is_linear=check.is_linear)
            self.harms.append(verdict.harms.max())
        while not is_accepted:
            exact = check.exact
            nbytes += Part.of(self._layout, whole, codec, exact).nbytes
            is_accepted, verdict = check.accepts(verdict, buckets), None
        weights = sum(field.size for field in fields)
        self.bits.append(8 * nbytes / weights)
        self.further_bits += 8 * (nbytes - Part.of(self._layout, whole, codec).nbytes) / weights
        mean = self._quantized(name, step)
        for i, place in enumerate(self._places):
            if i in exact or travels_exactly(fields[i]):
                mean[place] = self._gradients[:, place].mean(axis=0)
        return mean

    def _sums(self, buckets: Buckets, step: int) -> Array:
        """Return the table that the ranks of a job would add up."""
        sums = np.zeros((len(self._places), len(Sum)))
        memories = [PlainMemory({GRADIENTS: row.view(np.uint8)}) for row in self._gradients]
        for part in filter(lambda part: part.is_quantized, buckets.terms):
            start, owner = part.chunk.start, part.chunk.unit
            squares = self._squares[start // 4 :] if isinstance(part.codec, Normalized) else None
            messages = [np.zeros(part.nbytes, np.uint8) for _ in memories]
            side = Side(0, start, squares=None if squares is None else squares[: part.size])
            for node, (memory, message) in enumerate(zip(memories, messages, strict=True)):
                host.find_peaks(part, memory, sums)
                if node != owner:
                    host.encode(part, memory, side._replace(key=key_of(0, step, node)), message)
                    host.measure_term(part, memory, message, side, sums)
            mean = messages.pop(owner)
            given = part, part, memories[owner], messages, (), side, mean
            host.average(*given)
            host.measure_mean(*given, sums)
        return sums

    def _quantized(self, name: str, step: int) -> Array:
        """Return the mean; each node owns a part, of which it has its own exact values."""
        codec, (nodes, size) = QUANTIZED[name].codecs[0], self._gradients.shape
        total = np.zeros(size, np.float32)
        for node, (own, owned) in enumerate(zip(self._gradients, self._owned, strict=True)):
            received = codec.quantized(own, key_of(0, step, node), 0, self._squares)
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
