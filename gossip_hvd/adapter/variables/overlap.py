"""Gives the engine buckets of Keras's or TensorFlow's variables while backward goes on.

An all-reduce gets a bucket's gradients. Gossip gets its weights after the update, or a prediction
of them if the update has to wait for the end of backward; see ``engine/flights/backward.py``.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.trust import Trust
from gossip_hvd.buffer.layout import FEWEST_BUCKETS, MIN_BUCKET, Chunk, Layout, bucket_bytes
from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.engine.flights.backward import SPIKE
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS

LARGEST_BUCKET = 1 << 25
"""Bytes. This takes the place of ``MAX_BUCKET``, since a bucket costs more under Keras: a call from
the graph into Python, and for a prediction a call of the optimizer."""


def buckets_of(layout: Layout) -> list[range]:
    """Return the fields of each bucket, by the layout's rule with Keras's limit on their size."""
    joins = len(layout.segments) > FEWEST_BUCKETS or layout.nbytes < MIN_BUCKET
    return layout.buckets(bucket_bytes(layout.nbytes, LARGEST_BUCKET), joins_segments=joins)


def can_overlap(model: Model) -> bool:
    """Return whether the options allow sending during backward, and the model is large enough."""
    layout = model.engine.layout
    later = sum(field.nbytes for field in layout.fields[buckets_of(layout)[0].stop :])
    is_large = layout.nbytes >= MIN_BUCKET and 2 * later >= MIN_BUCKET
    return is_large and model.options.may_overlap(model.base_method)


class UpdateRule(NamedTuple):
    """What an optimizer does with averaged gradients.

    Attributes:
        blocked_by: why nothing can be sent during backward; empty if it can.
        unpredictable: why ``predict`` must not be called; empty if it may.
        predict: given some unscaled gradients and their variables, returns the values that the
            update would give them without global clipping. It changes no variable.
        needs_all_gradients: whether no variable is updated before all gradients are known.
        clipnorm: the limit of the global norm; None if there is none.
        loss_scale: by which the update divides the gradients; None if it does not.
        static_scale: by which gradients are divided before they are averaged.
        rate: returns the learning rate.
    """

    blocked_by: str
    unpredictable: str
    predict: Callable[[Sequence[Any], Sequence[Any]], list[Any]]
    needs_all_gradients: bool
    clipnorm: float | None
    loss_scale: Any
    static_scale: float
    rate: Callable[[], Any]


class BucketSource:
    """The engine's ``Source``: a step calls ``begin``, ``send`` for each bucket, and ``end``.

    Args:
        model: runs the rounds.
        memory: by slot, flat bytes in which a bucket's values are from ``send`` until ``end``.

    Attributes:
        slot: what is sent: weights or gradients.
        is_optional: whether the job may change to gossip, which then sends no buckets.
        buckets: the fields of each.
        trust: what the last steps say about predictions of the next one.
        intact: whether the step uses the gradients that were sent.
        is_following: whether this rank repeats a step of others in ``join``, without a backward.
    """

    def __init__(self, model: Model, memory: Mapping[str, Bytes]) -> None:
        self._model = model
        self.slot = GRADIENTS if model.traits.may_all_reduce else WEIGHTS
        self.is_optional = model.options.is_auto_method
        self.layout, self._memory = model.engine.layout, memory
        self.buckets = buckets_of(self.layout)
        self.trust = Trust()
        self.intact = True
        self.is_following = False
        self._in_backward = False
        self._squares: list[float] = []
        self._lock = threading.Lock()  # A graph sends buckets from several threads.

    @property
    def flat(self) -> Bytes:
        """The bytes of its slot, which may move between two steps."""
        return self._memory[self.slot]

    @property
    def is_active(self) -> bool:
        """Whether the next round exchanges what the buckets hold."""
        return self.slot in self._model.method.writes and not self.is_left_to_host

    @property
    def is_left_to_host(self) -> bool:
        """Whether Horovod averages the next gradients over all ranks, so that none is sent."""
        return self._model.uses_host

    def begin(self) -> None:
        """Begin a backward pass; the last one may have raised, or have had no step."""
        self.intact = not self._in_backward
        if self._in_backward:
            self._model.end_of_backward()
        self._in_backward = True
        self._squares = []

    def send(self, fields: Iterable[int]) -> None:
        """Start the round if it has not started, and let it send these fields."""
        with self._lock:
            if self._model.engine.layout is self.layout:
                self._model.ready(fields, self)

    def before_reduced(self) -> None:
        """Let the engine sample the weights now, so that the wait for backward covers that too."""
        if not self._model.ended:
            self._model.engine.before_reduced()

    def may_predict(self, square: float) -> bool:
        """Count a bucket's squared gradient norm; return whether its prediction may be sent."""
        self._squares.append(square)
        trust = self.trust
        is_usual = trust.scale * math.sqrt(square) <= SPIKE * trust.norm
        return is_usual and self.is_trusted

    @property
    def is_trusted(self) -> bool:
        """Whether the last steps have done what was expected during their backward passes."""
        return self.trust.regular >= self.trust.needed

    def learn_from_step(self, clipnorm: float | None) -> None:
        """Expect the next step to be clipped like this one, whose buckets have all been counted."""
        norm, trust = math.sqrt(sum(sorted(self._squares))), self.trust
        if not math.isfinite(norm):
            trust.overflowed()
            return
        scale = clipnorm / norm if clipnorm and norm > clipnorm else 1.0
        trust.count_regular_step(norm, scale)

    def end(self, blocked_by: str) -> None:
        """End the backward pass; ``blocked_by`` says why nothing was sent during it, if so."""
        self._in_backward = False
        self._model.end_of_backward()
        engine = self._model.engine
        if engine.backward and not (engine.alone or self.is_following):
            engine.record.mark("backward", about=blocked_by)
        self.is_following = False

    def is_averaged(self, field: int) -> bool:
        """Return True: a bucket is sent only when the node has averaged its gradients."""
        return True

    def accepts(self, field: int) -> bool:
        """Return True: ``may_predict`` has decided before."""
        return True

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Copy the values of a chunk."""
        out[...] = self.flat[chunk.start : chunk.stop]

    def gradients(self, chunks: Sequence[Chunk]) -> Memory:
        """Return the flat bytes, which hold these chunks until the next backward pass."""
        return PlainMemory({GRADIENTS: self.flat})
