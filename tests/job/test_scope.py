"""``init`` chooses which ranks one Horovod spans."""

import pytest

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.scope import choose_scope, require_possible_scope
from gossip_hvd.topology.nodes import Cluster

TWO_NODES, ONE_NODE = Cluster.grouped(4, 2), Cluster.grouped(4, 4)


@pytest.mark.parametrize(
    ("wanted", "cluster", "round_trip", "is_one_mpi_job", "scope"),
    [
        ("auto", TWO_NODES, 1e-4, True, "world"),
        ("auto", TWO_NODES, 0.02, True, "node"),
        ("auto", ONE_NODE, 0.02, True, "world"),
        ("auto", TWO_NODES, 1e-4, False, "node"),
        ("world", TWO_NODES, 0.02, True, "world"),
        ("node", TWO_NODES, 1e-4, True, "node"),
    ],
)
def test_the_choice(wanted, cluster, round_trip, is_one_mpi_job, scope):
    assert choose_scope(wanted, cluster, round_trip, is_one_mpi_job=is_one_mpi_job) == scope


def test_one_horovod_cannot_outlive_a_node():
    with pytest.raises(ConfigError, match="each node is a job of its own"):
        require_possible_scope("world", "continue")
