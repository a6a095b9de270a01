"""Decides for each reduction of a model whether the host library averages over all ranks.

It does so only if the method is a ``HostAllReduce`` *and* the model is a user of the job's
``HostSpan``. A model becomes a user, or ceases to be one, only when it is built and after its
reductions, where all ranks are at the same point. So all ranks decide alike, even if one has run a
skipped step's round later than the others. In any other reduction under that method the ranks of a
node average as usual, and the round is this library's exact all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from gossip_hvd.engine.engine import Engine
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.context import Session
from gossip_hvd.job.host_span import HostSpan
from gossip_hvd.methods import Method
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.tuning.config import HostLibrary

MOST_REFUSALS = 3
"""After so many failed attempts in a row to span all ranks, the library is no longer offered."""


class Devices(NamedTuple):
    """Where the parameters of a model are on one rank.

    Attributes:
        kinds: of its devices, such as ``"cpu"``.
        spread: for each parameter, the position of its device; empty if there is only one.
        gpus: the names of those that NCCL would use, equal in all processes that use one.
    """

    kinds: list[str]
    spread: list[int]
    gpus: list[str]

    @classmethod
    def of(cls, places: Sequence[tuple[str, int | None]], gpus: list[str]) -> Devices:
        """Make it from the kind and the index of each parameter's device."""
        known = [*dict.fromkeys(places)]
        spread = [*map(known.index, places)] if len(known) > 1 else []
        return cls([kind for kind, _ in known], spread, gpus)

    def fit_all_ranks(self, current: Session) -> bool:
        """Return whether all ranks are alike, and no two nodes share a GPU; all must call."""
        every = [Devices(*one) for one in gather_values(current.world, self, "the ranks' devices")]
        are_alike = all((one.kinds, one.spread) == (self.kinds, self.spread) for one in every)
        nodes = current.cluster.nodes
        of_nodes = [{gpu for rank in node for gpu in every[rank].gpus} for node in nodes]
        return are_alike and len(set().union(*of_nodes)) == sum(map(len, of_nodes))


class HostReduction:
    """One model's use of the host library; ``key`` is the model's.

    Attributes:
        span: of the model's framework; None if it can never reach all ranks.
        current: the method by which the reduction under way spans all ranks; None if it does not.
        bytes_sent: by the library between nodes, for this rank; see ``count_bytes``.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self.span: HostSpan | None = None
        self.current: HostAllReduce | None = None
        self.bytes_sent = 0
        self._library: HostLibrary | None = None
        self._refusals = self._reductions_without = self._uses_by_others = 0

    def connect(self, span: HostSpan | None, *, serves: bool, offers_fp16: bool) -> None:
        """Say whether the library can average this model's gradients; equal on all ranks."""
        self.span = span
        self._library = HostLibrary(span.name, offers_fp16) if span and serves else None
        if span is not None:  # Older models that still train will ask for the span again.
            self._is_used_by_others(span)

    @property
    def offers_fp16(self) -> bool:
        """Whether fp16 would send fewer bytes than the script's own arguments do."""
        return self._library is not None and self._library.offers_fp16

    def library(self) -> HostLibrary | None:
        """Return the library that the tuner may choose; see ``GossipSupport``."""
        return self._library if self._refusals < MOST_REFUSALS else None

    def chosen(self, method: Method) -> HostAllReduce | None:
        """Return the method if the next reduction under it spans all ranks; else None."""
        is_user = self.span is not None and self._key in self.span.users
        return method if is_user and isinstance(method, HostAllReduce) else None

    def begin(self, method: Method) -> HostAllReduce | None:
        """Begin a reduction, or another backward pass of it; return ``current``."""
        self.current = self.chosen(method)
        if self.span and self.current:
            self.span.begin_reduction(self._key)
        return self.current

    def count_bytes(self, engine: Engine, *, compresses: bool) -> None:
        """Count the reduction under way as a ring of the nodes, since no library reports bytes."""
        if self.current is None:
            return
        nbytes, nodes = engine.layout.nbytes, len(engine.cluster.nodes)
        if self.current.fp16 or compresses:
            nbytes = sum(min(one.nbytes, 2 * one.size) for one in engine.layout.fields)
        self.bytes_sent += 2 * (nodes - 1) * nbytes // (nodes * len(engine.node_ranks))

    def follow(self, method: Method) -> None:
        """Prepare the span for the next reduction, which has this method; all ranks must call."""
        span, self.current = self.span, None
        if span is None:
            return
        span.reducing.discard(self._key)
        if isinstance(method, HostAllReduce) and self.library():
            self._use(span)
        else:
            self._leave(span)

    def _use(self, span: HostSpan) -> None:
        if self._key not in span.users:
            span.span_all_ranks(self._key)
            span.uses[self._key] += 1
            self._refusals = 0 if self._key in span.users else self._refusals + 1
        self._reductions_without = 0
        self._is_used_by_others(span)

    def _leave(self, span: HostSpan) -> None:
        """Try to span only the node at once, and then after 1, 2, 4, … reductions.

        Another user prevents that only while it trains: the program may have dropped its optimizer.
        """
        span.users.discard(self._key)
        count = self._reductions_without
        self._reductions_without += 1
        if count.bit_count() <= 1:
            is_used = self._is_used_by_others(span)
            span.span_node_only(is_needed=bool(span.users) and is_used)

    def _is_used_by_others(self, span: HostSpan) -> bool:
        """Return whether another model has used the span since the last call."""
        before = self._uses_by_others
        self._uses_by_others = span.uses.total() - span.uses[self._key]
        return self._uses_by_others > before
