"""The numbers of a cluster, and how long an exchange between its nodes takes."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from gossip_hvd.engine.arithmetic.chunks import NARROW
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.loads import Load
from gossip_hvd.transport import FAR
from gossip_hvd.transport.mpi.tuning import CONNECTIONS

PAYLOAD = 0.94
"""The part of a link's bits that carries data: the rest is headers of Ethernet, IP and TCP."""

TCP_WINDOW = 3e6
"""Bytes that one TCP connection carries in a round trip, with Linux's default buffers."""

NARROWING = 1e8
"""Values a second that a core is assumed to quantize, decode and add in an all-reduce."""

QUANTIZED_GOSSIP = 3e8
"""Values a second that a core quantizes, decodes and mixes in gossip; a running job measures it."""

COPYING = 5e9
"""Bytes a second that a core is assumed to copy between a message and pinned memory."""

SELECTING = 2e8
"""Values a second that a core selects from and merges in a sparse sum, while its step waits."""

LEADING = 5e8
"""Weights a second from which a core removes the sparse recipe's lead and adds the next one."""

SOURCES, LONGER = (1, 3, 5), (1.0, 1.08, 1.33)
"""How many times longer an exchange with so many nodes at once takes than with one.

Measured with 4 and 8 hosts (tests/analysis/measured_steps.json): a round
lasts as long as its slowest part. More than five sources were not measured, and count as five.
"""


@dataclass(frozen=True)
class Speeds:
    """How fast a cluster is while all nodes exchange at the same time.

    Attributes:
        bandwidth: bytes per second that a node sends, and at the same time receives.
        latency: seconds that a small message takes from one node to another.
        mixing: bytes per second that a rank mixes or copies while all ranks do.
        message: seconds of processor time in which a rank sends, receives or mixes one cell, beside
            the time for its bytes.
        site: if the nodes are sites, the speeds between the machines of one; then ``bandwidth`` and
            ``latency`` are those of the uplinks.

    The defaults of ``mixing`` and ``message`` are for a rank with a processor core of its own. They
    fit the recorded results of the testbed.

    Example:
        >>> from gossip_hvd.costs import Speeds
        >>> Speeds.of_link(25e9, latency=30e-6).bandwidth  # 25 Gbit/s
        2937500000.0
    """

    bandwidth: float
    latency: float = 5e-5
    mixing: float = 3e9
    message: float = 5e-5
    site: Speeds | None = None

    @classmethod
    def of_link(cls, bits: float, latency: float = 5e-5, site: Speeds | None = None) -> Speeds:
        """The speeds of nodes whose links carry ``bits`` per second in each direction."""
        return cls(bits / 8 * PAYLOAD, latency, site=site)

    @property
    def far(self) -> bool:
        """Whether the first bytes of a stage are sent without waiting for their request."""
        return 2 * self.latency >= FAR


def transfer_seconds(load: Load, job: Job, speeds: Speeds, wire_dtype: str | None = None) -> float:
    """Seconds that the bytes of a stage need on the link, if no processor delays them.

    Args:
        load: what a node moves in the stage.
        job: gives the dtype of the weights.
        speeds: of the cluster.
        wire_dtype: the dtype to which values are rounded on the wire, or None.
    """
    moved = load.on_wire(max(load.sent, load.received), job, wire_dtype)
    waits = 1.0 if load.exact else float(np.interp(load.sources, SOURCES, LONGER))
    windows = moved / (CONNECTIONS * TCP_WINDOW * job.ranks * max(1, load.sources))
    bandwidth = speeds.bandwidth
    if job.sites and speeds.site:  # Each machine's part also passes through its own link.
        bandwidth = min(bandwidth, min(job.sites) * speeds.site.bandwidth)
    return max(moved / bandwidth * waits, windows * 2 * speeds.latency)


def latency_seconds(load: Load, speeds: Speeds, wire_dtype: str | None = None) -> float:
    """Seconds that a stage waits for messages to cross the link, beside the time of their bytes.

    The data cross it once. Between near nodes their request does so before; on a quantized wire the
    receiver's answer does so afterwards.
    """
    answered = wire_dtype in NARROW and not load.exact
    return speeds.latency * (2 if answered or not speeds.far else 1)


def exchange_seconds(load: Load, job: Job, speeds: Speeds) -> float:
    """Seconds of processor time in which each rank sends and receives its share of a stage."""
    return 2 * load.messages / job.ranks * speeds.message


def quantizing_seconds(load: Load, job: Job, wire_dtype: str | None) -> float:
    """Seconds of processor time in which each rank encodes and decodes its shard of a stage."""
    values = load.received / job.itemsize / job.ranks
    if load.bits:
        return values / NARROWING
    if wire_dtype not in NARROW or load.exact:
        return 0.0
    if job.pcie is None:
        return values / QUANTIZED_GOSSIP
    # A GPU quantizes gossip by itself, and the host copies each message once at each end.
    return load.on_wire(load.touched + load.received, job, wire_dtype) / job.ranks / COPYING


def merge_seconds(load: Load, job: Job, speeds: Speeds) -> float:
    """Seconds of processor time in which each rank mixes its share and gets the others' shares.

    It mixes C cells, sends each to its L − 1 siblings, and receives as many from each of them.
    """
    cells, siblings = load.cells / job.ranks, job.ranks - 1
    selecting = 0.0
    if load.sparse and job.pcie is None:  # A GPU selects by itself.
        selecting = load.touched / job.itemsize / job.ranks / SELECTING
    return cells * (1 + 2 * siblings) * speeds.message + load.touched / speeds.mixing + selecting


def lead_seconds(job: Job) -> float:
    """Seconds of a step in which each rank moves all its weights by a lead; none on a GPU."""
    return job.layout.nbytes / job.itemsize / LEADING if job.pcie is None else 0.0


def gather_seconds(load: Load, job: Job, speeds: Speeds) -> float:
    """Seconds in which each rank of a site receives the shards of all its other machines."""
    if not (job.sites and speeds.site) or (most := max(job.sites)) == 1:
        return 0.0
    gathered = job.local * load.touched * (most - 1) / most
    return gathered / speeds.site.bandwidth + speeds.site.latency
