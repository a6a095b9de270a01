"""All-reduce of gradients that are rounded to a few bits; all nodes step with the same result.

    for the part of the model that node j sums:   g ← Q((g_j + Σ_{i≠j} Q(g_i)) / n)

This is not gossip: every step waits for all nodes. But weights and the optimizer's history stay
equal everywhere, and Q is random and unbiased, so it only adds a little noise to the gradient.

| symbol | here |
|---|---|
| g_i | the node's mean gradient, slot ``"gradients"`` |
| Q | ``compression/scaled.py``, with k = ``bits``; or ``compression/five_levels.py`` |

Cost: (2k + 1)(n−1)/n bits for each weight, node and round. Nothing is kept between rounds,
unless values are divided by their running RMS before Q (``compression/normalized.py``).

Differs from the papers: the random rounding is QSGD's, without its code of variable length. As in
ZeRO++ each part goes straight to its owner, so no value is rounded more than twice. Scales are
powers of two, for 16 values each.

References: Alistarh et al., "QSGD: Communication-efficient SGD via gradient quantization and
encoding", NeurIPS 2017 (arXiv 1610.02132); Wang et al., "ZeRO++", 2023 (arXiv 2306.10209).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, ClassVar

from gossip_hvd.compression.codec import CODECS, Codec
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.allreduce import AllReduce
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import HALF, Round
from gossip_hvd.methods.registry import registered

_NEEDS = replace(AllReduce().needs, averages=(), quantized=True)


@registered
@dataclass(frozen=True)
class RoundedAllReduce(AllReduce):
    """The mean of all nodes' gradients before every step, in a few bits for each value.

    Values are rounded at random, as in Alistarh et al., "QSGD", NeurIPS 2017 (arXiv 1610.02132).
    ``"quantized_allreduce"`` is another name for it.

    Attributes:
        bits: of each value on the wire, from 2 to 8; or 16 for the nearest bfloat16, which has the
            range of float32.
        normalize: whether each value is divided by its running RMS first, so that small values do
            not drown beside large ones. That takes two bytes of memory for each weight.
        levels: 5 for five normalized levels in place of ``bits``: 2.83 bits with their scales.

    Example:
        >>> from gossip_hvd.methods import RoundedAllReduce
        >>> RoundedAllReduce(bits=4).writes
        ('gradients',)
    """

    name: ClassVar[str] = "rounded_allreduce"

    bits: int = 7
    normalize: bool = field(default=False, kw_only=True, repr=False)
    levels: int | None = field(default=None, kw_only=True, repr=False)

    def __repr__(self) -> str:
        options = ", ".join(f"{name}={value!r}" for name, value in self.options().items())
        return f"{type(self).__qualname__}({options})"

    def options(self) -> dict[str, Any]:
        """``normalize`` and ``levels`` only if they are given, since older states lack them."""
        options = super().options()
        return {k: v for k, v in options.items() if v or k not in ("normalize", "levels")}

    @property
    def is_normalized(self) -> bool:
        """Whether values are divided by their running RMS."""
        return bool(self.normalize or self.levels)

    @property
    def codecs(self) -> tuple[Codec, ...]:
        """Those of the nodes' gradients and of their mean."""
        return tuple(CODECS[str(s.codec_name)] for s in self.plan(State(2, 1, 0), 0, 0).stages)

    @property
    def bits_per_value(self) -> float:
        """What a value of a dense gradient takes on the wire in either direction, with scales."""
        return round(fmean(8 * codec.bytes_per_value for codec in self.codecs), 3)

    @property
    def needs(self) -> Needs:
        return _NEEDS

    def require_timing(self, timing: str) -> None:
        if timing == "awc" and self.name == RoundedAllReduce.name:
            raise ConfigError(
                "timing='delayed' ('awc') does not fit the quantized all-reduce, whose steps wait "
                "for the mean: leave out timing and staleness, and pass bits=4 to send fewer bytes."
            )
        super().require_timing(timing)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        is_plain = self.name == RoundedAllReduce.name and not self.normalize
        if self.bits not in range(2, 9) and not (is_plain and self.bits == HALF):
            or_half = ", or 16" * is_plain
            raise ConfigError(f"{self}: expected a whole number of bits from 2 to 8{or_half}.")
        if not isinstance(self.normalize, bool):
            raise ConfigError(f"normalize={self.normalize!r}: expected True or False.")
        if self.levels not in (None, 5):
            raise ConfigError(f"levels={self.levels!r}: expected 5; for more levels, give bits.")
        if self.is_normalized and self.name != RoundedAllReduce.name:
            raise ConfigError(
                f"method {self.name!r} cannot normalize its values: leave out normalize and "
                "levels, or use recipe='accurate'."
            )
        if self.levels and self.bits != RoundedAllReduce.bits:
            raise ConfigError(f"levels={self.levels} beside bits={self.bits}: give one of them.")
        return super().start(nodes, segments, seed)

    def as_part_of(self, other: Method) -> Method:
        if self.is_normalized:
            raise ConfigError(
                f"{self} cannot be a part of method {other.name!r}: use it alone, or leave out "
                "normalize and levels."
            )
        return self

    def plan(self, state: State, number: int, me: int) -> Round:
        exact = super().plan(state, number, me)
        bits, codec = int(self.bits), f"normalized{int(self.bits)}" if self.normalize else None
        if bits == HALF:
            codec = "wide_half"
        if self.levels:
            bits, codec = CODECS["five_levels"].bits, "five_levels"
        stages = (replace(stage, bits=bits, codec=codec) for stage in exact.stages)
        return replace(exact, stages=tuple(stages))
