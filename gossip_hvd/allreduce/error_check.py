"""Finds the tensors that a quantized all-reduce would harm, before their gradients are replaced.

Some rounds fill the whole table of ``Sum``, and the ranks add up their tables before they decode.
A tensor's *harm* is the larger of two ratios, and is too large above 1.

The batches put noise into the mean gradient anyway, so an error below that noise costs little:

    error of the mean / its variance

The variance counts as at most mean², since nodes with sorted data differ by more than noise. It
counts as at least a third of that: an error that is small against the gradient shrinks with it.

An optimizer such as Adam gives all values steps of one size, so it also needs the small values of
a block. With integers from −L to L, these drown if they lie below a quarter of the block's step:

    mean depth / (0.2 + 2 / L) ,     depth = log₂(the block's peak / (4 L |x|)) ,  from 0 to 4

The mean is over the values that are not zero. Normal ones have a mean depth of about 0.6 / L. The
jobs of ``benchmarks.error_check`` have set both limits.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.parts import Sum, travels_exactly
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.normalized import Normalized

PERIOD = 32
"""The most rounds from one measured round to the next."""

STALE = 4 * PERIOD
"""The rounds for which a tensor's verdict holds, if the measured ones give it no gradient."""

LEARNING = 8
"""The rounds in which a running RMS learns the sizes of a harmed tensor, if it can."""

RECOVERED, RECOVERED_WITHOUT_NOISE = 0.6, 0.25
"""A tensor counts as harmed until its harm has fallen below the first. While the gradient stands
out of the noise, a rough running RMS costs accuracy, so the limit nears the second."""

UNKNOWN = -1.0
"""The harm of a tensor whose gradient is zero."""


class Verdict(NamedTuple):
    """What one measured round has shown.

    Attributes:
        harms: for each tensor; infinite for all if some gradient is not finite.
        noise: the part of mean² that is the batches' noise, as a mean over all quantized values.
    """

    harms: Array
    noise: float

    @classmethod
    def of(cls, sums: Array, buckets: Buckets, *, is_linear: bool) -> Verdict:
        """Judge the sum of all ranks' tables; a linear optimizer's step is proportional to g."""
        fields, codec, n = buckets.layout.fields, buckets.codecs[0], len(buckets.cluster.nodes)
        assert codec is not None
        if not np.isfinite(sums[:, Sum.PEAK]).all():
            return cls(np.full(len(fields), np.inf), 0.0)
        with np.errstate(all="ignore"):
            of_terms = sums[:, Sum.ERROR] / n**2  # The owner's sums include it.
            square = np.maximum(sums[:, Sum.SQUARES] - of_terms, 0)
            variance = np.maximum(sums[:, Sum.NOISE] / (n * (n - 1)) - of_terms, 0)
            harms = (of_terms + sums[:, Sum.ERROR_OF_MEAN]) / variance.clip(square / 3, square)
            depths = sums[:, Sum.DEPTH] / sums[:, Sum.NONZERO] / (0.2 + 2 / codec.most)
            harms = np.nan_to_num(np.fmax(harms, 0 if is_linear else depths), posinf=1e6)
            noises = np.nan_to_num(variance / square).clip(max=2)
        is_exact = np.array([*map(travels_exactly, fields)])
        is_zero = sums[:, Sum.PEAK] == 0
        harms = np.where(is_exact, 0.0, np.where(is_zero, UNKNOWN, harms))
        sizes = np.array([field.size for field in fields]) * (harms > 0)
        return cls(harms, float(noises @ sizes / max(1, sizes.sum())))


class ErrorCheck:
    """Says which rounds are measured, and which tensors travel exactly; equal on all ranks.

    A harmed tensor stays in the codec's section of the messages, beside its exact values. So it is
    still measured, and a running RMS still learns its sizes, after which it may recover.

    Args:
        is_on: whether any round is measured.
        corrects: whether harmed tensors travel exactly; otherwise they are only reported.

    Attributes:
        is_linear: whether the optimizer's step is known to be proportional to the gradient.
        harmed: the indices of these tensors in the layout.
    """

    def __init__(self, *, is_on: bool = False, corrects: bool = False) -> None:
        self._is_on, self._corrects, self.is_linear = is_on, corrects, False
        self.forget()

    def forget(self) -> None:
        """Begin again, with other nodes or another codec; all ranks must call."""
        self.harmed = frozenset[int]()
        self._rounds, self._interval = 0, 1  # so far, and from the last verdict to the next
        self._judged_at: Array | int = -STALE  # for each tensor, the round of its last verdict
        self._is_normalized = False

    @property
    def exact(self) -> frozenset[int]:
        """The tensors that the next round sends exactly, beside vectors and small ones."""
        return self.harmed if self._corrects else frozenset()

    @property
    def is_due(self) -> bool:
        """Whether the next quantized round is measured."""
        return self._is_on and bool(self._rounds >= np.max(self._judged_at) + self._interval)

    @property
    def may_recover_soon(self) -> bool:
        """Whether tensors travel exactly only until a new running RMS knows them."""
        return bool(self.exact) and self._is_normalized and self._rounds <= LEARNING

    def has_unjudged(self, peaks: Array) -> bool:
        """Return whether a tensor that may be rounded has a gradient, but no recent verdict."""
        is_stale = self._rounds - self._judged_at >= STALE
        return self._corrects and bool(np.any(is_stale & (peaks > 0)))

    def measure_next(self) -> None:
        """Measure the next quantized round; all ranks must call."""
        self._interval = 0

    def accepts(self, verdict: Verdict | None, buckets: Buckets) -> bool:
        """Count a quantized round; return False if it must be repeated with more exact tensors.

        Args:
            verdict: equal on all ranks; None if the round was not measured.
            buckets: of the round.
        """
        before, self._is_normalized = self.exact, isinstance(buckets.codecs[0], Normalized)
        if verdict is not None and np.isfinite(verdict.harms).all():  # Else the step is skipped.
            self._take(*verdict)
            self.report(verdict, buckets)
        if not self.exact <= before:
            return False
        self._rounds += 1
        return True

    def _take(self, harms: Array, noise: float) -> None:
        before, limit = self.harmed, min(RECOVERED, max(RECOVERED * noise, RECOVERED_WITHOUT_NOISE))
        self.harmed = frozenset(
            i for i, harm in enumerate(harms) if harm > 1 or (i in before and not 0 <= harm < limit)
        )
        self._judged_at = np.where(harms == UNKNOWN, self._judged_at, self._rounds)
        longer = min(2 * self._interval or 1, PERIOD) if self.harmed else PERIOD
        self._interval = longer if self.harmed <= before else 1

    def report(self, verdict: Verdict, buckets: Buckets) -> None:
        """Is told each verdict, after ``harmed`` has followed it."""
