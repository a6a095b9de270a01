"""Compares the kernels with the C loops on a sample, before gradients are entrusted to them.

Each stage gets what the C loops have made in the one before, so a difference names its stage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from gossip_hvd.allreduce import host
from gossip_hvd.allreduce.launches import Average, Decode, Encode, Upload
from gossip_hvd.allreduce.parts import Part, Sum
from gossip_hvd.buffer.layout import ALIGN, Chunk, Field, Layout
from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Codec, Side
from gossip_hvd.compression.normalized import EMPTY, OCTAVE
from gossip_hvd.methods.plan import GRADIENTS

Run = Callable[[Callable[[], None]], object]
"""Calls a function on the stream of the kernels, and waits for that stream."""

Download = Callable[[Any], Array]
"""Returns a copy of a tensor on the host."""

UNTOUCHED = 0x3A
"""Fills the bytes that no kernel may write, and those that one must overwrite."""

AWKWARD = 0.0, -0.0, 1e-44, 1e-39, 6e-8, 2.0**-50, 1.0, 65504.0, 2.0**32, 3e38, np.inf, np.nan


def first_difference(
    codec: Codec | None, dtype: str, upload: Upload, run: Run, download: Download
) -> str:
    """Launch each kernel once, and return what differs from the C loops; empty if nothing does."""
    shapes = (7,), (33, 37), (300,), (1,), (95, 101), (17, 19), (40,), (3, 3)
    sample = Sample.of(codec, dtype, shapes, cuts=(0.05, 0.6), masses=(1.0, 1.0, 1.0), seed=0)
    return sample.first_difference(upload, run, download)


@dataclass(frozen=True)
class Sample:
    """The inputs of a round at node 0.

    Attributes:
        layout, parts: of the model; the last part has its last tensor.
        is_own: which values of the address space belong to a tensor.
        gradients: a row for each node.
        squares, key: see ``Side``.
        masses: see ``Average``.
        period: see ``Decode``.
    """

    layout: Layout
    parts: Sequence[Part]
    is_own: Array
    gradients: Array
    squares: Array
    key: int
    masses: Sequence[float]
    period: int = 2

    @classmethod
    def of(
        cls,
        codec: Codec | None,
        dtype: str,
        shapes: Sequence[tuple[int, ...]],
        cuts: Sequence[float],
        masses: Sequence[float],
        seed: int,
    ) -> Sample:
        """Return random tensors, cut at these fractions and before the last; some are awkward."""
        width, random = dtype_of(dtype).itemsize, np.random.default_rng(seed)
        fields = [Field("", dtype, int(np.prod(shape)), width, shape=shape) for shape in shapes]
        layout = Layout.blocks(fields)
        inner = (int(cut * layout.nbytes) // ALIGN * ALIGN for cut in cuts)
        edges = pairwise(sorted({0, *inner, layout.offsets[-1], layout.nbytes}))
        parts = [Part.of(layout, Chunk(0, 0, *edge, dtype), codec, {5}) for edge in edges]
        owners = np.full(layout.nbytes // width, -1)
        for i, (field, start) in enumerate(zip(fields, layout.offsets, strict=True)):
            owners[start // width :][: field.size] = i

        def blocks(choices: Sequence[float]) -> Array:
            return random.choice(choices, owners.size // 16).repeat(16)

        x = random.normal(size=(len(masses), owners.size)) * blocks((0, 1e-3, 0.1, 1, 1))
        awkward = np.where(random.random(x.shape) < 0.3, np.copysign(1, x), x) * blocks(
            AWKWARD[:-2]
        )
        awkward = np.where(random.random(x.shape) < 0.02, random.choice(AWKWARD, x.shape), awkward)
        with np.errstate(over="ignore"):
            x = np.where(owners < 0, 0, np.where(owners % 3 == 1, awkward, x)).astype(
                dtype_of(dtype)
            )
        learned = random.integers(111 * OCTAVE, 129 * OCTAVE, owners.size)  # from 2⁻¹⁶ to 4
        squares = np.choose(blocks((0, 1, 2, 2)), [0, EMPTY, learned]).astype(np.uint16)
        key = int(random.integers(2**64, dtype=np.uint64))
        return cls(layout, parts, owners >= 0, x, squares, key, masses)

    def first_difference(self, upload: Upload, run: Run, download: Download) -> str:
        """Return the first result in which the kernels differ from the C loops, or nothing."""
        with np.errstate(all="ignore"):
            expected = self._on_host()
            found = self._on_device(expected["terms"], expected["means"], upload, run, download)
            for name, values in found.items():
                for where, wrong in self._wrong(name, values, expected[name]):
                    if wrong.any():
                        return f"{wrong.sum()} of the {name}{where}, from {np.argmax(wrong)} on"
        return ""

    @property
    def _offsets(self) -> list[int]:
        """Where each part's message lies, and where the last one ends."""
        return [0, *accumulate(part.nbytes + -part.nbytes % ALIGN for part in self.parts)]

    def _on_host(self) -> dict[str, Array]:
        """Return all results; part 0 is not sent, and the first row of the terms is node 0's."""
        values, squares, nodes = self.gradients.copy(), self.squares.copy(), len(self.masses)
        messages = np.full((nodes + 1, self._offsets[-1]), UNTOUCHED, np.uint8)
        memories = [PlainMemory({GRADIENTS: row.view(np.uint8)}) for row in values]
        sums = np.zeros((len(self.layout.fields), len(Sum)))
        starts = np.array(self.layout.offsets) // values.itemsize
        sums[:, Sum.PEAK] = np.maximum.reduceat(np.abs(values[0].astype(np.float64)), starts)
        masses = self.masses if set(self.masses) != {1.0} else ()
        for part, offset in zip(self.parts, self._offsets, strict=False):
            first, rows = (
                part.chunk.start // values.itemsize,
                messages[:, offset:][:, : part.nbytes],
            )
            side = Side(self.key, part.chunk.start, squares=squares[first:][: part.size])
            rows[not offset :, part.coded_bytes + -part.coded_bytes % 16 :] = 0
            for node in range(not offset, nodes):
                host.encode(part, memories[node], side, rows[node])
            if offset and part.is_quantized:
                host.measure_term(part, memories[0], rows[0], side, sums)
            terms = [row.copy() for row in rows[1:-1]]
            host.average(part, part, memories[0], terms, masses, side, rows[-1])
            if part.is_quantized:
                host.measure_mean(part, part, memories[0], terms, masses, side, rows[-1], sums)
            host.decode(part, memories[0], rows[-1].copy(), side)
            host.learn(part, rows[-1], side, self.period)
        found = {"messages": messages[0], "terms": messages[1:-1], "means": messages[-1]}
        gradients = self._on_its_own(values[0]).view(values.dtype)
        return found | {"gradients": gradients, "squares": squares.view(np.int16), "sums": sums}

    def _on_its_own(self, values: Array) -> Bytes:
        """Return gradients as the device has them: badly aligned, and without zeros in the gaps."""
        data = np.full((values.size + 1, values.itemsize), UNTOUCHED, np.uint8)
        data.view(values.dtype)[1:, 0][self.is_own] = values[self.is_own]
        return data.ravel()

    def _on_device(
        self, terms: Bytes, means: Bytes, upload: Upload, run: Run, download: Download
    ) -> dict[str, Array]:
        parts, (*offsets, stride), width = self.parts, self._offsets, self.gradients.itemsize
        firsts = [part.chunk.start // width for part in parts]
        encode = Encode(parts, [None, *offsets[1:]], upload, first_squares=firsts)
        average = Average(
            parts, offsets, stride, offsets, self.masses, upload, first_squares=firsts
        )
        decode = Decode(parts, offsets, upload, first_squares=firsts)
        found = {name: upload(np.full_like(means, UNTOUCHED)) for name in ("messages", "means")}
        found["gradients"] = gradients = upload(self._on_its_own(self.gradients[0]))
        found["squares"] = squares = upload(self.squares.view(np.int16))
        found["sums"] = sums = upload(np.zeros((len(self.layout.fields), len(Sum)), np.float32))
        addresses = upload(np.array(self.layout.offsets, np.int64) + gradients.data_ptr() + width)
        received = upload(terms.ravel()), upload(means)

        def work() -> None:
            encode(addresses, squares, found["messages"], sums, self.key, True)
            average(addresses, squares, received[0], found["means"], sums, self.key, True)
            decode(addresses, squares, received[1], self.key, self.period)

        run(work)
        return {name: download(tensor) for name, tensor in found.items()}

    def _wrong(self, name: str, found: Array, expected: Array) -> Iterator[tuple[str, Array]]:
        """Yield masks of differences. All NaN are alike, and sums may differ by rounding."""
        if name == "sums":  # The kernels sum in float32, so they may overflow.
            far = ~np.isclose(found, expected, rtol=1e-3, atol=1e-30) & (expected < 1e37)
            far[:, Sum.PEAK] = _differ(found[:, Sum.PEAK], expected[:, Sum.PEAK].astype(np.float32))
            yield from ((f" of {column.name}", far[:, column]) for column in Sum)
        elif name in ("messages", "means"):
            for i, (start, stop) in enumerate(pairwise(self._offsets)):
                part = self.parts[i]
                floats = start + (part.coded_bytes + -part.coded_bytes % 16) * part.is_quantized
                dtype = self.gradients.dtype if part.codec.dtype is None else part.codec.dtype
                yield f"' bytes in part {i}", found[start:floats] != expected[start:floats]
                wrong = _differ(found[floats:stop], expected[floats:stop].view(dtype))
                yield f"' floats in part {i}", wrong
        else:
            yield "", _differ(found, expected)


def _differ(found: Array, expected: Array) -> Array:
    """Return where the bits differ, unless both are NaN."""
    found, bits = found.view(expected.dtype), f"u{expected.itemsize}"
    wrong: Array = found.view(bits) != expected.view(bits)
    return wrong & ~(np.isnan(found) & np.isnan(expected))
