"""A simulation with one vector for each node, which examples and experiments use."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Gossip
from gossip_hvd.simulate import Simulation


def test_a_largest_message_that_cuts_a_segment_at_a_wrong_place_is_refused() -> None:
    with pytest.raises(ConfigError, match="largest=200: expected a multiple of 64"):
        Simulation.of_vector(2, Gossip("ring"), largest=200)


def test_vectors_on_a_ring_are_averaged_with_their_neighbours() -> None:
    simulation = Simulation.of_vector(4, Gossip("ring"), 2, seed=1)
    simulation.fill([[0], [3], [6], [9]])
    simulation.step()
    assert simulation.nodes()[:, :2].tolist() == [[4, 4], [3, 3], [6, 6], [5, 5]]
    assert simulation.values(0).dtype == np.float32
    simulation.average()
    assert np.all(simulation.nodes() == 4.5)
