"""Predicts the weights after the next step, so that gossip can send them during backward.

    ŷ = step(x, c·g)

``step`` is the optimizer's, to the bit (see ``predicted_step`` and ``predicted_tensors``). Gradient
clipping and loss scaling multiply all gradients by one number after backward; c is that of the last
step.

A wrong prediction moves the nodes apart, so a step is predicted only after a *regular* one, which
did what a prediction would have said. A loop that edits weights, single gradients or the learning
rate between backward and step, or leaves steps out, sends after the step, like ``"blocking"``. So
does the rest of a gradient that is not finite, or far larger than the last ones.

Whether a step was regular matters first in the next backward pass. So a GPU computes the comparison
while the host goes on, and the host reads it then.
"""

from __future__ import annotations

import inspect
import math
import weakref
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from typing import NamedTuple

import numpy as np
import torch

from gossip_hvd import messages
from gossip_hvd.adapter.trust import Trust
from gossip_hvd.buffer.device import Event, joined
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.flights.backward import SPIKE
from gossip_hvd.methods import Method
from gossip_hvd.methods.recipes import AUTO
from gossip_hvd.profiling import PREDICT, in_range
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, flat
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.precision import host_float64
from gossip_hvd.torch.core.step.predicted_step import (
    Inputs,
    PredictedStep,
    cloned,
    copied_together,
    host_norms,
)
from gossip_hvd.torch.core.step.ready import ChunkContent, ReadyGradients
from gossip_hvd.torch.core.step.regular_steps import Scaling, is_one, is_same_move
from gossip_hvd.torch.core.step.step_inputs import StepInputs

PREDICTED = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
"""Their steps work element by element. A subclass may do anything."""

TURNS = 8
"""Steps in which each gradient and probe is compared once, in a loop that has been regular."""

PROBED, VALUES = 4, 256
"""Tensors whose step is compared with its prediction, beside one of each group; values of each."""

UNPREDICTABLE = "steps of complex weights, or of 16-bit weights on the CPU, are not predicted"


def why_unpredicted(kind: type[torch.optim.Optimizer], timing: str | None, method: Method) -> str:
    """Why this optimizer's steps cannot overlap with backward; empty if they can.

    Under clipping a prediction changes the values slightly, and an unknown ``step`` may
    communicate. So other optimizers than ``PREDICTED`` overlap only if the timing is ``"auto"``.
    """
    if method.needs.replicated or kind in PREDICTED:
        return ""
    # The step of a base class would call the hooks of the program and of this library.
    steps = {inspect.unwrap(base.step) for base in kind.__mro__ if hasattr(base, "step")}
    if len(steps - {inspect.unwrap(torch.optim.Optimizer.step)}) > 1:
        return f"{kind.__name__} overrides the step of another optimizer, which cannot be predicted"
    if timing != AUTO:
        return f"only steps of SGD, Adam and AdamW are predicted by default, not {kind.__name__}'s"
    return ""


class _Comparison(NamedTuple):
    """What a GPU copies to the host after a step.

    Attributes:
        scaling: of that step's gradients.
        copied: returns the numbers of ``scaling``, and the probes' old, predicted and new weights.
        first_weight: the index at which those weights begin.
        eps: the relative rounding error of those weights.
    """

    scaling: Scaling
    copied: Callable[[], Array]
    first_weight: int
    eps: float


