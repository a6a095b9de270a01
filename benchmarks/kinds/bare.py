"""The floor of a quantized all-reduce on a link: the bytes of a dense gradient, sent by MPI alone.

Nothing is encoded, requested or checked, and the gradients stay each rank's own. The bytes leave
when backward has ended.
"""

from __future__ import annotations

import time

import numpy as np
from mpi4py import MPI

from gossip_hvd.compression.codec import CODECS

PAUSE = 5e-4
"""Seconds between two polls. MPI's own wait would keep the ranks that share a core from working."""


class BareAllReduce:
    """Sends each other rank one part's message for the sum, and then one for the mean.

    Args:
        weights: how many the model has.
        codec: the name of the one whose bytes are sent.
    """

    def __init__(self, weights: int, codec: str) -> None:
        self._comm = MPI.COMM_WORLD.Dup()
        rank, size = self._comm.Get_rank(), self._comm.Get_size()
        self._peers = [(rank + shift) % size for shift in range(1, size)]
        nbytes = round(CODECS[codec].bytes_per_value * weights / size)
        self._sent = np.ones(nbytes, np.uint8)
        self._received = np.empty((size, nbytes), np.uint8)

    def __call__(self, *_: object) -> None:
        """Run both stages; the arguments are those of an optimizer's hook."""
        for stage in range(2):
            comm, peers = self._comm, self._peers
            requests = [comm.Irecv(self._received[peer], peer, stage) for peer in peers]
            requests += [comm.Isend(self._sent, peer, stage) for peer in peers]
            while not MPI.Request.Testall(requests):
                time.sleep(PAUSE)
