"""Cuts a model's gradients into parts and buckets, and says which rank sends each part.

Each part has one *owner*, the node that averages it. The owners take turns along the model, so
that the gradients of any layers load all links. In every node one rank *carries* the part: it
sends and receives the part's messages. A bucket is a run of parts that a GPU handles in one kernel.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from itertools import accumulate, chain, pairwise
from operator import mul
from typing import NamedTuple

from gossip_hvd.allreduce.parts import Part, travels_exactly
from gossip_hvd.allreduce.slices import cut_at_slices, places_of
from gossip_hvd.buffer.layout import ALIGN, LARGE, Chunk, ChunkGrid, Layout, owner
from gossip_hvd.compression.codec import Codec
from gossip_hvd.topology.nodes import Cluster

SMALLEST_PART, PARTS = 1 << 20, 64
"""A large tensor is cut into parts of a 64th of the model, but of at least so many bytes. Each
part costs time in Python, and the mean of a large one leaves late."""

LARGE_IF_QUANTIZED = 1 << 20
"""Bytes from which a tensor has quantized parts of its own. Exact ones are cut at smaller tensors
too, since a message that lies in one tensor is sent without a copy."""

EXACT_OVER_QUANTIZED = 13
"""A value that travels exactly takes at most so many times the bytes of one in five levels."""

BUCKET = 32 << 20
"""The most bytes of gradients in a bucket, unless it is one larger part."""


def part_bytes(layout: Layout) -> int:
    """Return the bytes of gradients to which a large tensor is cut."""
    return max(SMALLEST_PART, layout.nbytes // PARTS)


def cut_into_parts(
    layout: Layout, nodes: int, ranges: Collection[int], *, quantized: bool
) -> ChunkGrid:
    """Return the parts' addresses; ``ranges`` has ``Layout.ranges`` of each size of a node."""
    large, largest = LARGE_IF_QUANTIZED if quantized else LARGE, part_bytes(layout)
    has_one_range_each = max(ranges) == 1 and 0 < layout.nbytes <= nodes * largest
    edges = _edges_of_equal_messages(layout, nodes) if quantized and has_one_range_each else ()
    return layout.part_grid(
        nodes, ranges, large, largest, largest, quantized=quantized, edges=edges
    )


