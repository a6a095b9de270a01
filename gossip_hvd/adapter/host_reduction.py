"""Decides for each reduction of a model whether the host library averages over all ranks.

It does so only if the method is a ``HostAllReduce``, and was one when the model was built or its
last reduction ended. There all ranks are at the same point, so all decide alike, even if one has
run a skipped step's round later than the others. In any other reduction under that method the ranks
of a node average as usual, and the round is this library's exact all-reduce.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from gossip_hvd.auto.candidates import HostLibrary
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.engine import Engine
from gossip_hvd.errors import ConfigError, StallError
from gossip_hvd.failures.waits import Facts
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.context import HostRanks, Session
from gossip_hvd.methods import Method
from gossip_hvd.methods.host_allreduce import HostAllReduce

NCCL_ADVICE = (
    "If NCCL cannot reach the other machines, set NCCL_SOCKET_IFNAME to their common network "
    "interface"
)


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


@contextmanager
def starting_nccl(current: Session, *, world: bool) -> Iterator[Facts]:
    """Within it, NCCL first connects all ranks, or a node's; yields what to say if that takes long.

    Raises:
        ConfigError: if it fails; names what to type.
    """
    ranks, whom, advice = current.node_ranks, "the ranks of this node", NCCL_ADVICE
    if world:
        ranks, whom = tuple(range(current.world.size)), "all ranks"
        advice += ", or use method='allreduce', which needs NCCL only inside a machine"
    try:
        yield current.waits_for(ranks, f"start NCCL. {advice}")
    except StallError:
        raise
    except Exception as error:
        raise ConfigError(f"NCCL could not connect {whom}: {error}. {advice}.") from error


def avoids_fusion(process_set: Any) -> bool:
    """Return whether a deterministic script needs this set's reductions one after the other.

    Horovod fuses what is ready at one time, which decides the order of three or more terms.
    """
    return process_set is not None and process_set.size() > 2


def probe_sizes(model_bytes: int) -> list[int]:
    """Return the lengths of float32 tensors whose all-reduces make NCCL ready for a model's.

    NCCL chooses an algorithm by a tensor's size, and allocates its buffers at its first use.
    """
    return sorted({min(length, model_bytes // 4 + 1) for length in (1, 1 << 18, 1 << 23)})


def ring_bytes(layout: Layout, nodes: int, ranks: int, *, fp16: bool, widening: float = 1.0) -> int:
    """Return what each of a node's ranks sends to other nodes in an all-reduce by a ring."""
    nbytes = round(widening * layout.nbytes)
    if fp16:
        nbytes = sum(min(one.nbytes, 2 * one.size) for one in layout.fields)
    return 2 * (nodes - 1) * nbytes // (nodes * ranks)


class HostReduction:
    """One model's use of the host library.

    Attributes:
        all_ranks: the library's process set of all ranks; None if it cannot serve this model.
        collectives: the same set if NCCL may carry the messages of this library's all-reduce, which
            takes ``torch.distributed`` and nodes of one rank; otherwise None.
        current: the method by which the reduction under way spans all ranks; None if it does not.
        bytes_sent: by the library between nodes, for this rank; see ``count_bytes``.
    """

    def __init__(self) -> None:
        self.all_ranks: Any = None
        self.collectives: Any = None
        self.current: HostAllReduce | None = None
        self.bytes_sent = 0
        self._library: HostLibrary | None = None
        self._is_agreed = False

    def connect(self, ranks: HostRanks, *, offers_fp16: bool, widening: float) -> None:
        """Say that the library can average this model's gradients; all ranks must call.

        ``HostLibrary`` describes the last two arguments.
        """
        self.all_ranks = ranks.process_set
        self._library = HostLibrary(ranks.library, offers_fp16, widening)

    @property
    def offers_fp16(self) -> bool:
        """Whether fp16 would send fewer bytes than the script's own arguments do."""
        return self._library is not None and self._library.offers_fp16

    def library(self) -> HostLibrary | None:
        """Return the library that the tuner may choose; None if none can average over all ranks."""
        return self._library

    def chosen(self, method: Method) -> HostAllReduce | None:
        """Return the method if the next reduction under it spans all ranks; else None."""
        return method if self._is_agreed and isinstance(method, HostAllReduce) else None

    def begin(self, method: Method) -> HostAllReduce | None:
        """Begin a reduction, or another backward pass of it; return ``current``."""
        self.current = self.chosen(method)
        return self.current

    def count_bytes(self, engine: Engine, *, compresses: bool) -> None:
        """Count the reduction under way as a ring of the nodes, since no library reports bytes."""
        if self.current is None or self._library is None:
            return
        nodes, ranks = len(engine.cluster.nodes), len(engine.node_ranks)
        fp16, widening = self.current.fp16 or compresses, self._library.widening
        sent = ring_bytes(engine.layout, nodes, ranks, fp16=fp16, widening=widening)
        self.bytes_sent += sent
        engine.record.mark("host", about=sent)

    def follow(self, method: Method) -> None:
        """End a reduction; the next one has this method. All ranks must call."""
        self.current = None
        self._is_agreed = self._library is not None and isinstance(method, HostAllReduce)
