"""Sends buckets out of a TensorFlow graph while it goes on with backward.

    begin ─► send(bucket) for each, as soon as its values exist ─► the round

TensorFlow runs stateful operations in the order in which they were written. ``begin`` and the round
are stateful, and so keep their order with other steps. The calls between them are stateless.

Most updates of a variable need its own gradient only. Then the graph updates a bucket during
backward, and the real weights leave. Loss scaling and global clipping need all gradients first, so
a prediction leaves. A tape mixes the weights before the update, so they all leave at once.

Whatever the program does may hold the buckets up. So the edges of the finished graph, and not a
list of causes, say whether a step overlaps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from gossip_hvd.adapter.variables import packing
from gossip_hvd.adapter.variables.framework import Action, NodeAverage
from gossip_hvd.adapter.variables.overlap import BucketSource, UpdateRule
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.tensorflow.averaging import average_gradients, scaled
from gossip_hvd.tensorflow.graphs import BackwardPositions, when_traced
from gossip_hvd.tensorflow.host_calls import refuse_strategy_and_xla, run_on_host
from gossip_hvd.tensorflow.step_start import StepStart, ask_at_start
from gossip_hvd.tensorflow.threads import has_threads_for_overlap
from gossip_hvd.tensorflow.variable_memory import Pack, TensorFlowMemory

EAGER = "they run eagerly, outside tf.function or with run_eagerly=True"
ALL_AT_ONCE = (
    "no variable is updated before all gradients are known, as after tf.clip_by_global_norm (the "
    "optimizer's global_clipnorm does overlap), or if another tf.function computes them"
)
STATEFUL = (
    "the exchange has to wait for a stateful operation in or after backward, such as "
    "tf.debugging.check_numerics, tf.print or tf.py_function (move it behind the optimizer's step)"
)
ONE_THREAD = (
    "TensorFlow has one inter-op thread, so it cannot send while it computes (set "
    "TF_NUM_INTEROP_THREADS=2, and no other number in tf.config.threading)"
)


@dataclass
class _Verdict:
    """Why the runs of a traced step do not overlap; empty if they do."""

    blocked_by: str = ""


class _Sent(NamedTuple):
    """A bucket in the graph.

    Attributes:
        done: the result of the call that sends it.
        fields: those in it.
    """

    done: Any
    fields: list[int]


@dataclass
class _Step:
    """What ``average`` has traced of a step.

    Attributes:
        blocked_by: why nothing is sent early; empty if the graph tries to.
        gradients: the averaged ones, by field.
        is_tape: whether the weights leave before their update.
        scale: the result of ``begin``, the expected clipping factor; None if nothing is sent early.
        sent: the buckets that are sent early.
        predicted: the rule by which these buckets are predicted, if they are.
        verdict: what the finished graph says of them; None until the buckets are traced.
    """

    blocked_by: str = ""
    gradients: dict[int, Any] = field(default_factory=dict)
    is_tape: bool = False
    scale: Any = None
    sent: list[_Sent] = field(default_factory=list)
    predicted: UpdateRule | None = None
    verdict: _Verdict | None = None


class GraphOverlap:
    """The ``BackwardOverlap`` for TensorFlow; that protocol describes the methods."""

    def __init__(self, source: BucketSource, memory: TensorFlowMemory) -> None:
        self.source, self._memory = source, memory
        self._step = _Step()

    def expect_step(self, rule: Callable[[], UpdateRule]) -> None:
        """Do nothing: a graph holds both backward and the step."""

    def average(
        self,
        gradients: Mapping[int, Any],
        variables: Mapping[int, Any],
        how: NodeAverage,
        rule: UpdateRule | None,
    ) -> list[Any]:
        """Average the gradients over the node, and send predictions if the update needs them."""
        refuse_strategy_and_xla()
        averaged = average_gradients(list(gradients.values()), how)
        waits = rule is not None and rule.needs_all_gradients and self.source.slot == WEIGHTS
        step = self._step = _Step()
        if tf.executing_eagerly():
            step.blocked_by = EAGER
        elif rule is not None:
            step.blocked_by = (rule.unpredictable if waits else "") or rule.blocked_by
        if step.blocked_by:
            return averaged
        step.gradients = dict(zip(gradients, averaged, strict=True))
        start = partial(ask_at_start, how.routes.key) if how.routes else StepStart().ask
        step.scale = tf.cast(start(self._begin), tf.float32)
        if self.source.is_optional:  # ``run`` is traced in a branch, which waits for all inputs.
            self._send_values(step, step.gradients, how.packs)
            step.gradients |= {i: step.gradients[p.fields[0]] for p in how.packs for i in p.fields}
            step.verdict = _judged(step, self.source.layout)
        elif rule is None and self.source.slot == WEIGHTS:
            self._send_values(step, self._memory.read_variables(WEIGHTS))
            step.is_tape = True
        elif rule is not None and waits:
            self._send_predictions(step, step.gradients, variables, rule)
        return averaged

    def run(
        self, action: Action, numbers: Sequence[Any], gradients: Mapping[int, Any]
    ) -> dict[int, Any]:
        """Send the buckets unless ``average`` has, and then call the action."""
        source, memory, step = self.source, self._memory, self._step
        self._step = _Step()
        if step.scale is not None and not step.sent:
            is_mean = source.slot == GRADIENTS
            self._send_values(step, gradients if is_mean else memory.read_variables(WEIGHTS))
        # The graph keeps the function below, which therefore holds none of its tensors.
        verdict = step.verdict or _judged(step, source.layout)
        is_predicted = step.predicted is not None
        clipnorm = step.predicted.clipnorm if step.predicted else None

        def after_backward(*values: float) -> None:
            if is_predicted:
                source.learn_from_step(clipnorm)
            source.end(verdict.blocked_by)
            action(*values)

        is_staged, sent = bool(step.sent) and not is_predicted, [one.done for one in step.sent]
        return run_on_host(
            memory, [source.slot], after_backward, numbers, gradients, sent, staged=is_staged
        )

    def _send_values(
        self, step: _Step, values: Mapping[int, Any], packed_in: Sequence[packing.Pack] = ()
    ) -> None:
        for bucket in self.source.buckets:
            if not (some := {i: values[i] for i in bucket if i in values}):
                continue
            inside = (i for pack in packed_in if pack.fields[0] in some for i in pack.fields)
            fields = sorted({*some, *inside})
            send = partial(self._trace_send, step.scale, fields, some, packed_in)
            if self.source.is_optional:
                done = tf.cond(step.scale > 0, send, lambda: tf.constant(False))
            else:
                done = send()
            step.sent.append(_Sent(done, fields))

    def _trace_send(
        self,
        scale: Any,
        fields: Sequence[int],
        values: Mapping[int, Any],
        packed_in: Sequence[packing.Pack],
    ) -> Any:
        packs = self._memory.packs(fields)
        others = packing.unpacked(values, [one for one in packed_in if one not in packs])
        tensors = [values[one.fields[0]] if one in packed_in else one.join(others) for one in packs]
        return _stateless(partial(self._send, packs), [scale, *tensors])

    def _send_predictions(
        self,
        step: _Step,
        gradients: Mapping[int, Any],
        variables: Mapping[int, Any],
        rule: UpdateRule,
    ) -> None:
        step.predicted = rule
        unscale = 1.0 if rule.loss_scale is None else 1 / tf.convert_to_tensor(rule.loss_scale)
        factor = step.scale * unscale
        for bucket in self.source.buckets:
            fields = [i for i in bucket if i in gradients]
            if not fields:
                continue
            square = tf.add_n([_square(gradients[i]) for i in fields]) * unscale * unscale
            used = [scaled(gradients[i], factor) for i in fields]
            predicted = rule.predict(used, [variables[i] for i in fields])
            values = dict(zip(fields, predicted, strict=True))
            packs = self._memory.packs(fields)
            tensors = [pack.join(values) for pack in packs]
            done = _stateless(partial(self._send_if_usual, packs), [square, *tensors])
            step.sent.append(_Sent(done, fields))

    # What the graph calls in every step --------------------------------------------------------

    def _begin(self) -> float:
        """Return the expected clipping factor, or 0 if this step sends no buckets."""
        if not self.source.is_active:
            return 0.0
        self.source.begin()
        self._memory.use_variables()  # A step that has raised leaves its buckets staged.
        return self.source.trust.scale

    def _send(self, packs: Sequence[Pack], _: Array, *arrays: Array) -> None:
        self._memory.stage(self.source.slot, dict(zip(packs, arrays, strict=True)))
        self.source.send([i for pack in packs for i in pack.fields])

    def _send_if_usual(self, packs: Sequence[Pack], square: Array, *arrays: Array) -> None:
        if self.source.may_predict(float(square)):
            self._send(packs, square, *arrays)
        else:
            self.source.send(())


def _stateless(function: Callable[..., None], tensors: Sequence[Any]) -> Any:
    """Call a function as soon as the graph has these tensors; returns what to wait for."""

    def body(*arrays: Array) -> np.bool_:
        function(*arrays)
        return np.True_

    with tf.device("/cpu:0"):
        return tf.numpy_function(body, tensors, tf.bool, stateful=False)


def _judged(step: _Step, layout: Layout) -> _Verdict:
    """Return the verdict on a step, which is complete once its graph is."""
    verdict = _Verdict(step.blocked_by)

    def judge() -> None:
        verdict.blocked_by = _why_buckets_wait(step, layout)
        if not (verdict.blocked_by or has_threads_for_overlap()):
            verdict.blocked_by = ONE_THREAD

    if step.sent:
        when_traced(judge)
    return verdict


def _why_buckets_wait(step: _Step, layout: Layout) -> str:
    """Return why the finished graph allows at most half of the possible overlap; else nothing.

    A bucket overlaps by its bytes times the part of backward that follows it. It could leave with
    its last gradient, and under a tape with the first of all.
    """
    trained = [one for one in step.sent if not step.gradients.keys().isdisjoint(one.fields)]
    if len(trained) < 2:
        return ""
    positions = BackwardPositions()
    ready = {i: positions.of([getattr(g, "values", g)]) for i, g in step.gradients.items()}
    start, end = min(ready.values()), max(ready.values())
    earliest, possible, actual = end, 0, 0
    for done, fields in trained:
        could_leave = start if step.is_tape else max(ready.get(i, 0) for i in fields)
        nbytes = sum(layout.fields[i].nbytes for i in fields)
        possible += nbytes * (end - could_leave)
        actual += nbytes * max(0, end - positions.of([done]))
        earliest = min(earliest, could_leave)
    if 2 * actual > possible:
        return ""
    return STATEFUL if possible and positions.of([step.scale]) > earliest else ALL_AT_ONCE


def _square(gradient: Any) -> Any:
    values = gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient
    real = tf.abs(values) if values.dtype.is_complex else values
    return 2 * tf.nn.l2_loss(tf.cast(real, tf.float32))
