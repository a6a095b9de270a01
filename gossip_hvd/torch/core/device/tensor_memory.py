"""A PyTorch model's payload slots, in the memory that PyTorch gave them.

A parameter keeps its own storage. On the CPU its bytes are used in place, in whatever order its
strides have, as they were when the optimizer was wrapped. A tensor on a GPU, with gaps, or whose
strides have changed is copied to the host and back (*staged*); the results are the same. Most
models on a GPU need no such copy: see ``device_memory``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.advice import name_of
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import Bytes, FieldMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.torch.core.operations import compat

NAMES = {
    torch.float32: "float32",
    torch.float64: "float64",
    torch.float16: "float16",
    torch.bfloat16: "bfloat16",
}
COMPLEX = {torch.complex64: torch.float32, torch.complex128: torch.float64}


def field_of(name: str, tensor: torch.Tensor) -> Field:
    """The field of one parameter; complex numbers count as pairs.

    Raises:
        ConfigError: for a dtype that cannot be averaged.
    """
    dtype, size, shape = tensor.dtype, tensor.numel(), tuple(tensor.shape)
    if dtype in COMPLEX:
        dtype, size, shape = COMPLEX[dtype], size * 2, (*shape, 2)
    if dtype not in NAMES:
        raise ConfigError(
            f"parameter {name!r} is {tensor.dtype}: only floating and complex parameters can be "
            "averaged. Freeze it (requires_grad=False) or make it a buffer."
        )
    return Field(name, NAMES[dtype], size, compat.itemsize(dtype), shape=shape)


def require_apart(names: Sequence[str], tensors: Sequence[torch.Tensor | None]) -> None:
    """Refuse two parameters in one memory, which a round would mix twice.

    Raises:
        ConfigError: names both.
    """
    found: dict[tuple[torch.device, int], str] = {}
    for name, tensor in zip(names, tensors, strict=True):
        if tensor is None or not tensor.numel() or tensor.layout != torch.strided:
            continue
        other = found.setdefault((tensor.device, tensor.data_ptr()), name)
        if other != name:
            raise ConfigError(
                f"parameters {other!r} and {name!r} lie in the same memory, so a round would mix "
                "it twice. Tie them as one parameter (decoder.weight = encoder.weight, not .data)."
            )


NOTHING: Bytes = np.empty(0, np.uint8)

History = Callable[[str, torch.Tensor], torch.Tensor | None]

Part = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""Of a parameter and a tensor like it, returns a view of what this rank exchanges."""


