"""A job whose costs are asked for: its nodes, its model, its computation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from gossip_hvd.auto.step_times.step_time import after_first_gradient, exposed
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.costs.speeds import Speeds

NODES, RANKS = 100_000, 1024
"""The most nodes, and ranks of a node, that commands and files may name."""


@dataclass(frozen=True)
class Job:
    """Nodes of equal size that train one model.

    Attributes:
        nodes: the number of nodes.
        ranks: the number of ranks of each node.
        layout: the model's tensors, all of one dtype, and its segments.
        compute: seconds of forward, backward and the optimizer's step, the node's own all-reduce
            included.
        pcie: bytes per second between a rank's GPU and its host, each way; None without GPUs.
        sites: if the nodes are sites, the machines of each, and ``ranks`` are those of the
            smallest; see ``in_sites``.
        keras: whether it is Keras on TensorFlow, whose tensors are copied and encoded by the CPU.

    Example:
        >>> from gossip_hvd.costs import Job
        >>> Job.of(nodes=64, ranks=8, nbytes=350_000_000, compute=0.12).nodes
        64
    """

    nodes: int
    ranks: int
    layout: Layout
    compute: float
    pcie: float | None = None
    sites: tuple[int, ...] = ()
    keras: bool = False

    def __post_init__(self) -> None:
        if self.nodes < 1 or self.ranks < 1:
            raise ConfigError(
                f"{self.nodes} nodes of {self.ranks} ranks: expected 1 or more of both."
            )
        if self.pcie is not None and not self.pcie > 0:
            raise ConfigError(f"pcie={self.pcie}: expected bytes per second above 0, or None.")
        if not self.compute >= 0:
            raise ConfigError(f"compute={self.compute}: expected seconds of 0 or more.")

    @classmethod
    def of(
        cls, nodes: int, ranks: int, nbytes: int, compute: float, segments: int = 16, **rest: Any
    ) -> Job:
        """A job whose model has ``nbytes`` bytes of float32 weights in equal segments."""
        if nbytes < 4:
            raise ConfigError(f"a model of {nbytes} bytes: expected 4 or more.")
        layout = Layout.equal([Field("weights", "float32", nbytes // 4, 4)], segments)
        return cls(nodes, ranks, layout, compute, **rest)

    def among(self, nodes: int) -> Job:
        """Return the same job with another number of nodes."""
        return replace(self, nodes=nodes)

    @property
    def local(self) -> int:
        """The ranks of one machine; with sites, a node has those of several."""
        return self.ranks // min(self.sites, default=1)

    @property
    def dtype(self) -> str:
        """The model's dtype, as NumPy names it."""
        return self.layout.fields[0].dtype

    @property
    def weights(self) -> float:
        """How many the model has."""
        return self.layout.nbytes / self.layout.fields[0].itemsize


def in_sites(job: Job, sites: Sequence[int], speeds: Speeds) -> Job:
    """The same job with its machines in sites, each of which is one node behind its uplink.

    The machines of a site first average their gradients in a ring. The part of that which backward
    does not hide is added to the job's computation.

    Args:
        job: its nodes are the machines, and it computes for as long as one of them alone.
        sites: the number of machines of each site.
        speeds: of the uplinks, with those inside a site as ``site``.

    Returns:
        The job whose nodes are the sites.

    Raises:
        ConfigError: if the sites do not have the job's machines, or ``speeds`` has no ``site``.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, in_sites, predict
        >>> from gossip_hvd.methods import Crossover
        >>> speeds = Speeds.of_link(200e6, latency=0.01, site=Speeds.of_link(10e9))
        >>> job = Job.of(nodes=8, ranks=1, nbytes=34_000_000, compute=1.0)
        >>> round(predict(Crossover(), in_sites(job, (3, 5), speeds), speeds).seconds, 1)
        2.5
    """
    if job.sites or sum(sites) != job.nodes or min(sites) < 1:
        raise ConfigError(f"sites={sites!r:.50}: expected a division of {job.nodes} machines.")
    if speeds.site is None:
        raise ConfigError("in_sites: the speeds lack `site`, those of the links inside a site.")
    most = max(sites)
    ring = 2 * (most - 1) / most * job.layout.nbytes / speeds.site.bandwidth
    waits = exposed(ring, 2 * (most - 1) * speeds.site.latency, after_first_gradient(job.compute))
    return replace(
        job,
        nodes=len(sites),
        ranks=job.ranks * min(sites),
        compute=job.compute + waits,
        sites=tuple(sites),
    )