class Predictions(ReadyGradients):
    """The ``Source`` of gossip; see ``ReadyGradients`` for the arguments after ``optimizer``.

    Attributes:
        read_groups: returns the group that the next step uses for each parameter, by its id.
    """

    elementwise = True
    MISPREDICTED = (
        "the learning rate, the weights or the optimizer's state were changed between backward and "
        "step"
    )

    def __init__(
        self, optimizer: WrappedOptimizer, memory: TorchMemory, parameters: Sequence[torch.Tensor]
    ) -> None:
        super().__init__(memory, parameters)
        self.trust, self._optimizer = Trust(), optimizer
        self.read_groups = optimizer.groups_by_parameter
        self._step = PredictedStep(optimizer.kind)
        self._norms: dict[int, float] = {}
        self._measured: dict[int, float] = {}  # also those that are not accepted yet
        self._looked_up, self._last_shard = set[int](), set[int]()  # fields
        self._tensors = StepInputs(optimizer, memory, parameters, elementwise=self.elementwise)
        self._probes: dict[int, Inputs] = {}
        self._scaling: Scaling | None = None
        self._unjudged: _Comparison | None = None
        # The fields, gradients and versions that backward has left.
        self._left: tuple[list[int], list[weakref.ref[torch.Tensor]], list[int]] = [], [], []
        self._used: tuple[weakref.ref[torch.Tensor], int] | None = None
        self._square, self._awaits_step = 0.0, False
        self._irregularity = ""  # of the last step that was not regular; empty for an overflow

    def saved(self) -> list[float]:
        """The trust, as plain numbers."""
        self._judge_last_step()
        trust = replace(self.trust)
        if self._awaits_step:  # As the next backward would count it.
            trust.broken() if math.isfinite(self._square) else trust.overflowed()
        return [float(number) for number in astuple(trust)]

    def restore(self, saved: object) -> None:
        """Go on from the result of ``saved``; after anything else the next step blocks."""
        self.trust = Trust.restored(saved)
        self._awaits_step, self._unjudged = False, None

    # During backward ---------------------------------------------------------------------------

    def begin(self) -> None:
        """See ``ReadyGradients.begin``."""
        super().begin()
        self._judge_last_step()
        if self._awaits_step and math.isfinite(self._square):
            self._irregular("a backward pass had no step")
        elif self._awaits_step:  # A loss scaler has skipped it, and changes its scale.
            self.trust.overflowed()
        if self._adds_to_used():
            self.trust.regular = 0
            self._irregularity = "backward adds to the gradients of the last step, as in a GAN"
        self._looked_up, self._last_shard = set(), {*self._norms} or self._last_shard
        self._norms, self._square, self._awaits_step = {}, 0.0, False
        self._tensors.begin(self.read_groups())

    def _adds_to_used(self) -> bool:
        """Whether gradients have not been cleared: a GAN's generator passes through its critic."""
        used, version = self._used or (lambda: None, 0)
        if (gradient := used()) is None or gradient._version != version or not self._norms:
            return False
        parameter = self._parameters[min(self._norms)]
        return parameter.grad is gradient and bool(self._memory.part(parameter, gradient).any())

    def release(self) -> list[int]:
        """Keep aliases, since a hook may assign to ``grad.data`` before the C loops read it."""
        fields = super().release()
        for field in fields:
            self._gradients[field] = self._gradients[field].data
        return fields

    def accepts(self, field: int) -> bool:
        """Whether its step can be predicted, and the gradient so far is of the usual size."""
        trust, nbytes = self.trust, self._nbytes[field]
        if field not in self._looked_up:
            self._find_inputs(field)
        if field not in self._tensors.found:
            self._refused[UNPREDICTABLE] += nbytes
            return False
        norm = self._norms[field] = self._measured[field]
        self._square += norm * norm
        usual = trust.scale * math.sqrt(self._square) <= SPIKE * trust.norm
        if trust.regular < trust.needed:
            self._refused[self._irregularity] += nbytes
        return usual and trust.regular >= trust.needed

    def _find_inputs(self, field: int) -> None:
        """Look up what the step of this field's batch reads, and on the host measure its gradients.

        A rank predicts only its shard, which is usually that of the last step.
        """
        fields = [i for i in self._batches[field].fields if i not in self._looked_up]
        if field in self._last_shard:
            fields = [i for i in fields if i in self._last_shard]
        self._looked_up.update(fields)
        fields = self._tensors.look_up(fields)
        if self._device is None:
            norms = host_norms([*map(self._gradients.__getitem__, fields)])
            self._measured.update(zip(fields, norms, strict=True))

    @in_range(PREDICT)
    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Write ŷ."""
        places, values = self._open(chunk, out)
        runs = self._tensors.runs_in(chunk, places)
        self._step.write(runs, self._gradients, self.trust.scale, values)

    @in_range(PREDICT)
    def _pack(self, chunks: Sequence[Chunk]) -> torch.Tensor:
        """Return ŷ of a batch on a GPU."""
        assert self._device is not None
        inputs = [
            self._tensors.found[i].inputs(self._gradients[i], first, count)
            for chunk in joined(chunks)
            for i, (first, count, _) in ChunkContent.of(self._memory.layout, chunk).places.items()
        ]
        weights = self._device.scattered(chunks, self._weights)
        found = weights.pack()
        views = [found[start : start + len(part)] for start, part in weights.parts]
        self._step.in_place(copied_together(inputs, views), self.trust.scale)
        return found

    def _measure(self, fields: list[int]) -> Event:
        """Let the GPU compute the norms of these gradients."""
        gradients = [self._gradients[i] for i in fields]
        event = self._queue_behind(
            fields, lambda: compat.norms([*map(flat, gradients)]).to("cpu", non_blocking=True)
        )
        return event.then(
            lambda norms: self._measured.update(zip(fields, norms.tolist(), strict=True))
        )

    def wait(self) -> None:
        """Wait for the whole stream, so that ``Engine.before_reduced`` costs no second wait."""
        if self._events and self._device:
            self._events.close()
            self._device.synchronize()
        super().wait()

    def end(self, unsent_bytes: int) -> None:
        """Keep a few values, to see after the step whether it was regular."""
        self._probes = self._new_probes()
        self._awaits_step, self._scaling = True, None
        super().end(unsent_bytes)
        self._tensors.end()

    def _new_probes(self) -> dict[int, Inputs]:
        measured, found = sorted(self._norms), self._tensors.found
        spread = measured[:: max(1, len(measured) // PROBED)]
        firsts = {id(found[i].group): i for i in measured}
        probes = {}
        for i in self._in_turn(sorted({*spread, *firsts.values()})):
            one = found[i].inputs(self._gradients[i], 0, VALUES).copied()
            probes[i] = one._replace(gradient=one.gradient.clone(), group=cloned(one.group))
        return probes

    def _note_changes(self) -> None:
        """Gossip repeats no round, so ``before_step`` alone looks for changed gradients."""
        if self.trust.scale == 1:  # Otherwise all gradients are measured again.
            self._left = [*self._gradients], [*map(weakref.ref, self._whole)], self._versions

    def _in_turn(self, fields: list[int]) -> list[int]:
        """All of them, until the loop has proved regular; then other ones in each step."""
        trust = self.trust
        turns = min(TURNS, len(fields)) if trust.regular > trust.needed + 1 else 1
        return fields[int(trust.regular) % turns :: turns] if fields else []

    # During the step ---------------------------------------------------------------------------

    def note_overflow(self) -> None:
        """Take another rank's overflow for this one's, since the loss scale changes here too."""
        self._judge_last_step()
        self._square = math.inf

    def before_step(self) -> None:
        """Measure the gradients again, since the program may have multiplied them."""
        fields = sorted(self._norms)
        if self._awaits_step and self.trust.scale == 1 and self._seem_unchanged():
            fields = self._in_turn(fields)  # A change through ``.data`` leaves the versions.
        gradients = self._present(fields)
        present = [g for g in gradients if g is not None and not g.is_sparse]
        if not (self._awaits_step and present and len(present) == len(fields)):
            return
        present = self._memory.parts(fields, present)
        if (used := self._parameters[min(self._norms)].grad) is not None:
            self._used = weakref.ref(used), used._version
        self._scaling = Scaling(
            [self._norms[i] for i in fields],
            compat.norms([*map(flat, present)]) if self._device else host_norms(present),
            getattr(self._optimizer.itself, "grad_scale", None),
            max(torch.finfo(dtype).eps for dtype in {g.dtype for g in present}),
            self.trust.scale,
        )

    def _seem_unchanged(self) -> bool:
        fields, references, versions = self._left
        return self._are_unchanged(fields, [reference() for reference in references], versions)

    def after_step(self) -> None:
        """Decide whether the next step is predicted, or let a GPU compute what that takes."""
        awaited, self._awaits_step, scaling = self._awaits_step, False, self._scaling
        if not (awaited and self._norms):
            return
        if not math.isfinite(self._square):
            self.trust.overflowed()
        elif scaling is not None and self._device:
            self._unjudged = self._start_comparison(scaling)
        else:
            self._judge(None if scaling is None else scaling.factor(), self._as_predicted)

    def _judge(self, scale: float | None, as_predicted: Callable[[float], bool]) -> None:
        """Count the last step, before which the gradients were multiplied by ``scale``, if any."""
        trust = self.trust
        if scale is None:
            self._irregular(
                "gradients were changed after backward, and not by one factor as in clipping by "
                "norm"
            )
        elif not as_predicted(scale):
            self._irregular(self.MISPREDICTED)
        else:
            trust.count_regular_step(math.sqrt(self._square), scale)
            if trust.regular > trust.needed:
                self._irregularity = ""

    def _as_predicted(self, scale: float) -> bool:
        probes = [*self._probes.values()]
        before = torch.cat([flat(one.weights)[:VALUES] for one in probes])
        found = torch.cat(self._probed_weights())
        expected = self._stepped_probes(probes, 1.0 if is_one(scale) else scale)
        if is_one(scale):
            return torch.equal(expected, found)
        weights = host_float64(torch.stack([before, expected, found])).numpy()
        return is_same_move(weights, _rounding_of(probes))

    def _start_comparison(self, scaling: Scaling) -> _Comparison:
        """Step the probes on a GPU, and start to copy them and the norms to the host, together."""
        assert self._device is not None
        probes, (numbers, factor) = [*self._probes.values()], scaling.on_gpu()
        before = torch.cat([one.weights for one in probes])
        self._step.in_place([_scaled(one, factor) for one in probes], 1.0)
        stepped, found = [one.weights for one in probes], self._probed_weights()
        copied = self._device.start_copy(torch.cat([numbers, before, *stepped, *found]))
        return _Comparison(scaling, copied, len(numbers), _rounding_of(probes))

    def _judge_last_step(self) -> None:
        """Read a GPU's comparison, which the round of that step has waited for."""
        if self._unjudged is None:
            return
        (scaling, copied, first_weight, eps), self._unjudged = self._unjudged, None
        numbers, values = np.split(copied().astype(np.float64), [first_weight])
        _, expected, found = weights = values.reshape(3, -1)
        self._judge(
            scaling.with_numbers(numbers).factor(),
            lambda c: np.array_equal(expected, found) if is_one(c) else is_same_move(weights, eps),
        )

    def _probed_weights(self) -> list[torch.Tensor]:
        """Return the model's weights in the place of each probe."""
        return [flat(self._weights(i))[:VALUES] for i in self._probes]

    def _stepped_probes(self, probes: Sequence[Inputs], scale: float) -> torch.Tensor:
        return self._step.stepped(probes, scale)

    def _irregular(self, why: str) -> None:
        self._irregularity = why
        if self.trust.broken():
            messages.detail(
                f"timing='backward' has mispredicted a step, since {why}. The mean over nodes is "
                "exact, and the next steps block; timing='blocking' never predicts."
            )


def _scaled(probe: Inputs, factor: torch.Tensor) -> Inputs:
    """Multiply a probe's gradient by a number on the GPU, which must not be rounded to 16 bits."""
    gradient = probe.gradient
    wide = gradient.to(torch.promote_types(gradient.dtype, torch.float32))
    return probe._replace(gradient=(wide * factor).to(gradient.dtype))


def _rounding_of(probes: Sequence[Inputs]) -> float:
    return max(torch.finfo(one.weights.dtype).eps for one in probes)
