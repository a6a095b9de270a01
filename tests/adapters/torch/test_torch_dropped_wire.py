"""A model may be dropped while its exchange is in flight."""

from __future__ import annotations

import weakref

import numpy as np
from rank import Rank
from ranks import Job, on_ranks

from gossip_hvd.job import session


@on_ranks([Job(2)])
def test_buffers_outlive_their_wire_until_mpi_is_done_with_them(me: Rank) -> None:
    world, peer = session.current().world, 1 - me.rank
    room = np.zeros(8, np.uint8)
    world.wire(0).receive(peer, 1, room)
    alive = weakref.ref(room)
    del room
    assert alive() is not None
    wire = world.wire(0)
    me.settle()
    late = wire.send(peer, 1, np.ones(8, np.uint8))
    while alive() is not None:
        world.wire(0)
    late.Wait()