def whole(_: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    """The ``Part`` of a model that is not sharded."""
    return tensor


class _Form(NamedTuple):
    """How a parameter's elements lie behind its address: one after the other, in this order."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype

    @classmethod
    def of(cls, tensor: torch.Tensor) -> _Form:
        """The tensor's own strides where they leave no gaps, else those of a contiguous one."""
        stride = tensor.stride()
        if not _dense(tensor):
            stride = torch.empty(tensor.shape, device="meta").stride()
        return cls(tensor.shape, stride, tensor.dtype)

    def has_order_of(self, tensor: torch.Tensor) -> bool:
        """Whether a tensor has this form, apart from the strides of dimensions of length 1.

        These address nothing, and a 1 × 1 convolution's gradient takes them from its input.
        """
        if (tensor.shape, tensor.dtype) != (self.shape, self.dtype):
            return False
        dimensions = zip(self.shape, self.stride, tensor.stride(), strict=True)
        return all(length == 1 or own == other for length, own, other in dimensions)

    def staging(self, device: torch.device, beside: torch.device) -> torch.Tensor:
        """Memory of this form; pinned on the host beside a GPU, which then copies faster."""
        return torch.empty_strided(
            self.shape,
            self.stride,
            dtype=self.dtype,
            device=device,
            pin_memory=(device.type, beside.type) == ("cpu", "cuda"),
        )


class TorchMemory(FieldMemory):
    """The payload slots of one model; see ``buffer.memory.Memory``.

    Args:
        layout: of the parameters.
        parameters: in the layout's order.
        slots: which payload slots to hold, weights included.
        history: finds a parameter's buffer in the optimizer, for the slots ``"momentum"`` and
            ``"variance"``; None where there is none yet, which counts as zeros.
        part: is applied at every use, since FSDP may move a shard.

    Attributes:
        saved: the slots that rounds have changed since somebody has cleared it.
    """

    _device = torch.device("cpu")
    """Where rounds use the tensors."""

    _places: Sequence[Array] = ()
    _gradients: Mapping[int, torch.Tensor] | None = None

    def __init__(
        self,
        layout: Layout,
        parameters: Sequence[torch.Tensor],
        slots: Iterable[str] = (WEIGHTS,),
        history: History | None = None,
        part: Part = whole,
    ) -> None:
        super().__init__(layout)
        self._parameters, self._history = list(parameters), history
        self.part, self.saved = part, set[str]()
        self._forms = [_Form.of(part(p, p)) for p in self._parameters]
        # Where each tensor was when it was last looked at; a list compares faster than ten
        # thousand tensors are looked at one by one.
        known = (WEIGHTS, *slots)
        self._seen: dict[str, list[Any]] = {slot: [] for slot in known}
        self._staged: dict[str, dict[int, torch.Tensor]] = {slot: {} for slot in known}
        self.load([WEIGHTS])

    def load(self, slots: Iterable[str]) -> None:
        """Look where the tensors are now; copy in those that cannot be used in place.

        Raises:
            ConfigError: for a parameter whose shape or dtype has changed.
        """
        with torch.no_grad():
            for slot in slots:
                tensors = self._tensors(slot)
                seen = _places_of(tensors)
                if slot not in self.fields:
                    self.fields[slot] = [NOTHING] * len(tensors)
                if slot == WEIGHTS and self._seen[slot] and seen != self._seen[slot]:
                    require_apart([field.name for field in self.layout.fields], tensors)
                if self._staged[slot] or seen != self._seen[slot]:
                    before = self._seen[slot] or [None] * len(tensors)
                    for i, (tensor, place) in enumerate(zip(tensors, seen, strict=True)):
                        if place is None or place != before[i] or i in self._staged[slot]:
                            self._look(slot, i, tensor)
                    self._seen[slot] = seen

    def use_gradients(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Take these dense tensors, by field, for the gradients, and no parameter's ``grad``."""
        self._gradients = {id(self._parameters[i]): one for i, one in gradients.items()}

    def load_gradients(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Use the gradients of some fields in place while backward goes on; each must ``fit``."""
        if GRADIENTS not in self.fields:
            self.fields[GRADIENTS] = [NOTHING] * len(self._parameters)
        unseen = [object()] * len(self._parameters)  # None is the place of a sparse gradient.
        seen = self._seen[GRADIENTS] = self._seen[GRADIENTS] or unseen
        for (i, gradient), place in zip(
            gradients.items(), _places_of(gradients.values()), strict=True
        ):
            if place != seen[i] or i in self._staged[GRADIENTS]:
                self._staged[GRADIENTS].pop(i, None)
                self._hold(GRADIENTS, i, gradient)
                seen[i] = place

    def save(self, slots: Iterable[str]) -> None:
        """Copy back what was staged, and tell autograd which parameters have changed."""
        with torch.no_grad():
            for slot in slots:
                self.saved.add(slot)
                for i, values in self._staged[slot].items():
                    self._unstage(slot, self._parameters[i], values)
                if slot == WEIGHTS:  # A backward through an earlier forward must fail now.
                    compat.increment_versions(self._parameters)

    def sample(self, places: Sequence[Array]) -> Array:
        """The weights at these places of each field, in float32; only they leave a GPU."""
        found: Array
        have_moved = self._seen[WEIGHTS] != _places_of(self._tensors(WEIGHTS))
        if have_moved or self._staged[WEIGHTS]:
            found = self._sampled(places, [[i] for i in range(len(places))]).cpu().numpy()
            return found
        # The arrays are the weights themselves, and NumPy takes a tenth of PyTorch's time.
        # ``take`` would copy an array that is not aligned, as those mapped from safetensors are.
        fields = zip(self.layout.fields, self.fields[WEIGHTS], places, strict=True)
        parts = [data.view(dtype_of(field.dtype))[some] for field, data, some in fields]
        with np.errstate(over="ignore"):
            found = np.concatenate([part.astype(np.float32, copy=False) for part in parts])
        return found

    def _sampled(self, places: Sequence[Array], groups: Sequence[list[int]]) -> torch.Tensor:
        """Return the sample; the fields of a group are packed, which saves kernels on a GPU."""
        if self._places is not places:
            self._places, self._indices = places, []
            for group in groups:
                starts = accumulate((self.layout.fields[i].size for i in group), initial=0)
                shifted = [places[i] + start for i, start in zip(group, starts, strict=False)]
                self._indices.append(torch.from_numpy(np.concatenate(shifted)))
        tensors, parts = [], []
        for i, tensor in enumerate(map(self.part, self._parameters, self._parameters)):
            self._require_form(WEIGHTS, i, tensor)
            tensors.append(flat(tensor if _dense(tensor) else tensor.detach().contiguous()))
        for number, group in enumerate(groups):
            values = torch.cat([tensors[i] for i in group]) if group[1:] else tensors[group[0]]
            self._indices[number] = index = self._indices[number].to(values.device)
            parts.append(values.index_select(0, index).to(tensors[0].device, torch.float32))
        return torch.cat(parts)

    def fits(self, i: int, tensor: torch.Tensor) -> bool:
        """Whether a tensor lies in memory as field ``i`` does, so that ``flat`` has its order."""
        return not self.misfits([i], [tensor])

    @cached_property
    def row_major(self) -> list[bool]:
        """For each field, whether its addresses have the order of a contiguous tensor."""
        return [
            form.has_order_of(torch.empty(form.shape, dtype=form.dtype, device="meta"))
            for form in self._forms
        ]

    def misfits(self, fields: Iterable[int], tensors: Iterable[torch.Tensor]) -> set[int]:
        """Return the fields whose tensor cannot be used as it is; see ``fits``."""
        forms, device = self._forms, self._device
        return {
            i
            for i, t in zip(fields, tensors, strict=True)
            if t.layout is not torch.strided
            or not ((t.shape, t.stride(), t.dtype) == forms[i] or forms[i].has_order_of(t))
            or t.device != device
            or (forms[i].dtype in COMPLEX and t.is_conj())
            or t.is_neg()
        }

    def parts(self, fields: Iterable[int], tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return this rank's part of one tensor for each of these fields."""
        if self.part is whole:
            return tensors
        return [self.part(self._parameters[i], t) for i, t in zip(fields, tensors, strict=True)]

    def _tensors(self, slot: str) -> Sequence[torch.Tensor | None]:
        if slot == WEIGHTS:
            return self.parts(range(len(self._parameters)), self._parameters)
        return [self._tensor(slot, parameter) for parameter in self._parameters]

    def _look(self, slot: str, i: int, tensor: torch.Tensor | None) -> None:
        """Find the bytes of one field."""
        if tensor is not None:
            self._require_form(slot, i, tensor)
            if self.fits(i, tensor):
                self._staged[slot].pop(i, None)
                self._hold(slot, i, tensor)
                return
        self._hold(slot, i, self._stage(slot, i, tensor))

    def _hold(self, slot: str, i: int, tensor: torch.Tensor) -> None:
        self.fields[slot][i] = flat(tensor).view(torch.uint8).numpy()

    def _stage(self, slot: str, i: int, tensor: torch.Tensor | None) -> torch.Tensor:
        """A copy that fits; zeros where there is no tensor."""
        values = self._staged[slot].get(i)
        if values is None:
            device = self._parameters[i].device
            values = self._staged[slot][i] = self._forms[i].staging(self._device, device)
        if tensor is None:
            values.zero_()
        else:
            values.copy_(tensor.to_dense() if tensor.is_sparse else tensor)
        return values

    def _unstage(self, slot: str, parameter: torch.Tensor, values: torch.Tensor) -> None:
        target = self._tensor(slot, parameter)
        if target is None:
            return
        if target.is_sparse:  # a gradient: no optimizer keeps sparse history
            parameter.grad = values.to_sparse(target.sparse_dim()).to(target.device)
        else:
            (target.data if slot == WEIGHTS else target).copy_(values)

    def _tensor(self, slot: str, parameter: torch.Tensor) -> torch.Tensor | None:
        tensor = self.find(slot, parameter)
        return None if tensor is None else self.part(parameter, tensor)

    def find(self, slot: str, parameter: torch.Tensor) -> torch.Tensor | None:
        """A parameter's tensor of a slot, as the program has it."""
        if slot == WEIGHTS:
            return parameter
        if slot == GRADIENTS:
            return parameter.grad if self._gradients is None else self._gradients.get(id(parameter))
        return None if self._history is None else self._history(slot, parameter)

    def _require_form(self, slot: str, i: int, tensor: torch.Tensor) -> None:
        """Refuse another shape; a weight's dtype may not change either."""
        form, name = self._forms[i], self.layout.fields[i].name
        if tensor.shape != form.shape or (slot == WEIGHTS and tensor.dtype != form.dtype):
            raise ConfigError(
                f"parameter {name!r} became {tensor.dtype} {tuple(tensor.shape)}; it was "
                f"{form.dtype} {tuple(form.shape)} when the optimizer was wrapped. Convert the "
                f"model first, then call {name_of('DistributedOptimizer')}."
            )


def _places_of(tensors: Iterable[torch.Tensor | None]) -> list[object]:
    """Return a list that stays equal as long as the tensors keep their addresses and forms."""
    return [
        None
        if t is None or t.layout is not torch.strided
        else (t.data_ptr(), t.shape, t.stride(), t.dtype)
        for t in tensors
    ]


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """The real numbers of a tensor whose elements lie without gaps, in their own order."""
    values = tensor.detach()
    if values.is_complex():
        values = torch.view_as_real(values)
    return values.as_strided((values.numel(),), (1,), values.storage_offset())


def _dense(tensor: torch.Tensor) -> bool:
    """Whether the strides fill memory without gaps or overlaps, in whatever order."""
    if tensor.is_contiguous():
        return True
    expected = 1
    for stride, size in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if size == 1:
            continue
        if stride != expected:
            return False
        expected *= size
    return True
