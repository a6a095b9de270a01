"""Finds out which quantized all-reduces have too few bits for this job, for as long as it runs.

The first rank of each node sends rank 0 a few blocks of its gradient: in the first steps of any
all-reduce, and then now and again. Rank 0 puts them through the codecs
(``auto/guards/codec_error.py``). So under ``method="auto"`` one sample judges all candidates
before they run: none runs until a sample has shown that it fits, and a later one may rule it out.
"""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np

from gossip_hvd.allreduce.parts import travels_exactly
from gossip_hvd.auto.candidates import ALL_REDUCES, HOST_FP16, LOSSY
from gossip_hvd.auto.findings import QUANTIZATION_ERROR, Finding
from gossip_hvd.auto.guards.codec_error import (
    HISTORY,
    LIMIT,
    WINDOW,
    GradientSamples,
    why_not_fp16,
)
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampler import Values
from gossip_hvd.auto.sampling.samples import Floats, GradientBlocks
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.methods import RoundedAllReduce

FOR_A_PROOF, FOR_A_FINDING = 3, 6
"""A verdict is from the latest sampled steps. So many show that bits suffice, and that not."""

MOST_STEPS = 64
"""Until some sampled value is not zero, every step is sampled; but no more than so many."""

PERIOD = 32
"""The rounds between two samples, once a window has been sampled."""

INCOMPLETE = 16
"""Steps for which rank 0 keeps samples while those of some nodes are missing."""


