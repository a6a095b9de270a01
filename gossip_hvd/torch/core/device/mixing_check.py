"""Compares the kernels that mix and average with the host, before they get any weights."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.torch.core.device.mixing import Mixer, Upload, mean

Queue = Callable[[Callable[[], Any]], Event]
"""Queues work on a stream of the GPU."""

AWKWARD = 0.0, -0.0, 1e-44, 1e-39, 6e-8, 65504.0, 3e38, np.inf, -np.inf, np.nan


class Sample(NamedTuple):
    """One batch of one node; its values are random.

    Attributes:
        form: "blocking", "predicted", "mean", "rounded" or "delayed".
        dtype, wire: of the weights and of the messages; they are equal in the first three forms.
        weights: of the peers; in a mean their masses, beside this node's 1.
        sizes: of the tensors; one value of padding follows each.
        awkward: the share of values that are tiny, huge or not finite.
        step: the factor by which the last two forms first extend the step.
    """

    form: str
    dtype: str
    wire: str
    weights: Sequence[float]
    sizes: Sequence[int] = (7, 4500, 300)
    awkward: float = 0.1
    seed: int = 0
    step: float = 0.0

    def differs(self, upload: Upload, queue: Queue) -> bool:
        """Return whether the kernel's results have other bits than the host's; NaNs are alike."""
        *starts, size = accumulate((n + 1 for n in self.sizes), initial=0)
        is_padding = np.isin(np.arange(size), np.add(starts, self.sizes))
        with np.errstate(all="ignore"):
            x, sent, received = self._values(size)
            expected = np.where(is_padding, x, self._on_host(x.copy(), sent, received))
        terms = [(w, [values]) for w, values in zip(self.weights, received, strict=True)]

        def work() -> tuple[torch.Tensor, torch.Tensor]:
            there = upload([x])
            parts = [(at, there[at : at + n]) for at, n in zip(starts, self.sizes, strict=True)]
            mixer = Mixer(self.dtype, upload, parts)
            own = None if self.form in ("blocking", "mean") else upload([sent])
            if own is not None and self.step:
                mixer.extend_step(own, self.step)
            if self.form == "mean":
                verdict = mean(upload, [parts], [received], [1.0, *self.weights])
            elif own is not None and self.form == "delayed":
                verdict = mixer.add(mixer.difference(own, terms)[0])
            else:
                verdict = mixer.mix(own, terms, predicted=self.form == "predicted")
            return there.view(torch.uint8).to("cpu", non_blocking=True), verdict

        data, verdict = queue(work).wait()
        found, bits = data.numpy().view(x.dtype), f"u{x.itemsize}"
        with np.errstate(invalid="ignore"):
            same = (found.view(bits) == expected.view(bits)) | np.isnan(found) & np.isnan(expected)
            is_finite = np.isfinite(expected[~is_padding]).all()
        return bool(not same.all() or np.isfinite(verdict.numpy()[0]) != is_finite)

    def _values(self, size: int) -> tuple[Array, Array, list[Array]]:
        """Return x, what was sent, and what each peer has sent; many values are equal in all."""
        random, shape = np.random.default_rng(self.seed), (3 + len(self.weights), size)
        values = random.normal(size=shape)
        values = np.where(
            random.random(shape) < self.awkward, random.choice(AWKWARD, shape), values
        )
        x, *others = np.where(random.random(shape) < 0.5, values[0], values)[1:]
        sent, *received = (one.astype(dtype_of(self.wire)) for one in others)
        return x.astype(dtype_of(self.dtype)), sent, received

    def _on_host(self, x: Array, sent: Array, received: list[Array]) -> Array:
        if self.form == "predicted":
            mixing.combine_predicted(x, sent, received, self.weights)
        elif self.form == "mean":
            mixing.mean([x, *received], x, [1.0, *self.weights])
        else:
            mixing.extend_step(x, sent, self.step)
            mixing.combine(x, x if self.form == "blocking" else sent, received, self.weights, x)
        return x


def first_difference(dtype: str, upload: Upload, queue: Queue) -> str:
    """Return the first form of mixing in which a kernel differs from the host; or nothing."""
    samples = (
        Sample("blocking", dtype, dtype, [0.5]),
        Sample("predicted", dtype, dtype, [1 / 3, 0.25]),
        Sample("mean", dtype, dtype, [0.7, 1.3]),
        Sample("rounded", dtype, "bfloat16", [1 / 3], step=-0.3),
        Sample("delayed", dtype, "float16", [0.5], awkward=0),
    )
    return next((f"{one.form} mixing" for one in samples if one.differs(upload, queue)), "")
