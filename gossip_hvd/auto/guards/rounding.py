"""Acts on the verdicts of a quantized all-reduce's error check, and tells the user of them."""

from __future__ import annotations

from collections import deque
from statistics import fmean

import numpy as np

from gossip_hvd import messages
from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.error_check import ErrorCheck, Verdict
from gossip_hvd.auto.candidates import FIVE_LEVELS
from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.compression.normalized import Normalized

IN_A_ROW = 3
"""A tensor is named once it has been harmed in so many measured rounds in a row."""

ALARMING = 2.0
"""The harm of which a job with fixed bits warns."""

ENOUGH_NOISE = 0.75
"""Five levels wait until the batches' noise has this part of mean². Until then their error shortens
Adam's steps, and spreads what oscillates at a high learning rate to all other directions."""


class RoundingGuard(ErrorCheck):
    """The error check of one model.

    Args:
        evidence: the model's if the job chooses its bits; None if the program has named them.
        warns: whether a job with named bits is checked.
        number: of the model, which gets one line at most.
    """

    def __init__(self, evidence: EvidenceRecord | None, *, warns: bool, number: int) -> None:
        super().__init__(is_on=warns or evidence is not None, corrects=evidence is not None)
        self._evidence, self._topic = evidence, f"quantization error: {number}"
        self._noises: deque[float] = deque(maxlen=2)

    def forget(self) -> None:  # noqa: D102
        super().forget()
        self._latest: deque[Verdict] = deque(maxlen=IN_A_ROW)

    def report(self, verdict: Verdict, buckets: Buckets) -> None:  # noqa: D102
        self._latest.append(verdict)
        self._noises.append(verdict.noise)
        if self._evidence and fmean(self._noises) >= ENOUGH_NOISE:
            self._evidence.allow(FIVE_LEVELS)
        if len(self._latest) < IN_A_ROW:
            return
        harms = np.min([one.harms for one in self._latest], axis=0)
        worst, codec = int(harms.argmax()), buckets.codecs[0]
        name = buckets.layout.fields[worst].name
        assert codec is not None
        if self._evidence and harms[worst] > 1:
            more = f" and {others} more" if (others := np.count_nonzero(harms > 1) - 1) else ""
            text = f"few bits would harm the gradient of {name!r}{more}, which stays exact."
            messages.inform(self._topic, text, where="rank_0", once=True)
        elif not self._evidence and harms[worst] > ALARMING:
            can_normalize = not (self.is_linear or isinstance(codec, Normalized))
            remedy = "Raise bits" + ", or add normalize=True to recipe='accurate'" * can_normalize
            messages.warn(
                self._topic,
                f"the quantized all-reduce is too coarse for this model: the error in the gradient "
                f"of {name!r} is {harms[worst]:.0f} times its limit, so the model will probably "
                f"end less accurate than with Horovod. {remedy}. A job without a method takes as "
                "many bits as each tensor needs.",
                where="job",
            )
