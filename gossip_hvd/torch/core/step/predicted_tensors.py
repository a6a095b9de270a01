"""Predicts the step of any optimizer that updates each tensor by itself, as LARS and LAMB do.

Nothing here knows a formula. The optimizer's own ``step`` runs on a stand-in, which has copies of
one whole tensor, of its gradient and state, and of the optimizer's plain attributes. So it can
reach nothing of the real optimizer, and a step that needs more raises an error. A step that reaches
other parts of the program (``step_effects``), or whose tensors are on a GPU, does not get here.

Whether the result is right is found out as for every prediction: the first step is not predicted,
and each step is compared with the stand-in's on a few tensors, other ones each time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, flat, whole
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.optimizers.sandbox import PLAIN, is_plain, stand_in
from gossip_hvd.torch.core.step.predicted_step import Inputs
from gossip_hvd.torch.core.step.prediction import PREDICTED, PROBED, VALUES, Predictions
from gossip_hvd.torch.core.step.step_effects import outside_name

OF_ALL_TENSORS = "params", "param_names"
"""The entries of a group that list its tensors."""

NOT_WHOLE = "this optimizer's steps are predicted only for whole tensors without weight copies"


def why_no_stand_in(kind: type[torch.optim.Optimizer], parameters: Sequence[torch.Tensor]) -> str:
    """Why this optimizer's step must not run on copies; empty if it may, or need not."""
    if kind in PREDICTED:
        return ""
    if name := outside_name(kind):
        return f"{kind.__name__}.step uses {name!r}, so it cannot safely be repeated on copies"
    devices = {parameter.device for parameter in parameters}
    # There a step for each tensor would take thousands of kernels.
    if any(device.type != "cpu" or cuda.streams_of(device) for device in devices):
        return "on a GPU only steps of SGD, Adam and AdamW are predicted"
    return ""


def predictions_for(
    optimizer: WrappedOptimizer, memory: TorchMemory, parameters: Sequence[torch.Tensor]
) -> Predictions | None:
    """Return the cheapest kind of predictions that fits this optimizer; None if none does."""
    if why_no_stand_in(optimizer.kind, parameters):
        return None
    kind = Predictions if optimizer.kind in PREDICTED else TensorPredictions
    return kind(optimizer, memory, parameters)


class TensorPredictions(Predictions):
    """The ``Source`` of gossip for an optimizer whose step reads whole tensors."""

    elementwise = False
    MISPREDICTED = (
        "this optimizer's step of one tensor depends on other tensors or on chance, or "
        + Predictions.MISPREDICTED
    )

    def __init__(
        self, optimizer: WrappedOptimizer, memory: TorchMemory, parameters: Sequence[torch.Tensor]
    ) -> None:
        super().__init__(optimizer, memory, parameters)
        is_whole = memory.part is whole and len(self._fields) == len(parameters)
        self._failure = "" if is_whole else NOT_WHOLE
        self._attributes: dict[str, Any] = {}
        self._stepped: dict[int, torch.Tensor] = {}  # by field, until all its chunks are read
        self._unread: dict[int, int] = {}  # the number of its values that are not
        self._turn = 0

    def begin(self) -> None:
        """Read the optimizer's attributes, which its step may change."""
        super().begin()
        own = vars(self._optimizer.itself)
        self._attributes = {name: value for name, value in own.items() if is_plain(value)}
        self._attributes["defaults"] = own.get("defaults", {})
        self._stepped, self._unread = {}, {}

    def accepts(self, field: int) -> bool:
        """Refuse all fields once the stand-in has failed."""
        if self._failure:
            self._refused[self._failure] += self._nbytes[field]
        return not self._failure and super().accepts(field)

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Write ŷ."""
        places, values = self._open(chunk, out)
        for i, (first, count, at) in places.items():
            values[at : at + count] = self._predicted(i, first, count)

    def end(self, unsent_bytes: int) -> None:
        """Free the predictions of tensors that lie partly in another rank's shard."""
        super().end(unsent_bytes)
        self._stepped, self._unread = {}, {}

    def _predicted(self, field: int, first: int, count: int) -> torch.Tensor:
        """Return some values of a field's ŷ; after a failure x, which keeps the mean exact too."""
        if field not in self._stepped:
            copy = self._copy_of(field)
            if copy is not None and self._step_copy(copy, self.trust.scale):
                self._stepped[field] = flat(copy.weights)
            else:
                self._stepped[field] = flat(self._weights(field))
            self._unread[field] = len(self._stepped[field])
        self._unread[field] -= count
        values = self._stepped[field] if self._unread[field] else self._stepped.pop(field)
        return values[first : first + count]

    def _new_probes(self) -> dict[int, Inputs]:
        """Copy other tensors in each step, since an optimizer may treat a few of them specially."""
        measured, self._turn = sorted(self._norms), self._turn + 1
        stride = max(1, len(measured) // PROBED)
        copies = {i: self._copy_of(i) for i in measured[self._turn % stride :: stride]}
        return {i: copy for i, copy in copies.items() if copy is not None}

    def _as_predicted(self, scale: float) -> bool:
        try:
            return bool(self._probes) and super()._as_predicted(scale) and not self._failure
        finally:
            self._probes = {}

    def _stepped_probes(self, probes: Sequence[Inputs], scale: float) -> torch.Tensor:
        """Step each probe alone, and leave the program's random numbers as they are."""
        with torch.random.fork_rng([]):
            for probe in probes:
                self._step_copy(probe, scale)
        return torch.cat([flat(probe.weights)[:VALUES] for probe in probes])

    def _copy_of(self, field: int) -> Inputs | None:
        """Return copies of all that a field's step reads or writes; None if there can be none."""
        weights, state, group = self._tensors.found[field]
        options = {name: value for name, value in group.items() if name not in OF_ALL_TENSORS}
        try:
            return Inputs(*_copied((weights, self._gradients[field], state, options)))
        except TypeError as error:
            self._fail(error)
            return None

    def _step_copy(self, copy: Inputs, scale: float) -> bool:
        """Run the optimizer's step on a copy, without any hook; return whether it has worked."""
        (weights, gradient, state, group), kind = copy, self._optimizer.kind
        weights.grad = gradient if scale == 1 else gradient.mul_(scale)
        torch.get_num_threads()  # A new thread takes over this number, and so sums alike.
        try:
            groups = [{**group, "params": [weights.requires_grad_()]}]
            step = stand_in(kind, _copied(self._attributes), {weights: state}, groups)
            with torch.no_grad():
                step()
        except Exception as error:  # It is the program's code, which may raise anything.
            self._fail(error)
        return not self._failure

    def _fail(self, error: Exception) -> None:
        name = self._optimizer.kind.__name__
        self._failure = f"{name}.step does not work on a copy of one tensor ({error!r:.100})"


def _copied(value: Any) -> Any:
    """Return a copy that shares nothing mutable; raise TypeError for an unknown object."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone()
    if isinstance(value, Mapping):
        return {key: _copied(one) for key, one in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_copied, value))
    if isinstance(value, PLAIN):
        return value
    raise TypeError(f"it keeps an object of class {type(value).__name__}")
