"""The speeds of a cluster's links and processors."""

from __future__ import annotations

from dataclasses import dataclass

PAYLOAD = 0.94
"""The part of a link's bits that carries data: the rest is headers of Ethernet, IP and TCP."""


@dataclass(frozen=True)
class Speeds:
    """How fast a cluster is while all nodes exchange at the same time.

    Attributes:
        bandwidth: bytes per second that a node sends, and at the same time receives.
        latency: seconds that a small message takes from one node to another.
        mixing: bytes per second that a rank's CPU encodes, mixes or copies while all ranks do. The
            default is for a rank with a core of its own, and fits the stored measurements.
        site: if the nodes are sites, the speeds between the machines of one; then ``bandwidth`` and
            ``latency`` are those of the uplinks.

    Example:
        >>> from gossip_hvd.costs import Speeds
        >>> Speeds.of_link(25e9, latency=30e-6).bandwidth  # 25 Gbit/s
        2937500000.0
    """

    bandwidth: float
    latency: float = 5e-5
    mixing: float = 3e9
    site: Speeds | None = None

    @classmethod
    def of_link(cls, bits: float, latency: float = 5e-5, site: Speeds | None = None) -> Speeds:
        """The speeds of nodes whose links carry ``bits`` per second in each direction."""
        return cls(bits / 8 * PAYLOAD, latency, site=site)
