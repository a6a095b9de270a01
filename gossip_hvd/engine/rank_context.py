"""What one rank brings to every flight: its place among the nodes, its wire, its values."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from dataclasses import InitVar, dataclass, field, replace
from functools import partial
from typing import Any

from gossip_hvd.allreduce.compaction import Route
from gossip_hvd.allreduce.reducer import AllReducer
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.buffer.layout import (
    FEWEST_BUCKETS,
    LARGE,
    LARGEST_MESSAGE,
    Chunk,
    ChunkGrid,
    Layout,
    Span,
    owner,
)
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.turns import turn_grid
from gossip_hvd.compression.codec import Codec
from gossip_hvd.compression.relative import Distances
from gossip_hvd.compression.rows import RowGrid
from gossip_hvd.engine.arithmetic.chunks import (
    Buffers,
    ChunkFormat,
    largest_chunk,
    mean_codec,
    narrow_slots,
    on_wire,
)
from gossip_hvd.engine.flights.late_sends import LateSends
from gossip_hvd.engine.flights.shard_votes import ShardVotes
from gossip_hvd.engine.not_finite import NotFiniteGradients
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import Round, Stage
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Wire
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.traffic import Traffic

JOINED = "joined segments"
"""The grid of a stage whose segments all have the same peers, so that they can share messages."""


@dataclass
class RankContext:
    """One rank's place, wire and values.

    Args:
        memory: the payload slots; see ``Values``.

    Attributes:
        cluster: all nodes.
        rank: this rank, in the world.
        layout: of the address space.
        wire: to the other ranks.
        wire_dtype: how values are rounded on the wire, or None.
        largest: bytes of the largest chunk, as its weights travel.
        asking: limits what this rank requests at once.
        sending: limits what it sends at once of what others have requested.
        nan_policy: one of ``applying.NAN_POLICIES``.
        record: the last events.
        bucket: bytes up to which neighbouring fields share a chunk; 0 for the layout's grains.
            Only for methods that can send predictions; ignored under ``nan_policy="skip"``.
        batch: the most bytes that a fast link gets in one piece; see ``job/batching.py``.
        fp16: whether an exact mean of gradients travels as float16.
        sharded: for a sharded model, the nodes with all their ranks; ``cluster`` then has the one
            rank of each that holds the same shards as this one.
        striped: whether the ranks of a site carry several ranges each; see ``Layout.ranges``.
        sliced: whether nodes may reduce-scatter their gradients; see ``allreduce/slices.py``.
        shard_votes: those of all views, if rounds may be dropped; otherwise None.
        report_transfer: shows the user a transfer's name, its bytes so far and all its bytes.
        drift_correction: the rules of that option; none if it is off.
        node: this rank's node.
        index: its place in the node.
        ranks: the number of ranks in the node.
        siblings: the other ranks of the node.
        spread: whether they are on several machines.
        uplink_ranks: how many ranks share this rank's uplink; 1 without sites.
        shard: the ranges of addresses that this rank carries, in order.
        values: the payload slots and the method's own arrays.
        buffers: memory for as many flights as may be under way.
        late_sends: what an earlier round has yet to send to a late receiver.
        all_reducer: keeps what the all-reduces of gradients need.
        not_finite: when the gradients have ceased to be finite.
        rms: by which a normalized all-reduce divides the gradients.
        compact_sizes: see ``Compaction``.
        rows: those in which a relative codec quantizes the model.
        distances: how far apart nodes are; empty unless the wire has 8 bits or less.
    """

    cluster: Cluster
    rank: int
    layout: Layout
    wire: Wire
    memory: InitVar[Memory]
    wire_dtype: str | None = None
    largest: int = LARGEST_MESSAGE
    asking: Traffic = field(default_factory=Traffic)
    sending: Traffic = field(default_factory=Traffic)
    nan_policy: str = "raise"
    record: Recorder = field(default_factory=Recorder)
    fp16: bool = False
    sharded: Cluster | None = None
    striped: bool = True
    sliced: bool = False
    shard_votes: ShardVotes | None = None
    report_transfer: Callable[[str, int, int], None] = lambda what, done, total: None
    bucket: int = 0
    batch: int = 0
    drift_correction: DriftCorrection = field(default_factory=DriftCorrection)

    def __post_init__(self, memory: Memory) -> None:
        sizes = self.cluster.node_sizes
        self.node = self.cluster.node_of(self.rank)
        self.index = self.cluster.node_rank(self.rank)
        self.ranks = sizes[self.node]
        self.siblings = [r for r in self.cluster.nodes[self.node] if r != self.rank]
        self.spread = len(self.cluster.machine_of(self.rank)) < self.ranks
        whole = self.sharded or self.cluster
        self.uplink_ranks = whole.node_sizes[self.node] if whole.machines else 1
        striped = self.striped and bool(self.cluster.machines)
        ranges = {ranks: self.layout.ranges(ranks, striped=striped) for ranks in set(sizes)}
        self._ranges = ranges
        self.shard = self.shard_of(self.rank)
        self.values = Values(memory, self.layout, self.shard)
        self.buffers, self.late_sends = [Buffers()], LateSends()
        self.all_reducer = AllReducer(self.layout, self.cluster, self.rank, ranges, self.sliced)
        self.rms = RunningRms(self.layout, self.shard)
        self.not_finite = NotFiniteGradients()
        self.compact_sizes: dict[Route, int] = {}
        self._carried: dict[tuple[str, int, str, str, str | Codec | None], list[ChunkFormat]] = {}
        self.sending.use_estimator_of(self.asking)
        dtypes = {field.dtype for field in self.layout.fields}
        most = min(
            (largest_chunk(self.largest, dtype, self.wire_dtype) for dtype in dtypes),
            default=self.largest,
        )
        counts = ranges.values()
        bucket = 0 if self.nan_policy == "skip" else self.bucket  # It leaves out whole chunks.
        in_grains, narrow = self.layout.segment_grid(counts, most), narrow_slots(self.wire_dtype)
        self.rows = RowGrid(self.layout, in_grains.chunks)
        cuts = self.rows.cuts if narrow else ()
        in_buckets = partial(self.layout.bucket_grid, counts, most, bucket, cuts=cuts)
        self._grids = {
            "segments": in_buckets(joins_segments=False) if bucket else in_grains,
            "parts": self.layout.part_grid(len(sizes), counts, max(LARGE, bucket)),
        }
        if bucket and len(self.layout.segments) > FEWEST_BUCKETS:
            self._grids[JOINED] = in_buckets(joins_segments=True)
        self._owners = {name: self._owners_of(grid) for name, grid in self._grids.items()}

        units = range(len(self.layout.segments))
        chunks = (chunk for unit in units for chunk in self.chunks("segments", unit))
        self.distances = Distances(self.rows, chunks, narrow)

    def _owners_of(self, grid: ChunkGrid) -> dict[int, list[int]]:
        """By the size of a node, the place of the rank that carries each chunk."""
        return {
            ranks: [owner(chunk, self.layout.nbytes, count) % ranks for chunk in grid.chunks]
            for ranks, count in self._ranges.items()
        }

    @property
    def nodes(self) -> tuple[tuple[int, ...], ...]:
        """All ranks of every node, whichever shards they hold."""
        return (self.sharded or self.cluster).nodes

    def shard_of(self, rank: int) -> list[Span]:
        """Return the ranges of addresses that a rank of this node carries, in order."""
        count, first = self._ranges[self.ranks], self.cluster.node_rank(rank)
        return [self.layout.share(count, i) for i in range(first, count, self.ranks)]

    def recut(self, **changes: Any) -> RankContext:
        """This context with another ``wire_dtype``, or other chunks; nothing may be in flight."""
        if all(getattr(self, name) == value for name, value in changes.items()):
            return self
        ctx = replace(self, memory=self.values.memory, **changes)
        ctx.values, ctx.buffers = self.values, [Buffers() for _ in self.buffers]
        ctx.late_sends, ctx.rms, ctx.compact_sizes = self.late_sends, self.rms, self.compact_sizes
        return ctx

    def with_ranks_as_nodes(self) -> RankContext:
        """This context for a mean of weights that may differ inside a node."""
        if max(map(len, self.cluster.nodes)) == 1:
            return self
        ranks = Cluster(tuple((rank,) for node in self.cluster.nodes for rank in node))
        return RankContext(
            ranks, self.rank, self.layout, self.wire, self.values.memory, record=self.record
        )

    def on(self, memory: Memory) -> RankContext:
        """This context with other values of the same layout."""
        ctx = copy(self)
        ctx.values = Values(memory, self.layout, self.shard)
        return ctx

    @contextmanager
    def showing_transfer(self, what: str, total: int) -> Iterator[Callable[[int], None]]:
        """Show a transfer of so many bytes while it lasts; yields a function for those done."""
        self.report_transfer(what, 0, total)
        try:
            yield lambda done: self.report_transfer(what, max(0, min(done, total - 1)), total)
        except BaseException:  # A fault-tolerant job has dropped it, or it has failed.
            self.report_transfer(what, 0, 0)
            raise
        self.report_transfer(what, total, total)

    def with_joined_segments(self, plan: Round) -> Round:
        """Return the round on the grid ``JOINED`` if its segments have equal transfers.

        The caller must know that this holds on all nodes, or on none.
        """
        kinds = [(stage.grid, stage.rule, stage.codec_name) for stage in plan.stages]
        if JOINED not in self._grids or kinds != [("segments", "mix", None)]:
            return plan
        (stage,) = plan.stages
        for transfers in (stage.sends, stage.receives):
            by_segment: list[list[object]] = [[] for _ in self.layout.segments]
            for transfer in transfers:
                by_segment[transfer.unit].append((transfer.peer, transfer.weight, transfer.slot))
            if by_segment.count(by_segment[0]) < len(by_segment):
                return plan
        return replace(plan, stages=(replace(stage, grid=JOINED),))

    def grid(self, name: str) -> ChunkGrid:
        """The chunks of a ``Stage.grid`` that has been ``carried``, or of segments or parts."""
        return self._grids[name]

    def holder(self, grid: str, chunk: Chunk, node: int) -> int:
        """The world rank in ``node`` whose share holds ``chunk``."""
        ranks = self.cluster.nodes[node]
        return ranks[self._owners[grid][len(ranks)][chunk.index]]

    def chunks(self, grid: str, unit: int) -> Iterable[Chunk]:
        """The chunks of a unit that this rank carries."""
        owners = self._owners[grid][self.ranks]
        return (c for c in self._grids[grid].by_unit[unit] if owners[c.index] == self.index)

    def carried(self, stage: Stage, unit: int, slot: str) -> list[ChunkFormat]:
        """The same chunks, as one of their slots travels in a stage."""
        if stage.grid not in self._grids:
            grid = turn_grid(self.layout, stage.turns, len(self.nodes), self._ranges.values())
            self._grids[stage.grid], self._owners[stage.grid] = grid, self._owners_of(grid)
        key = stage.grid, unit, stage.rule, slot, stage.codec_name
        if key not in self._carried:
            self._carried[key] = [
                ChunkFormat(chunk, codec, in_mean=True)
                if (codec := mean_codec(stage.codec_name, [chunk], self.layout))
                else self.on_wire(chunk, stage.rule, slot)
                for chunk in self.chunks(stage.grid, unit)
            ]
        return self._carried[key]

    def on_wire(self, chunk: Chunk, rule: str, slot: str) -> ChunkFormat:
        """One slot of the chunk as it travels; exact means are never rounded on the wire."""
        return on_wire(chunk, slot, self.wire_dtype if rule == "mix" else None, self.rows)
