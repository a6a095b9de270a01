"""The options among which a running job may change, and the candidates for a given job."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from gossip_hvd.allreduce.parts import travels_exactly
from gossip_hvd.auto.choices import BFLOAT16, CHOICES, ONE_SEGMENT
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.methods.plan import BACKWARD, BLOCKING, DELAYED, WEIGHTS, of_method
from gossip_hvd.methods.recipes import AUTO

_EXACT, *_QUANTIZED = (row for row in CHOICES if row.method.needs.replicated)
ALL_REDUCES = {row.name: row for row in (_EXACT, BFLOAT16, *_QUANTIZED)}
"""The rows of the table of choices that average gradients, by name, from the most bits down."""

HOST, HOST_FP16, EXACT, BF16 = "host", "host-fp16", "allreduce", BFLOAT16.name
SEVEN_BITS, FIVE_LEVELS = "accurate", "five-levels"
HOST_ALL_REDUCES = {HOST: HostAllReduce(), HOST_FP16: HostAllReduce(fp16=True)}

LOSSY = frozenset({HOST_FP16, *ALL_REDUCES} - {EXACT})
"""The all-reduces that round gradients."""

QUANTIZED = LOSSY - {HOST_FP16, BF16}
"""Those that do so to 8 bits or fewer."""

STUDIED_NODES = {"accurate-4": range(17), "normalized-4": range(17), FIVE_LEVELS: range(4, 17)}
"""The numbers of nodes on which ``benchmarks.kinds`` shows Horovod's loss after equally many steps,
for the all-reduces in fewer than 7 bits."""


def ruled_out_by_default(nodes: int) -> frozenset[str]:
    """Return the all-reduces that a script without a method never gets on so many nodes."""
    return frozenset(name for name, studied in STUDIED_NODES.items() if nodes not in studied)


def rounding_float64(layout: Layout) -> frozenset[str]:
    """Return the all-reduces that may round some gradient in float64 of this model."""
    fields = [field for field in layout.fields if field.dtype == "float64"]
    if all(map(travels_exactly, fields)):  # Our all-reduces send these exactly.
        return frozenset([HOST_FP16] if fields else [])
    return LOSSY


class HostLibrary(NamedTuple):
    """The library with which the unchanged script would average its gradients.

    Attributes:
        name: as the job prints it: ``"Horovod"`` or ``"torch.distributed"``.
        offers_fp16: whether it can send fewer bytes in fp16 than with the script's arguments.
        widening: the bytes of the gradients as it sends them uncompressed, over those in memory.
            Horovod has no bfloat16, and takes float32 in its place.
    """

    name: str
    offers_fp16: bool = True
    widening: float = 1.0


class ExchangeConfig(NamedTuple):
    """Four options of ``DistributedOptimizer``. In what a job asks for, each may be ``"auto"``.

    Attributes:
        timing: ``"backward"``, ``"blocking"`` or ``"delayed"``; never a name from the papers.
        wire_dtype: None for the weights' own dtype.
        segments: ``"one"`` for one peer in a round, or None for the job's own segments.
        method: a key of ``ALL_REDUCES`` or ``HOST_ALL_REDUCES``, or None for the job's own method.
    """

    timing: str
    wire_dtype: str | None
    segments: str | None = None
    method: str | None = None

    @property
    def all_reduce(self) -> Method | None:
        """The all-reduce that runs in place of the job's own method; None if none does."""
        if self.method in HOST_ALL_REDUCES:
            return HOST_ALL_REDUCES[self.method]
        return ALL_REDUCES[self.method].method if self.method else None

    @property
    def is_gossip(self) -> bool:
        """Whether the job's own method runs, which is gossip if the job chooses its method."""
        return not self.method

    @property
    def is_host(self) -> bool:
        """Whether the host library averages the gradients of all ranks."""
        return self.method in HOST_ALL_REDUCES

    @property
    def is_delayed(self) -> bool:
        """Whether a round travels during the next step."""
        return self.timing == DELAYED

    @property
    def is_quantized(self) -> bool:
        """Whether one of our all-reduces rounds the values, or gossip sends 8 bits or fewer."""
        if all_reduce := self.all_reduce:
            return all_reduce.needs.quantized
        return self.weights_dtype in WIDTHS

    @property
    def has_one_peer(self) -> bool:
        """Whether all segments have the same peer in a round."""
        return self.segments == ONE_SEGMENT

    @property
    def weights_dtype(self) -> str | None:
        """The part of ``wire_dtype`` that is for weights: ``"int4"`` of ``"int4+int8"``."""
        return self.wire_dtype and self.wire_dtype.partition("+")[0]

    @property
    def name(self) -> str:
        """The value of ``GOSSIP_HVD_CHOICE`` that stands for it."""
        parts = self.timing, self.wire_dtype, "one-peer" * self.has_one_peer
        return self.method or "-".join(filter(None, parts))

    def open_to(self, method: Method) -> ExchangeConfig:
        """Return it without ``wire_dtype="auto"`` if the method has bits of its own."""
        has_own_bits = method.needs.replicated and self.wire_dtype == AUTO
        return self._replace(wire_dtype=None) if has_own_bits else self

    def stored(self) -> dict[str, str | None]:
        """Return the values that a checkpoint stores, with the papers' names of timings."""
        segments = {"segments": self.segments} if self.segments else {}
        return {"timing": of_method(self.timing), "wire_dtype": self.wire_dtype, **segments}

    def __str__(self) -> str:
        """Return the options as a user types them."""
        if self.is_host:
            fp16 = ", compression=hvd.Compression.fp16" if self.method == HOST_FP16 else ""
            return f"method='allreduce'{fp16}"
        if self.method:
            return ALL_REDUCES[self.method].text
        wire = f", wire_dtype={self.wire_dtype!r}" if self.wire_dtype else ""
        segments = f"segments={self.segments!r}, " if self.segments else ""
        return f"{segments}timing={self.timing!r}{wire}"


