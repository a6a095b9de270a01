"""Finds out which quantized all-reduces have too few bits for this job, for as long as it runs.

Each node sends rank 0 a few blocks of its own gradient: in the first steps of all-reduce, and then
now and again. Rank 0 puts them through the codecs (``tuning/quantization_error.py``). So under
``method="auto"`` one sample judges all candidates, also those that have never run.

Only the range of the values decides on fp16. Rank 0 needs no other node for that, so this part goes
on while the host library sums in fp16, although that hides a node's own gradient.
"""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np

from gossip_hvd.adapter.checks.check import Check
from gossip_hvd.adapter.sampling.sampler import Values
from gossip_hvd.adapter.sampling.samples import Floats, GradientBlocks
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.tuning.config import ALL_REDUCES, HOST_ALL_REDUCES, HOST_FP16
from gossip_hvd.tuning.findings import QUANTIZATION_ERROR, Finding
from gossip_hvd.tuning.quantization_error import LIMIT, GradientSamples, why_not_fp16

FEWEST_STEPS, WINDOW = 6, 8
"""A verdict is from the latest sampled steps, of which it needs so many."""

PERIOD = 32
"""The rounds between two samples, once a window has been sampled."""

INCOMPLETE = 16
"""Steps for which rank 0 keeps samples while those of some nodes are missing."""


class QuantizationError(Check):
    """Tells the tuner which all-reduces are too coarse; with fixed options it warns."""

    topic, reads = QUANTIZATION_ERROR, Values.BLOCKS

    def start(self) -> bool:  # noqa: D102
        sampler = self.sampler
        methods = {name: row.method for name, row in ALL_REDUCES.items()}
        methods = methods if sampler.chooses_method else {"": self.method}
        self._candidates = {k: m for k, m in methods.items() if isinstance(m, RoundedAllReduce)}
        self._too_coarse: list[str] = []
        self._sent = 0
        self._own: deque[Floats] = deque(maxlen=WINDOW)
        self._window: deque[Floats] = deque(maxlen=WINDOW)
        self._incomplete: dict[int, dict[int, Floats]] = {}  # by round and node
        self._sizes: tuple[int, ...] = ()
        # Without it, method="auto" would choose bits blindly.
        is_wanted = sampler.chooses_method or (self.checks.on and bool(self._candidates))
        return is_wanted and sampler.exchanges and sampler.speaks_for_node

    def is_due(self) -> bool:  # noqa: D102
        sampler = self.sampler
        is_turn = sampler.rounds % PERIOD == 0
        if sampler.hides_own_gradient:
            model = sampler.model()
            is_fp16 = model is not None and model.present_method == HOST_ALL_REDUCES[HOST_FP16]
            return is_fp16 and not sampler.rank and (is_turn or len(self._own) < WINDOW)
        averages = sampler.all_reduces or not sampler.chooses_method
        return (
            averages and len(sampler.session.cluster.nodes) > 1 and (is_turn or self._sent < WINDOW)
        )

    def on_blocks(self, blocks: GradientBlocks) -> None:  # noqa: D102
        sampler = self.sampler
        if blocks.sizes != self._sizes:  # Other parameters are trained.
            self._sizes, self._sent = blocks.sizes, 0
            self._own.clear()
            self._window.clear()
        if sampler.chooses_method and not sampler.rank and np.isfinite(blocks.values).all():
            self._own.append(blocks.values)
            self._judge_fp16()
        if not sampler.hides_own_gradient:
            self._sent += 1
            sampler.send([0], self.topic, round=sampler.rounds, values=_encoded(blocks.values))

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:  # noqa: D102
        cluster = self.sampler.session.cluster
        step = self._incomplete.setdefault(message["round"], {})
        step[cluster.node_of(sender)] = _decoded(message["values"])
        if len(self._incomplete) > INCOMPLETE:
            del self._incomplete[next(iter(self._incomplete))]
        rows = [step[node] for node in range(len(cluster.nodes)) if node in step]
        if len(rows) < len(cluster.nodes) or len({row.size for row in rows}) > 1:
            return
        self._incomplete.pop(message["round"], None)
        if len(rows) > 1 and self._sizes and not rows[0].size % len(self._sizes):
            self._add_step(np.reshape(rows, (len(rows), len(self._sizes), -1)))

    def _add_step(self, gradients: Floats) -> None:
        """On rank 0: take the sample of all nodes, and judge the candidates that are left."""
        if not np.isfinite(gradients).all():  # A loss scaler skips this step.
            return
        if self._window and self._window[0].shape != gradients.shape:
            self._window.clear()
        self._window.append(gradients)
        if len(self._window) < FEWEST_STEPS:
            return
        samples = GradientSamples(np.stack(self._window), self._sizes, is_linear=self._is_linear)
        left = {k: m for k, m in self._candidates.items() if k not in self._too_coarse}
        excesses = {name: samples.excess(*method.codecs) for name, method in left.items()}
        if found := [name for name in excesses if excesses[name] > LIMIT]:
            finest = min(found, key=excesses.__getitem__)
            plain = "" if left[finest].is_normalized else " without normalization"
            reason = (
                f"in {left[finest].bits_per_value:.2g} bits a value{plain}, the error is "
                f"{excesses[finest]:.1f} times the noise of the batches"
            )
            self._report(found, reason)

    def _judge_fp16(self) -> None:
        if len(self._own) < FEWEST_STEPS or HOST_FP16 in self._too_coarse:
            return
        samples, ranks = np.stack(self._own), self.sampler.session.world.size
        if reason := why_not_fp16(samples, self._sizes, ranks, is_linear=self._is_linear):
            self._report([HOST_FP16], reason)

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
            finding = Finding(QUANTIZATION_ERROR, sampler.total, reason, tuple(self._too_coarse))
            engine.tuner.take_finding(finding)

    def on_error(self, error: Exception) -> None:
        """Rule out all quantization under ``method="auto"``, since nothing checks it any more."""
        super().on_error(error)
        if self.sampler.chooses_method:
            reason = f"its check {self.topic!r} has failed with {error!r:.200}"
            self._report([HOST_FP16, *self._candidates], reason)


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
