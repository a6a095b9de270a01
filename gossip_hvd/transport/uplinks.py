"""Broadcasts and means among ranks in several sites, with one copy on each site's uplink.

MPI's own collectives know no sites. Here only the first rank of each site talks to other sites.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.buffer.memory import Bytes

PIECE = 1 << 23
"""Bytes that travel at once; the stall timeout counts from the last piece."""


class Ranks(Protocol):
    """Some ranks with a communicator and watched collectives; ``world.Part`` implements it."""

    comm: Any
    rank: int
    size: int

    def among(self, positions: Sequence[int]) -> Ranks:
        """Return some of these ranks, with a new communicator."""

    def broadcast(self, data: Bytes, root: int, what: str) -> None:
        """Overwrite ``data`` with the root's."""

    def reduce(self, values: NDArray[Any], op: str, what: str) -> None:
        """Overwrite ``values`` with their reduction over the ranks."""

    def complete(self, request: Any, what: str) -> None:
        """Wait for an operation of the communicator."""


class Uplinks:
    """The sites of some ranks; all of these make it together.

    Args:
        whole: the ranks.
        site_of: the number of each one's site, from 0.
    """

    def __init__(self, whole: Ranks, site_of: Sequence[int]) -> None:
        self.site_of, self._site = list(site_of), site_of[whole.rank]
        self._sizes = np.bincount(site_of)
        self._inside = whole.among([r for r, site in enumerate(site_of) if site == self._site])
        firsts = [self.site_of.index(site) for site in range(len(self._sizes))]
        self._across = None if self._inside.rank else whole.among(firsts)

    def free(self) -> None:
        """Free the communicators; collective."""
        for part in filter(None, (self._inside, self._across)):
            part.comm.Free()

    def broadcast(self, data: Bytes, root: int, what: str) -> None:
        """Overwrite ``data`` with the root's, which each site passes on to the next one."""
        across, site, first, sites = self._across, self._site, self.site_of[root], len(self._sizes)
        source = self.site_of[:root].count(first) if site == first else 0
        for start in range(0, data.size, PIECE):
            piece = data[start : start + PIECE]
            if across and site != first:
                across.complete(across.comm.Irecv(piece, (site - 1) % sites), what)
            self._inside.broadcast(piece, source, what)
            if across and (site + 1) % sites != first:
                across.complete(across.comm.Isend(piece, (site + 1) % sites), what)

    def mean(self, values: NDArray[Any], what: str) -> None:
        """Overwrite a 1-D array of floats with its mean over the ranks, the same bits everywhere.

        Sums are in double precision; the sites' means travel in the dtype of the values.
        """
        wide = np.complex128 if values.dtype.kind == "c" else np.float64
        for start in range(0, values.size, step := PIECE // values.itemsize):
            piece = values[start : start + step]
            total = piece.astype(wide)
            self._inside.reduce(total, "SUM", what)
            if self._across:
                piece[...] = total / self._inside.size
                self._mean_of_sites(self._across, piece, wide, what)
            self._inside.broadcast(piece.view(np.uint8), 0, what)

    def _mean_of_sites(self, across: Ranks, values: NDArray[Any], wide: Any, what: str) -> None:
        """Each site sums one part, weighted by the sites' ranks, and sends it to all."""
        length = -(-values.size // across.size)
        parts = np.zeros((across.size, length), values.dtype)
        parts.reshape(-1)[: values.size] = values
        mine, comm = np.empty_like(parts), across.comm
        across.complete(comm.Ialltoall(parts.view(np.uint8), mine.view(np.uint8)), what)
        with np.errstate(invalid="ignore"):
            total = (mine.astype(wide) * self._sizes[:, None]).sum(axis=0)
        mine[...] = total / self._sizes.sum()
        across.complete(comm.Ialltoall(mine.view(np.uint8), parts.view(np.uint8)), what)
        values[...] = parts.reshape(-1)[: values.size]
