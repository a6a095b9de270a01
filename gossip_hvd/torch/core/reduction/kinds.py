"""Learns which gradients are sparse, since the ranks that average one must all send its rows."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from gossip_hvd.torch.core.operations.pieces import size_of
from gossip_hvd.torch.core.reduction import sparse
from gossip_hvd.torch.core.reduction.gradients import Named


class GradientKinds:
    """Knows parameters by their id; with ``as_dense``, sparse gradients travel as dense ones.

    Attributes:
        sparse: by parameter, the sparse dimensions of its gradient.
        unknown: those whose gradient may yet turn out to be sparse, since no rank has had one.
    """

    def __init__(self, *, as_dense: bool) -> None:
        self._as_dense = as_dense
        self.sparse: dict[int, int] = {}
        self.unknown: set[int] = set()

    def known_here(self, asked: Sequence[Named]) -> torch.Tensor:
        """Return what this rank knows of these gradients; see ``sparse.kind_of``."""
        known = {key: sparse.DENSE + dims for key, dims in self.sparse.items()}
        mine = [known.get(id(p)) or sparse.kind_of(p.grad) for _, p in asked]
        return torch.tensor(mine, dtype=torch.int32, device="cpu")

    def learn(self, asked: Sequence[Named], kinds: torch.Tensor) -> None:
        """Take the maximum of ``known_here`` over the ranks."""
        for (_, parameter), kind in zip(asked, kinds.tolist(), strict=True):
            if kind > sparse.DENSE:
                self.sparse[id(parameter)] = kind - sparse.DENSE
            if kind:
                self.unknown.discard(id(parameter))

    def zeros(self, parameter: torch.Tensor) -> torch.Tensor:
        """Return a gradient of zero, of the kind that the other ranks have."""
        dims = self.sparse.get(id(parameter))
        if dims is None or self._as_dense:
            return torch.zeros_like(parameter)
        return sparse.nothing(parameter, dims)

    def sparse_bytes(self, parameters: Sequence[torch.Tensor]) -> int:
        """Return the bytes of the trained parameters whose gradients are reduced as rows."""
        if not self.sparse or self._as_dense:
            return 0
        return sum(size_of(p) for p in parameters if id(p) in self.sparse and p.requires_grad)
