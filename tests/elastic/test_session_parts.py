"""A job that may lose nodes inherits no answer of a job with fixed nodes by accident."""

import pytest

from gossip_hvd.anywhere.elastic.collectives import LastingCollectives
from gossip_hvd.anywhere.elastic.recovery import LastingRecovery
from gossip_hvd.anywhere.elastic.roster import LastingRoster


@pytest.mark.parametrize(
    ("part", "shared"),
    [
        (LastingRoster, {"data_nodes", "stays_alone"}),
        (LastingCollectives, set()),
        (LastingRecovery, set()),
    ],
)
def test_a_fault_tolerant_part_implements_its_whole_interface(part, shared):
    interface = {name for name in vars(part.__base__) if not name.startswith("_")}
    assert interface - set(vars(part)) == shared
