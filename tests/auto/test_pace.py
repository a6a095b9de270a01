"""The mean step of nodes that wait for the nodes that they meet."""

import numpy as np
import pytest

from gossip_hvd.auto.step_times.pace import Beat, pace


def test_communication_hidden_by_the_next_step_takes_no_time() -> None:
    assert pace([Beat(0.3)] * 4, np.ones((4, 2, 1))) == pytest.approx(1.3)
    assert pace([Beat(0.3, hidden=True)] * 4, np.ones((4, 2, 1))) == pytest.approx(1.0)
    assert pace([Beat(1.5, hidden=True)] * 8, np.ones((8, 2, 1))) == pytest.approx(1.5)


def test_a_late_node_delays_those_that_wait_for_it() -> None:
    late = np.zeros((4, 4, 1))
    late[2, 0] = 1.0  # node 0, in the third step
    all_nodes = pace([Beat(0.1)] * 4, 1.0 + late)
    some = pace([Beat(0.1, frozenset({1}))] * 4, 1.0 + late)
    no_node = pace([Beat(0.0)] * 4, 1.0 + late)
    assert all_nodes == pytest.approx(1.1 + 1.0 / 2)
    assert some == pytest.approx(1.1 + 3 / 4 / 2)  # after two rounds nodes 0, 3 and 2 are late
    assert no_node == pytest.approx(1.0 + 1 / 4 / 2)