class QuantizationError(Check):
    """Tells the tuner which all-reduces are too coarse; with fixed options it warns."""

    topic, reads, may_rest = QUANTIZATION_ERROR, Values.BLOCKS, True

    def start(self) -> bool:  # noqa: D102
        sampler = self.sampler
        methods = {name: row.method for name, row in ALL_REDUCES.items()}
        methods = methods if sampler.chooses_method else {"": self.method}
        self._candidates = {k: m for k, m in methods.items() if isinstance(m, RoundedAllReduce)}
        self._too_coarse: list[str] = []
        self._fitting: set[str] = set()
        self._sent, self._has_values = 0, False
        self._window: deque[Floats] = deque(maxlen=HISTORY)
        self._incomplete: dict[int, dict[int, Floats]] = {}  # by round and node
        self._sizes: tuple[int, ...] = ()
        # Without it, method="auto" would choose bits blindly.
        is_wanted = sampler.chooses_method or (self.checks.on and bool(self._candidates))
        return is_wanted and sampler.exchanges and sampler.speaks_for_node

    def is_due(self) -> bool:  # noqa: D102
        sampler, engine = self.sampler, self.sampler.engine
        if engine is None or len(sampler.session.cluster.nodes) == 1:
            return False
        if sampler.chooses_method and not sampler.all_reduces:
            return False
        if not sampler.chooses_method and all(map(travels_exactly, engine.layout.fields)):
            return False
        is_early = self._sent < (WINDOW if self._has_values else MOST_STEPS)
        is_turn = sampler.rounds % PERIOD == 0 and not tuner_of(engine).has_short_host_steps
        return is_early or is_turn

    def on_blocks(self, blocks: GradientBlocks) -> None:  # noqa: D102
        if blocks.sizes != self._sizes:  # Other parameters are trained.
            self._sizes, self._sent = blocks.sizes, 0
            self._window.clear()
        self._sent += 1
        self._has_values |= bool(blocks.values.any())
        tensors = [_encoded(values) for values in blocks.values]
        self.sampler.send([0], self.topic, round=self.sampler.rounds, tensors=tensors)

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:  # noqa: D102
        cluster = self.sampler.session.cluster
        step = self._incomplete.setdefault(message["round"], {})
        step[cluster.node_of(sender)] = np.stack([*map(_decoded, message["tensors"])])
        if len(self._incomplete) > INCOMPLETE:
            del self._incomplete[next(iter(self._incomplete))]
        rows = [step[node] for node in range(len(cluster.nodes)) if node in step]
        if len(rows) < len(cluster.nodes) or len({row.shape for row in rows}) > 1:
            return
        self._incomplete.pop(message["round"], None)
        if len(rows) > 1 and len(rows[0]) == len(self._sizes):
            self._add_step(np.stack(rows))

    def _add_step(self, gradients: Floats) -> None:
        """On rank 0: take the sample of all nodes, and judge the candidates that are left."""
        if not np.isfinite(gradients).all():  # A loss scaler skips this step.
            return
        if self._window and self._window[0].shape != gradients.shape:
            self._window.clear()
        self._window.append(gradients)
        steps, chooses = len(self._window), self.sampler.chooses_method
        if steps >= FOR_A_FINDING or (chooses and steps >= FOR_A_PROOF and not self._fitting):
            self._judge(np.stack(self._window))

    def _judge(self, window: Floats) -> None:
        is_linear, is_certain = self._is_linear, len(window) >= FOR_A_FINDING
        samples = GradientSamples(window, is_linear=is_linear)
        left = {k: m for k, m in self._candidates.items() if k not in self._too_coarse}
        excesses = {name: samples.excess(*method.codecs) for name, method in left.items()}
        fitting = {name for name, method in left.items() if samples.fits(*method.codecs)}
        if self.sampler.chooses_method and HOST_FP16 not in self._too_coarse and window.any():
            session = self.sampler.session
            how = {"is_linear": is_linear, "divides_first": session.divides_first}
            reason = why_not_fp16(window[-WINDOW:], self._sizes, session.world.size, **how)
            if not reason:
                fitting.add(HOST_FP16)
            elif is_certain:
                self._report([HOST_FP16], reason)
        if is_certain and (found := [name for name in excesses if excesses[name] > LIMIT]):
            finest = min(found, key=excesses.__getitem__)
            plain = "" if left[finest].is_normalized else " without normalization"
            reason = (
                f"in {left[finest].bits_per_value:.2g} bits a value{plain}, the error is "
                f"{excesses[finest]:.1f} times the noise of the batches"
            )
            self._report(found, reason)
        if self.sampler.chooses_method and not fitting <= self._fitting:
            self._fitting |= fitting
            self._report([], "")

    @property
    def _is_linear(self) -> bool:
        model = self.sampler.model()
        return model is not None and model.factory.facts.is_linear

    def _report(self, names: list[str], reason: str) -> None:
        self._too_coarse += names
        sampler, method = self.sampler, self._candidates.get("")
        if method is not None:
            self.warn(
                f"the quantized all-reduce is too coarse for this model: at step {sampler.total}, "
                f"{reason}, so the model will probably end less accurate than with Horovod. "
                f'{_remedy(method)}, or use method="auto", which takes as many bits as it needs.'
            )
        elif (engine := sampler.engine) is not None:
            verdicts = tuple(self._too_coarse), tuple(self._fitting)
            tuner_of(engine).take_finding(
                Finding(QUANTIZATION_ERROR, sampler.total, reason, *verdicts)
            )

    def on_error(self, error: Exception) -> None:
        """Rule out all quantization under ``method="auto"``, since nothing checks it any more."""
        super().on_error(error)
        if self.sampler.chooses_method and (model := self.sampler.model()):
            reason = f"its check {self.topic!r} has failed with {error!r:.200}"
            model.factory.evidence.rule_out(LOSSY, reason)


def _remedy(method: RoundedAllReduce) -> str:
    if method.name == RoundedAllReduce.name and not method.is_normalized:
        return "Add normalize=True" + " and raise bits" * (method.bits < 4)
    if method.levels:
        return "Replace levels by bits=4 and normalize=True"
    return "Raise bits" if method.bits < 8 else 'Use method="allreduce"'


def _encoded(values: Floats) -> str:
    """Return the values in bfloat16, with ∞ for all that are not finite."""
    with np.errstate(over="ignore", invalid="ignore"):
        bits = np.where(np.isfinite(values), values, np.inf).astype("<f4").view("<u4")
    return base64.b64encode((bits + 0x8000 >> 16).astype("<u2").tobytes()).decode()


def _decoded(text: str) -> Floats:
    bits = np.frombuffer(base64.b64decode(text), "<u2").astype(np.uint32) << 16
    return bits.view(np.float32).astype(np.float64)