def _edges_of_equal_messages(layout: Layout, parts: int) -> list[int]:
    """Return the cuts at which quantized parts take about equally many bytes on the wire.

    The owner of a part receives and sends it once for each other node. So in a small model, the
    link of the node that owns the vectors would decide the time of a step.
    """
    factors = [EXACT_OVER_QUANTIZED if travels_exactly(one) else 1 for one in layout.fields]
    sizes = [stop - start for start, stop in pairwise([*layout.offsets, layout.nbytes])]
    before = [*accumulate(map(mul, factors, sizes), initial=0)]
    edges = []
    for load in (i * before[-1] // parts for i in range(parts)):
        field = bisect_right(before, load) - 1
        address = layout.offsets[field] + (load - before[field]) // factors[field]
        edges.append(address // ALIGN * ALIGN)
    return [*edges, layout.nbytes]


class Cycle(NamedTuple):
    """A bucket for collectives: a run of parts of which every node owns about as many bytes.

    Attributes:
        blocks: for each node, the byte at which the message of each of its parts begins.
        block_bytes: of the largest block, to which all are padded.
    """

    blocks: list[dict[int, int]]
    block_bytes: int

    @property
    def parts(self) -> Iterable[int]:
        """Those of all nodes."""
        return chain.from_iterable(self.blocks)

    @property
    def sent_bytes(self) -> int:
        """What each node sends in the all-to-all and the all-gather together."""
        return 2 * (len(self.blocks) - 1) * self.block_bytes


class Buckets:
    """The parts of one model under one pair of codecs, as one rank sees them; all are by index.

    Args:
        layout: of the model.
        cluster: the nodes.
        rank: this rank.
        ranges: by the size of a node, the number of equal ranges that its ranks carry in turn.
        codecs: of the nodes' gradients and of their mean; None for exact values.
        harmed: the tensors that travel exactly although they are large.
        sliced: whether the ranks of a node carry the slices of large tensors; see ``slices.py``.

    Attributes:
        grid: the addresses of all parts.
        terms: each part as a node sends it to the owner.
        means: each part as the owner sends it back.
        node: this rank's.
        others: the other nodes, in the order in which their terms are added.
        siblings: the other ranks of this node.
        carried: the parts that this rank carries.
        owned: those of them that it averages.
        is_quantized: whether some part is.
        is_spread: whether the ranks of this node are on several machines.
        shares_means: whether the ranks of a node pass the means to each other as messages, and each
            decodes all. If not, the caller must gather the decoded values, which are no larger.
        decoded: the parts that this rank decodes.
    """

    def __init__(
        self,
        layout: Layout,
        cluster: Cluster,
        rank: int,
        ranges: Mapping[int, int],
        codecs: tuple[Codec | None, Codec | None],
        harmed: frozenset[int] = frozenset(),
        *,
        sliced: bool = False,
    ) -> None:
        self.harmed = harmed
        self.layout, self.cluster, self.rank, self.codecs = layout, cluster, rank, codecs
        (there, back), nodes = codecs, len(cluster.nodes)
        quantizes = there is not None and there.dtype is None
        self.grid = cut_into_parts(layout, nodes, ranges.values(), quantized=quantizes)
        if sliced:
            self.grid = cut_at_slices(self.grid, layout, ranges)
        chunks = self.grid.chunks
        self.terms = [Part.of(layout, chunk, there, harmed) for chunk in chunks]
        self.means = (
            self.terms if back is there else [Part.of(layout, c, back, harmed) for c in chunks]
        )
        self._places = {
            size: places_of(chunks, layout, size)
            if sliced
            else [owner(chunk, layout.nbytes, count) % size for chunk in chunks]
            for size, count in ranges.items()
        }
        self.node = cluster.node_of(rank)
        self.others = [node for node in range(nodes) if node != self.node]
        self.siblings = [one for one in cluster.nodes[self.node] if one != rank]
        self.carried = [i for i in range(len(chunks)) if self.carrier(i, self.node) == rank]
        self.owned = {i for i in self.carried if chunks[i].unit == self.node}
        self.is_quantized = any(part.is_quantized for part in self.terms)
        # Between the machines of a site, the messages are worth their memory: they travel early.
        self.is_spread = len(cluster.machine_of(rank)) <= len(self.siblings)
        self.shares_means = bool(self.siblings) and (quantizes or self.is_spread)
        self.decoded = [*range(len(chunks))] if self.shares_means else self.carried

    def carrier(self, index: int, node: int) -> int:
        """Return the rank that carries a part in a node."""
        ranks = self.cluster.nodes[node]
        return ranks[self._places[len(ranks)][index]]

    def chunks(self, indices: Iterable[int]) -> list[Chunk]:
        """Return the addresses of these parts."""
        return [self.grid.chunks[index] for index in indices]

    def fields(self, indices: Collection[int]) -> list[int]:
        """Return the tensors that have values in these parts."""
        return sorted({piece.field for index in indices for piece in self.terms[index].pieces})

    def edges(self, indices: Iterable[int]) -> list[int]:
        """Return where the messages of these parts begin in one buffer, and its bytes."""
        sizes = (self.means[index].nbytes for index in indices)
        return [*accumulate((n + -n % ALIGN for n in sizes), initial=0)]

    @property
    def has_one_part_a_node(self) -> bool:
        """Whether the model is so small that no node owns more than the bytes of one part."""
        return self.layout.nbytes <= len(self.cluster.nodes) * part_bytes(self.layout)

    @cached_property
    def scratch_bytes(self) -> int:
        """Those that a GPU needs for the messages and terms of any bucket, and for its tables."""
        messages, terms = [0], [0]
        for bucket in self.in_buckets():
            messages.append(sum(self.means[index].nbytes for index in bucket))
            terms.append(sum(self.terms[index].nbytes for index in self.owned.intersection(bucket)))
        return max(messages) + len(self.others) * max(terms) + self.layout.nbytes // 64

    def in_buckets(self) -> list[list[int]]:
        """Group the parts that this rank decodes into buckets of one dtype, each in order."""
        found: list[list[int]] = []
        filling: dict[str, tuple[list[int], int]] = {}
        for chunk in self.chunks(self.decoded):
            bucket, room = filling.get(chunk.dtype, ([], 0))
            if chunk.nbytes > room:
                found.append(bucket := [])
                room = self._bucket_bytes
            bucket.append(chunk.index)
            filling[chunk.dtype] = bucket, room - chunk.nbytes
        return found

    @property
    def _bucket_bytes(self) -> int:
        return min(BUCKET, max(BUCKET // 4, self.layout.nbytes // 8))

    @cached_property
    def cycles(self) -> list[Cycle]:
        """The buckets for collectives; none unless parts are quantized, and rank j is node j.

        Two communicators of NCCL may deadlock if ranks launch on them in different orders. So nodes
        of several ranks, which reduce during backward too, use none between them. Nor do so
        many nodes that a model has fewer than four cycles, since little would overlap.
        """
        nodes = self.cluster.nodes
        are_single = all(ranks == (j,) for j, ranks in enumerate(nodes))
        if not (self.is_quantized and are_single and 4 * len(nodes) <= PARTS):
            return []
        groups: dict[tuple[int, str], list[list[int]]] = {}
        start = owner_before = 0
        for chunk in self.grid.chunks:
            if chunk.unit < owner_before and chunk.start - start >= self._bucket_bytes // 2:
                start = chunk.start
            owner_before = chunk.unit
            by_owner = groups.setdefault((start, chunk.dtype), [[] for _ in nodes])
            by_owner[chunk.unit].append(chunk.index)
        return [self._cycle(by_owner) for by_owner in groups.values()]

    @cached_property
    def bytes_of_terms(self) -> float:
        """What a node sends in the all-to-all, on average."""
        return sum(part.nbytes for part in self.terms) * len(self.others) / (len(self.others) + 1)

    @cached_property
    def bytes_of_means(self) -> int:
        """Of all messages that this rank decodes."""
        return self.edges(self.decoded)[-1]

    def _cycle(self, by_owner: list[list[int]]) -> Cycle:
        edges = [*map(self.edges, by_owner)]
        blocks = [dict(zip(*pair, strict=False)) for pair in zip(by_owner, edges, strict=True)]
        return Cycle(blocks, max(ends[-1] for ends in edges))
