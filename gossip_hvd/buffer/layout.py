"""Gives every parameter an address, and cuts the address space into segments, shares and chunks.

The addresses are one range of bytes. It is not memory: ``memory`` finds a parameter's bytes. The
range is cut in several ways, each a list of byte offsets:

* *segments*: each has a peer of its own. They are the whole model, equal ranges, or its blocks.
* *shares*: equal ranges, one for each rank of a node, so that every rank uses the network.
* *grains*: each large field, and each run of small neighbours of one dtype.
* *chunks*: cut at all offsets of the above, and at a largest message size. A chunk has one segment,
  one dtype and, for every size of a node, one owner. It is one message and is mixed as a whole.

So a chunk of a large parameter lies in this parameter alone, and is sent and mixed in place.
Plain gossip of weights has larger *buckets* in place of grains; see ``bucket_grid``.

Published hierarchical gossip sends the whole model through one rank of each node. But the ranks of
a node hold equal weights, so each can send a share: the mathematics is the same, and every core and
network interface is used. Shares are byte ranges, not segments, because one block may be a quarter
of a model. If nodes differ in size, each overlap of two shares is a message.

A site's shares are interleaved in stripes. TCP restarts slowly on a connection that has paused, and
this way all of a site's connections are used throughout backward. Nodes of a flat network keep one
range a rank, as their stored states have it.
"""

from __future__ import annotations

import dataclasses
from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from operator import attrgetter

from gossip_hvd.errors import ConfigError

ALIGN = 64
"""Fields, shares and chunks start at multiples of this many bytes (a cache line)."""

LARGE = 1 << 16
"""Bytes from which a field is a grain of its own: to copy less costs less than one more chunk."""

BLOCKS = 1 << 10
"""Bytes that hold whole blocks of every codec of a mean, in every dtype."""

CLUSTER = 1 << 22
"""A grain of small fields holds about this many bytes at most."""

MIN_BUCKET, MAX_BUCKET, FEWEST_BUCKETS = 1 << 17, 1 << 20, 8
"""During backward, neighbouring tensors are reduced, predicted and sent together, as a *bucket*.
Each bucket costs time in Python, and a large one leaves late. So a model is cut into that many
buckets, as far as these two limits on their bytes allow."""

BUCKET_GROWTH = 8
"""A large first bucket is cut after ``MIN_BUCKET`` bytes, after this many times as many, etc."""

STRIPE, STRIPES = 2_000_000, 16
"""In a site the model has up to ``STRIPES`` stripes of ``STRIPE`` bytes or more, and each rank
carries one range of each. All sites have the same stripes, so a rank has few peers."""

CACHED_RANGES = 1 << 14
"""For so many ranges of addresses the fields are remembered; every step asks for the same ones."""

LARGEST_MESSAGE = 1 << 30
"""Bytes; MPI-3 libraries accept less than 2 GiB."""