_ROWS = {
    ExchangeConfig(row.timing, row.wire_dtype, row.segments): row
    for row in CHOICES
    if row.is_among_auto
}


def candidates(
    asked: ExchangeConfig, method: Method, nodes: int, host: HostLibrary | None = None
) -> tuple[ExchangeConfig, ...]:
    """Return what a job may use, in the order of preference; it begins with the first.

    These are the rows of gossip in the table of choices, with the options that are not ``"auto"``
    as they were given. One peer is a candidate only on as many nodes as its rows are advised for.
    With ``method="auto"`` the all-reduces come before them, first that of the ``host`` library.
    """
    if asked.method == AUTO:
        timing = BLOCKING if asked.timing == BLOCKING else BACKWARD
        exact, *rounded = ALL_REDUCES
        in_fp16 = [HOST_FP16] if host and host.offers_fp16 else []
        names = [HOST, exact, *in_fp16, *rounded] if host else [exact, *rounded]
        all_reduces = (ExchangeConfig(timing, None, method=name) for name in names)
        return (*all_reduces, *candidates(asked._replace(method=None), method, nodes))
    given = {name: value for name, value in asked._asdict().items() if value != AUTO}
    found = (
        config._replace(**given)
        for config, row in _ROWS.items()
        if "timing" in given or of_method(config.timing) in method.timings
        if not config.has_one_peer or ("segments" not in given and nodes in row.nodes)
    )
    return tuple(dict.fromkeys(found))


def open_options(method: Method, given: Collection[str]) -> list[str]:
    """Return the names of the options that ``recipe="auto"`` may choose beside those given."""
    needs = method.needs
    matters = {
        "timing": "awc" in needs.timings and needs.late and bool(needs.gossiped),
        "wire_dtype": WEIGHTS in needs.gossiped,
        "segments": can_share_peers(method),
    }
    return [name for name in matters if matters[name] and name not in given]


def can_share_peers(method: Method) -> bool:
    """Whether a running job can give all segments one peer: each round mixes all, by segment."""
    if method.options().get("stream", 1) != 1:
        return False
    return method.linear and method.needs.segmented and bool(method.needs.gossiped)
