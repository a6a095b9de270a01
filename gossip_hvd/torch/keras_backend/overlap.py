"""Sends buckets during backward, when PyTorch is the backend of Keras.

Hooks on the parameters start the node's average of each bucket. When that has ended, an all-reduce
gets the gradients, and gossip a prediction of the weights. The program may still change gradients
before ``apply``. So the step compares them with what the hooks have seen, and the ranks of the node
vote: if anything differs, they average again, and the next steps are not predicted.

``loss.backward()`` adds to each parameter's ``grad``, and ``torch.autograd.grad`` does not; Keras
3.16 calls that with ``jit_compile=True``. So after a step whose hooks have seen nothing, the other
kind of hook is used.

The hooks act only in a backward pass for which a step is expected. Any other one, say for a
saliency map on one rank, would start a round that no other rank finishes.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

import torch

from gossip_hvd.adapter.variables.framework import Action, Framework, NodeAverage
from gossip_hvd.adapter.variables.host_routes import routed
from gossip_hvd.adapter.variables.overlap import UpdateRule
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.profiling import PREDICT, in_range
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.keras_backend.average import PendingAverage, native
from gossip_hvd.torch.keras_backend.sources import DeviceBuckets, HostBuckets, Tensors
from gossip_hvd.torch.keras_backend.tensor_lists import are_equal

UNEXPECTED = "your loop does not call optimizer.scale_loss(loss) before loss.backward()"
UNSEEN = (
    "backward calls no hook of a parameter, as when torch.compile has traced it or gradients are "
    "computed otherwise (try jit_compile=False)"
)
GOSSIPS = "method='auto' has changed to gossip, which sends nothing before the step under Keras"
CHANGED = (
    "gradients, weights or the learning rate change between backward and apply (the optimizer's "
    "global_clipnorm does overlap), or other variables have gradients than in the step before"
)


@dataclass
class _Bucket:
    """One bucket, or a group of them on a GPU, in one backward pass.

    Attributes:
        fields: those that had a gradient in the last step.
        gradients: this rank's own, by field, as the hooks have seen them; copies once all are.
        average: over the node; None until all gradients are there.
        is_sent: whether the average has been used.
    """

    fields: list[int]
    gradients: dict[int, torch.Tensor] = field(default_factory=dict)
    average: PendingAverage | None = None
    is_sent: bool = False


class HookOverlap:
    """The ``BackwardOverlap`` for PyTorch; that protocol describes the methods."""

    def __init__(
        self,
        source: HostBuckets | DeviceBuckets,
        framework: Framework,
        memory: Memory,
        variables: Sequence[Any],
        how: NodeAverage,
    ) -> None:
        self.source, self._framework, self._memory = source, framework, memory
        self._variables, self._parameters = variables, [*map(native, variables)]
        self._bucket_of = {i: number for number, one in enumerate(source.groups) for i in one}
        self._hooks: dict[int, compat.Hook] = {}
        weakref.finalize(self, _remove, self._hooks).atexit = False
        self._blocked_by = ""
        self._accumulates = True
        self._prepare([i for i, one in enumerate(self._parameters) if one.requires_grad], how)

    def _prepare(self, fields: list[int], how: NodeAverage) -> None:
        """Expect gradients of these fields in the next step."""
        self._fields, self._how = fields, how
        self._rule: UpdateRule | None = None
        self._inputs: object = None
        self._rates: list[torch.Tensor] = []
        self._buckets = [_Bucket([]) for _ in self.source.groups]
        for i in fields:
            self._buckets[self._bucket_of[i]].fields.append(i)
            if i not in self._hooks and self._parameters[i].requires_grad:
                self._hooks[i] = self._add_hook(i)

    def _add_hook(self, index: int) -> compat.Hook:
        parameter, overlap = self._parameters[index], weakref.ref(self)
        if self._accumulates:
            hook = compat.untraced(partial(_on_accumulated, overlap, index))
            return compat.after_accumulating(parameter, hook)
        hook = compat.untraced(partial(_on_computed, overlap, index))
        return cast(compat.Hook, parameter.register_hook(hook))  # type: ignore[no-untyped-call]

    def _change_hooks(self) -> None:
        """Let ``_prepare`` add the other kind of hook."""
        self._accumulates = not self._accumulates
        _remove(self._hooks)
        self._hooks.clear()

    def expect_step(self, rule: Callable[[], UpdateRule]) -> None:
        """Let the hooks act until the next step."""
        if self._rule is None and not self._why_it_blocks(found := rule()):
            self._rule = found

    def on_gradient(self, index: int, gradient: torch.Tensor | None) -> None:
        """Take a field's gradient from backward, and send the buckets that have been averaged."""
        rule, number = self._rule, self._bucket_of[index]
        bucket = self._buckets[number]
        if rule is None or gradient is None or bucket.average or index not in bucket.fields:
            return
        if self._inputs is None:
            self._begin(rule)
        bucket.gradients[index] = gradient.to_dense()
        if len(bucket.gradients) == len(bucket.fields):
            own = [bucket.gradients[i] for i in bucket.fields]
            copies = torch._foreach_div(own, rule.static_scale)
            bucket.gradients = dict(zip(bucket.fields, copies, strict=True))
            self._start_average(number, copies)
        for one in reversed(self._buckets):
            if one.average and not one.is_sent and one.average.is_done():
                self._send(one, one.average.wait(), rule)

    def _begin(self, rule: UpdateRule) -> None:
        self._inputs = self._inputs_of_update(self._how)
        self._rates = [rate.clone() for rate in self._rates_of(rule)]
        if self.source.is_left_to_host:
            return
        if self.source.slot not in self._memory.slots:  # The round asks where the tensors are.
            self._memory.load([self.source.slot])
        self.source.begin()
        self.source.send(())

    def _start_average(self, number: int, gradients: Sequence[torch.Tensor]) -> None:
        how = replace(self._how, prefix=f"{self._how.prefix}_bucket_{number}")
        self._buckets[number].average = PendingAverage(gradients, how)

    def _send(self, bucket: _Bucket, values: list[torch.Tensor], rule: UpdateRule) -> None:
        source = self.source
        bucket.is_sent = True
        if source.is_left_to_host:
            return
        if source.slot != GRADIENTS:
            real = [one.abs() if one.is_complex() else one for one in values]
            norms = compat.norms(real)
            if rule.loss_scale is not None:
                norms /= native(rule.loss_scale)
            predict = partial(self._predict, bucket, values, rule)
            source.send_prediction(bucket.fields, norms, predict)
        elif source.is_trusted:  # Otherwise they might be sent twice.
            source.send_tensors(self._sent_early(bucket, values))

    def _predict(self, bucket: _Bucket, gradients: list[torch.Tensor], rule: UpdateRule) -> Tensors:
        factor: Any = self.source.trust.scale
        if rule.loss_scale is not None:
            factor = factor / native(rule.loss_scale)
        if rule.loss_scale is not None or factor != 1:
            gradients = [*torch._foreach_mul(gradients, factor)]
        variables = [self._variables[i] for i in bucket.fields]
        with self.source.without_waits:
            predicted = in_range(PREDICT)(rule.predict)(gradients, variables)
        return self._sent_early(bucket, predicted)

    def _sent_early(self, bucket: _Bucket, tensors: Sequence[torch.Tensor]) -> Tensors:
        """The layout has the elements of other tensors in another order; they leave later."""
        pairs = ((i, self._parameters[i], t) for i, t in zip(bucket.fields, tensors, strict=True))
        return {i: tensor.to(p.dtype) for i, p, tensor in pairs if p.is_contiguous()}

    def average(
        self,
        gradients: Mapping[int, Any],
        variables: Mapping[int, Any],
        how: NodeAverage,
        rule: UpdateRule | None,
    ) -> list[Any]:
        """Return the averages that backward has started, or new ones if those are outdated."""
        assert rule is not None
        self._blocked_by = self._why_it_blocks(rule)
        if self._blocked_by:
            return self._framework.average(list(gradients.values()), how)
        self.source.before_reduced()
        with torch.no_grad():
            is_unchanged = self._is_unchanged(gradients, how, rule)
            averaged = self._finish_averages(is_unchanged, rule)
        self.source.wait()
        if self._rule is None:
            self._blocked_by = "" if is_unchanged else UNEXPECTED
        elif self._inputs is None and not self.source.is_following:
            self._blocked_by = UNSEEN
            self._change_hooks()
        elif not is_unchanged:
            self._blocked_by = CHANGED
        if averaged is None:
            was_trusted = self.source.trust.broken()
            self.source.intact = self.source.intact and not was_trusted
            averaged = self._framework.average(list(gradients.values()), how)
        else:
            self.source.learn_from_step(rule.clipnorm)
        self._prepare(list(gradients), how)
        return averaged

    def _finish_averages(self, is_unchanged: bool, rule: UpdateRule) -> list[Any] | None:
        """Complete what any rank of the node has started; None if one cannot use the results."""
        votes = [int(not is_unchanged), *(int(one.average is not None) for one in self._buckets)]
        if (how := routed(self._how)).process_set is not None:
            votes = self._framework.highest(votes, replace(how, prefix=f"{how.prefix}_buckets"))
        has_changed, *started = votes
        for number, bucket in enumerate(self._buckets):
            if started[number] and not bucket.average:
                zeros = [torch.zeros_like(self._parameters[i]) for i in bucket.fields]
                self._start_average(number, zeros)
        averaged = []
        for bucket in self._buckets:
            means = bucket.average.wait() if bucket.average else []
            averaged += means
            # It is too late to overlap, but what is predicted must not depend on timing.
            if means and not (bucket.is_sent or has_changed):
                self._send(bucket, means, rule)
        return None if has_changed else averaged

    def _is_unchanged(
        self, gradients: Mapping[int, Any], how: NodeAverage, rule: UpdateRule
    ) -> bool:
        """Return whether the step has the inputs that the hooks have seen."""
        seen = {i: gradient for one in self._buckets for i, gradient in one.gradients.items()}
        if not (list(gradients) == self._fields == sorted(seen)):
            return False
        if self._inputs != self._inputs_of_update(how):
            return False
        if not all(isinstance(gradient, torch.Tensor) for gradient in gradients.values()):
            return False
        # Values are compared, since a change through ``.data`` leaves a tensor's version as it is.
        pairs = ([(seen[i], gradients[i].to_dense()) for i in one.fields] for one in self._buckets)
        rates = [*zip(self._rates, self._rates_of(rule), strict=True)]
        return are_equal([*pairs, rates], self.source.read_flag)

    def _inputs_of_update(self, how: NodeAverage) -> object:
        weight = how.current_weight()
        if self.source.slot == GRADIENTS:
            return weight
        return weight, [one._version for one in self._parameters]

    def _rates_of(self, rule: UpdateRule) -> list[torch.Tensor]:
        """Return the learning rate if a prediction uses it; to read it would wait for a GPU."""
        with self.source.without_waits:
            return [] if self.source.slot == GRADIENTS else [rule.rate()]

    def _why_it_blocks(self, rule: UpdateRule) -> str:
        if not (self.source.is_active or self.source.is_left_to_host):
            return GOSSIPS
        return rule.blocked_by or ("" if self.source.slot == GRADIENTS else rule.unpredictable)

    def run(
        self, action: Action, numbers: Sequence[Any], gradients: Mapping[int, Any]
    ) -> dict[int, Any]:
        """End backward, and call the action."""
        self.source.end(self._blocked_by)
        return self._framework.run(self._memory, [self.source.slot], action, numbers, gradients)


Reference = Callable[[], HookOverlap | None]


def _on_accumulated(overlap: Reference, index: int, parameter: torch.Tensor) -> None:
    _on_computed(overlap, index, parameter.grad)


def _on_computed(overlap: Reference, index: int, gradient: torch.Tensor | None) -> None:
    if (alive := overlap()) is not None:
        with torch.no_grad():
            alive.on_gradient(index, gradient)


def _remove(hooks: Mapping[int, compat.Hook]) -> None:
    for hook in hooks.values():
        hook.remove()
