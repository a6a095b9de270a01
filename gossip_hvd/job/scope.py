"""Chooses which ranks one instance of Horovod spans; ``init`` does so once for the whole job.

In scope ``"world"`` one Horovod spans all ranks, and each node is one of its process sets. In scope
``"node"`` each node has a Horovod of its own, and this library connects the nodes.

Horovod's background thread joins a blocking agreement of all its ranks in every cycle, whatever
process sets exist. So it survives no lost node, and on a link with a long round trip an all-reduce
inside a node waits for that link.
"""

from __future__ import annotations

from gossip_hvd.errors import ConfigError, unknown
from gossip_hvd.settings import SCOPES, setting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import FAR


def require_possible_scope(wanted: str, on_node_loss: str) -> None:
    """Raise ConfigError for an unknown scope, and for ``"world"`` if nodes are separate jobs."""
    if wanted not in SCOPES:
        raise unknown("horovod_scope", wanted, SCOPES)
    if wanted == "world" and (setting("MEET") or on_node_loss == "continue"):
        raise ConfigError(
            "with on_node_loss='continue' or GOSSIP_HVD_MEET each node is a job of its own, which "
            "needs horovod_scope='node': leave out the scope 'world'."
        )


def choose_scope(wanted: str, cluster: Cluster, round_trip: float, *, is_one_mpi_job: bool) -> str:
    """Return ``"node"`` or ``"world"``; the arguments are equal on all ranks.

    Args:
        wanted: the user's ``horovod_scope``.
        cluster: the nodes.
        round_trip: seconds between the hosts that are farthest apart.
        is_one_mpi_job: whether MPI connects all ranks, so that Horovod can reach them.
    """
    if wanted != "auto":
        return wanted
    has_distant_nodes = len(cluster.nodes) > 1 and round_trip >= FAR
    return "world" if is_one_mpi_job and not has_distant_nodes else "node"
