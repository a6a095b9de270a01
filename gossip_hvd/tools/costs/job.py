"""A job whose costs are asked for: its nodes, its model, its computation."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from gossip_hvd.auto.rule import LATE_WAIT
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.errors import ConfigError

NODES, RANKS = 100_000, 1024
"""The most nodes, and ranks of a node, that commands and files may name."""

SAMPLE = 48
"""The most segments whose rounds are planned for a prediction."""


@dataclass(frozen=True)
class Job:
    """Nodes of equal size that train one model.

    Attributes:
        nodes: the number of nodes.
        ranks: the number of ranks of each node.
        layout: the model's tensors, all of one dtype, and its segments.
        compute: seconds of forward, backward and the optimizer's step, the node's own all-reduce
            included.
        largest: bytes of the largest message with weights between nodes.
        late: the probability that a node is late in a step, and by how many seconds.
        pcie: bytes per second between a rank's GPU and its host, each way; None without GPUs.
        sites: if the nodes are sites, the machines of each, and ``ranks`` are those of the
            smallest; see ``in_sites``.

    Example:
        >>> from gossip_hvd.costs import Job
        >>> Job.of(nodes=64, ranks=8, nbytes=350_000_000, compute=0.12).nodes
        64
    """

    nodes: int
    ranks: int
    layout: Layout
    compute: float
    largest: int = 1 << 18
    late: tuple[float, float] = (0.0, 0.0)
    pcie: float | None = None
    sites: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        if self.nodes < 1 or self.ranks < 1:
            raise ConfigError(
                f"{self.nodes} nodes of {self.ranks} ranks: expected 1 or more of both."
            )
        if self.pcie is not None and not self.pcie > 0:
            raise ConfigError(f"pcie={self.pcie}: expected bytes per second above 0, or None.")
        if not (0 <= self.late[0] <= 1 and self.late[1] >= 0 and self.compute >= 0):
            raise ConfigError(
                f"compute={self.compute}, late={self.late}: expected seconds of 0 or more, and a "
                "probability from 0 to 1."
            )

    @classmethod
    def of(
        cls, nodes: int, ranks: int, nbytes: int, compute: float, segments: int = 16, **rest: object
    ) -> Job:
        """A job whose model has ``nbytes`` bytes of float32 weights in equal segments."""
        if nbytes < 4:
            raise ConfigError(f"a model of {nbytes} bytes: expected 4 or more.")
        layout = Layout.equal([Field("weights", "float32", nbytes // 4, 4)], segments)
        return cls(nodes, ranks, layout, compute, **rest)  # type: ignore[arg-type]

    def among(self, nodes: int) -> Job:
        """The same job with another number of nodes."""
        return replace(self, nodes=nodes)

    @property
    def has_late_nodes(self) -> bool:
        """Whether a barrier would wait so long for them that fewer peers may pay."""
        chance, delay = self.late
        return delay * (1 - (1 - chance) ** self.nodes) > LATE_WAIT * self.compute

    def in_one_segment(self) -> Job:
        """The same job with ``segments="one"``."""
        return replace(self, layout=Layout.equal(self.layout.fields, 1))

    @property
    def local(self) -> int:
        """The ranks of one machine."""
        return self.ranks // min(self.sites, default=1)

    @property
    def dtype(self) -> str:
        """The model's dtype, as NumPy names it."""
        return self.layout.fields[0].dtype

    @property
    def itemsize(self) -> int:
        """Bytes of one weight."""
        return self.layout.fields[0].itemsize

    @cached_property
    def segments(self) -> tuple[tuple[int, int], ...]:
        """Bytes of each segment, and the messages in which one node sends it."""
        uncut = self.layout.segment_grid({self.ranks}, max(1, self.layout.nbytes)).by_unit
        sizes = [[cell.nbytes for cell in unit] for unit in uncut]
        return tuple((sum(some), sum(-(-n // self.largest) for n in some)) for some in sizes)


class _Sampled(Job):
    """A job in which segment j also stands for j + SAMPLE, j + 2 SAMPLE, and so on."""

    @cached_property
    def segments(self) -> tuple[tuple[int, int], ...]:
        every = super().segments
        groups = (every[first::SAMPLE] for first in range(min(SAMPLE, len(every))))
        return tuple((sum(n for n, _ in some), sum(n for _, n in some)) for some in groups)


@lru_cache(maxsize=16)
def sampled(job: Job, largest: int) -> Job:
    """The job for plans of at most ``SAMPLE`` segments, with all its bytes and messages."""
    return _Sampled(job.nodes, job.ranks, job.layout, job.compute, largest, job.late, job.pcie)