def bucket_bytes(model_bytes: int, largest: int | None = None) -> int:
    """Return the size of a model's buckets; ``largest`` takes the place of ``MAX_BUCKET``."""
    return min(max(MIN_BUCKET, model_bytes // FEWEST_BUCKETS), largest or MAX_BUCKET)


def bucket_starts(tensors: Iterable[tuple[int, object]], nbytes: int) -> list[int]:
    """Return the index of the first tensor of each bucket of about ``nbytes``.

    Each tensor is given by its bytes and its kind; only neighbours of one kind share a bucket.
    """
    starts, room, before = list[int](), 0, None
    for i, (size, kind) in enumerate(tensors):
        if not starts or kind != before or size > min(2 * room, nbytes):
            starts.append(i)
            room = nbytes
        room, before = room - size, kind
    return starts


def require_aligned(name: str, nbytes: int) -> None:
    """Refuse a size of the largest message at which a part of a segment cannot begin.

    Raises:
        ConfigError: names the argument, and the sizes that are possible.
    """
    if nbytes % ALIGN or not ALIGN <= nbytes <= LARGEST_MESSAGE:
        raise ConfigError(
            f"{name}={nbytes}: expected a multiple of {ALIGN}, up to {LARGEST_MESSAGE}."
        )


@dataclass(frozen=True, slots=True)
class Field:
    """One tensor of the model.

    Attributes:
        name: the parameter's name.
        dtype: its NumPy name, such as ``"float32"`` or ``"bfloat16"``.
        size: number of elements.
        itemsize: bytes of one element.
        block: the block of the model it belongs to; fields of one block share a segment.
        shape: its axes; empty if they are not known.
    """

    name: str
    dtype: str
    size: int
    itemsize: int
    block: str = ""
    shape: tuple[int, ...] = dataclasses.field(default=(), compare=False, repr=False)

    @property
    def nbytes(self) -> int:
        """Bytes of the tensor, padding not counted."""
        return self.size * self.itemsize


@dataclass(frozen=True, slots=True)
class Span:
    """The bytes ``start <= b < stop`` of the address space, with a name."""

    start: int
    stop: int
    name: str = ""

    @property
    def nbytes(self) -> int:
        """Number of bytes."""
        return self.stop - self.start


@dataclass(frozen=True, slots=True)
class Chunk:
    """The part of the address space that is sent as one message and mixed as a whole.

    Attributes:
        index: position in its grid.
        unit: the segment (or part) it belongs to.
        start: first byte.
        stop: byte after the last.
        dtype: NumPy name of its elements.
    """

    index: int
    unit: int
    start: int
    stop: int
    dtype: str

    @property
    def nbytes(self) -> int:
        """Number of bytes."""
        return self.stop - self.start


@dataclass(frozen=True)
class ChunkGrid:
    """The chunks of one way to cut the buffer into units."""

    chunks: tuple[Chunk, ...]
    units: tuple[str, ...]

    @cached_property
    def by_unit(self) -> tuple[tuple[Chunk, ...], ...]:
        """The chunks of each unit, in order."""
        found: list[list[Chunk]] = [[] for _ in self.units]
        for chunk in self.chunks:
            found[chunk.unit].append(chunk)
        return tuple(tuple(chunks) for chunks in found)


@dataclass(frozen=True)
class Layout:
    """The address of every field, and the segments.

    Attributes:
        fields: the tensors, in the buffer's order.
        offsets: the first byte of each field.
        nbytes: bytes of the address space, padding included.
        segments: consecutive spans that cover it.
    """

    fields: tuple[Field, ...]
    offsets: tuple[int, ...]
    nbytes: int
    segments: tuple[Span, ...]

    @classmethod
    def blocks(cls, fields: Sequence[Field]) -> Layout:
        """One segment for each block, in the order in which blocks first appear."""
        if not fields:
            return cls((), (), 0, ())
        order = {name: i for i, name in enumerate(dict.fromkeys(f.block for f in fields))}
        ordered = sorted(fields, key=lambda f: (order[f.block], f.dtype))
        offsets, nbytes = _offsets(ordered)
        starts = [
            offsets[i] for i, f in enumerate(ordered) if not i or f.block != ordered[i - 1].block
        ]
        spans = zip(starts, [*starts[1:], nbytes], order, strict=True)
        return cls(tuple(ordered), offsets, nbytes, tuple(Span(*span) for span in spans))

    @classmethod
    def equal(cls, fields: Sequence[Field], count: int) -> Layout:
        """``count`` segments of equal size; their borders ignore those of tensors.

        Raises:
            ConfigError: if ``count`` is less than 1.
        """
        if count < 1:
            raise ConfigError(f"segments={count}: a model is cut into 1 segment or more.")
        ordered = sorted(fields, key=lambda f: f.dtype)
        offsets, nbytes = _offsets(ordered)
        cuts = even_cuts(nbytes, count)
        spans = tuple(Span(a, b, f"bytes{i}") for i, (a, b) in enumerate(pairwise(cuts)) if b > a)
        return cls(tuple(ordered), offsets, nbytes, spans)

    @cached_property
    def grains(self) -> tuple[tuple[int, int, str], ...]:
        """Ranges (start, stop, dtype): a large field each, or small neighbours of one dtype."""
        return self._grains(LARGE)

    def _grains(self, large: int) -> tuple[tuple[int, int, str], ...]:
        grains: list[tuple[int, int, str]] = []
        ends = (*self.offsets, self.nbytes)[1:]
        growing = False
        for field, start, stop in zip(self.fields, self.offsets, ends, strict=True):
            small = stop - start < large
            if growing and small and grains[-1][2] == field.dtype:
                grains[-1] = (grains[-1][0], stop, field.dtype)
            elif stop > start:
                grains.append((start, stop, field.dtype))
            growing = bool(grains) and small and stop - grains[-1][0] < CLUSTER
        return tuple(grains)

    def pieces(self, start: int, stop: int) -> Sequence[tuple[int, int, int]]:
        """The fields that have values in a range: the index of each, and the addresses there."""
        if (known := self._pieces.get((start, stop))) is not None:
            return known
        offsets, found = self.offsets, []
        for i in range(bisect_right(offsets, start) - 1, bisect_left(offsets, stop)):
            a, b = max(start, offsets[i]), min(stop, offsets[i] + self.fields[i].nbytes)
            if a < b:
                found.append((i, a, b))
        if len(self._pieces) < CACHED_RANGES:
            self._pieces[start, stop] = found
        return found

    @cached_property
    def _pieces(self) -> dict[tuple[int, int], Sequence[tuple[int, int, int]]]:
        return {}

    def share(self, ranks: int, index: int) -> Span:
        """The bytes that local rank ``index`` of a node of ``ranks`` ranks carries."""
        cuts = even_cuts(self.nbytes, ranks)
        return Span(cuts[index], cuts[index + 1])

    def ranges(self, ranks: int, *, striped: bool) -> int:
        """The number of equal ranges that the ranks of a node carry in turn.

        A rank with one range sends during a small part of backward only. With latency, TCP then
        begins every step with a slow start, so the ranks of a site have several.
        """
        each = min(STRIPES, self.nbytes // STRIPE) if striped and ranks > 1 else 1
        return ranks * max(each, 1)

    def segment_grid(self, node_sizes: Iterable[int], largest: int = LARGEST_MESSAGE) -> ChunkGrid:
        """The chunks of the segments.

        Args:
            node_sizes: the numbers of ranks that nodes have in this job.
            largest: bytes of the largest chunk.
        """
        return self._grid(self.segments, node_sizes, largest, self._grains(LARGE))

    def buckets(self, nbytes: int, *, joins_segments: bool) -> list[range]:
        """Return the fields of each bucket of about ``nbytes``, in which they travel together.

        Backward finishes the first layers last, and nothing hides their transfer. So a large first
        bucket is cut further, into parts that grow by the factor ``BUCKET_GROWTH``.

        Args:
            nbytes: a result of ``bucket_bytes``.
            joins_segments: whether a bucket may span several segments. It has one dtype.
        """
        count, edges = len(self.fields), (*self.offsets, self.nbytes)
        segments = [0 if joins_segments else self.segment_at(start) for start in self.offsets]
        tensors = [(f.nbytes, (f.dtype, s)) for f, s in zip(self.fields, segments, strict=True)]
        starts = bucket_starts(tensors, nbytes)
        end, head = min(starts[1:], default=count), MIN_BUCKET
        while 2 * head < edges[end] and (cut := bisect_left(edges, head)) < end:
            starts.append(cut)
            head *= BUCKET_GROWTH
        return [range(i, j) for i, j in pairwise(sorted({*starts, count}))]

    def bucket_grid(
        self,
        node_sizes: Iterable[int],
        largest: int,
        bucket: int,
        *,
        joins_segments: bool,
        cuts: Sequence[int] = (),
    ) -> ChunkGrid:
        """Return ``segment_grid`` with buckets of about so many bytes in place of grains.

        With ``joins_segments`` a chunk may span several segments, and belongs to the first.
        With ``cuts``, a bucket beyond ``largest`` is divided only at these ascending addresses,
        which are at most that far apart.
        """
        edges = (*self.offsets, self.nbytes)
        buckets = [
            (edges[fields.start], edges[fields.stop], self.fields[fields.start].dtype)
            for fields in self.buckets(bucket, joins_segments=joins_segments)
        ]
        spans = [Span(0, self.nbytes)] if joins_segments else self.segments
        chunks = self._grid(spans, node_sizes, largest, buckets, cuts).chunks
        return ChunkGrid(
            tuple(dataclasses.replace(c, unit=self.segment_at(c.start)) for c in chunks),
            tuple(segment.name for segment in self.segments),
        )

    def segment_at(self, address: int) -> int:
        """Return the index of the segment that holds an address."""
        return bisect_right(self.segments, address, key=attrgetter("start")) - 1

    def part_grid(
        self,
        parts: int,
        node_sizes: Iterable[int],
        large: int = LARGE,
        largest: int = LARGEST_MESSAGE,
        stripe: int | None = None,
        *,
        quantized: bool = False,
        edges: Sequence[int] = (),
    ) -> ChunkGrid:
        """The chunks of ``parts`` equal parts; part j is spread evenly over all shards.

        Each part has a piece in every shard of the largest node, so that all ranks of the node
        that reduces it take part. A field of ``large`` bytes shares no chunk with another, and
        its chunks are cut to about ``largest`` bytes.

        With ``stripe``, parts are interleaved in stripes of at most so many bytes, so that the
        gradients of any layers load all links. Two exact parts load both links anyway.

        If they are ``quantized``, small fields such as biases join the chunk before them. That
        saves a message each, and costs no copy, since the chunk is encoded anyway.

        ``edges`` take the place of equal cuts.
        """
        sizes = set(node_sizes)
        pieces = parts * max(sizes, default=1)
        is_striped = parts > 2 or quantized  # Collectives need each owner in each bucket.
        each = max(1, -(-self.nbytes // (pieces * stripe))) if stripe and is_striped else 1
        spans = [Span(a, b) for a, b in pairwise(edges or even_cuts(self.nbytes, pieces * each))]
        grid = self._grid(spans, sizes, LARGEST_MESSAGE, self._grains(large))
        # Alignment may make a stripe a little longer.
        cut = list(self._cut(grid.chunks, largest + ALIGN * (each > 1)))
        if quantized:
            borders = {border for ranks in sizes for border in even_cuts(self.nbytes, ranks)}
            cut = _with_small_ranges_joined(cut, borders)
        chunks = (Chunk(i, c.unit % parts, a, b, c.dtype) for i, (c, a, b) in enumerate(cut))
        return ChunkGrid(tuple(chunks), tuple(f"part {j}" for j in range(parts)))

    def _cut(self, chunks: Iterable[Chunk], largest: int) -> Iterator[tuple[Chunk, int, int]]:
        """Equal ranges of each chunk that lies in one field; no codec's block is cut."""
        for chunk in chunks:
            cuts = chunk.nbytes > largest and len(self.pieces(chunk.start, chunk.stop)) == 1
            count = -(-chunk.nbytes // largest) if cuts else 1
            size = -(-chunk.nbytes // (count * BLOCKS)) * BLOCKS
            for start in range(chunk.start, chunk.stop, size):
                yield chunk, start, min(start + size, chunk.stop)

    def _grid(
        self,
        spans: Sequence[Span],
        node_sizes: Iterable[int],
        largest: int,
        grains: Sequence[tuple[int, int, str]],
        allowed: Sequence[int] = (),
    ) -> ChunkGrid:
        grain_starts = [start for start, _, _ in grains]
        cuts = {0, self.nbytes, *grain_starts}
        for ranks in set(node_sizes):
            cuts.update(even_cuts(self.nbytes, ranks))
        chunks: list[Chunk] = []
        inner = sorted(cuts)
        for unit, span in enumerate(spans):
            own = {span.start, span.stop}
            own.update(inner[bisect_right(inner, span.start) : bisect_right(inner, span.stop)])
            edges = sorted(own)
            for a, b in pairwise(edges):
                dtype = grains[bisect_right(grain_starts, a) - 1][2]
                for start, stop in _divided(a, b, largest, allowed):
                    chunks.append(Chunk(len(chunks), unit, start, stop, dtype))
        return ChunkGrid(tuple(chunks), tuple(span.name for span in spans))


def _with_small_ranges_joined(
    ranges: Iterable[tuple[Chunk, int, int]], borders: Container[int]
) -> list[tuple[Chunk, int, int]]:
    """Join each range below ``LARGE`` to the one before, within a unit, a dtype and a shard."""
    found: list[tuple[Chunk, int, int]] = []
    for chunk, start, stop in ranges:
        if found and stop - start < LARGE and start not in borders:
            before, first, _ = found[-1]
            if (before.unit, before.dtype) == (chunk.unit, chunk.dtype):
                found[-1] = before, first, stop
                continue
        found.append((chunk, start, stop))
    return found


def _divided(
    start: int, stop: int, largest: int, allowed: Sequence[int]
) -> Iterator[tuple[int, int]]:
    """Yield ranges of up to ``largest`` bytes; they meet at ``allowed`` addresses, if any are."""
    while start + largest < stop:
        end = allowed[bisect_right(allowed, start + largest) - 1] if allowed else start + largest
        yield start, end
        start = end
    yield start, stop


def even_cuts(nbytes: int, count: int) -> tuple[int, ...]:
    """``count + 1`` offsets that cut ``nbytes`` into equal ranges, at multiples of ``ALIGN``.

    The last offset is ``nbytes`` itself; ranges of a small buffer may be empty.
    """
    return (*(i * nbytes // count // ALIGN * ALIGN for i in range(count)), nbytes)


def owner(chunk: Chunk, nbytes: int, ranks: int) -> int:
    """The local rank, of ``ranks``, whose share holds ``chunk`` of a buffer of ``nbytes``."""
    return bisect_right(even_cuts(nbytes, ranks), chunk.start, hi=ranks) - 1


def _offsets(fields: Sequence[Field]) -> tuple[tuple[int, ...], int]:
    """The aligned offset of every field, and the bytes of all."""
    offsets, end = [], 0
    for field in fields:
        offsets.append(end)
        end += -(-field.nbytes // ALIGN) * ALIGN
    return tuple(offsets), end
