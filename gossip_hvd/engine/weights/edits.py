"""Notices that the program has given the weights other values between two steps.

Nothing tells a library of ``model.load_state_dict`` or ``weight.data.mul_(mask)``. A method with an
anchor would take such a jump for progress, and its outer momentum would repeat it. So a sample of
every tensor is compared with what the last step has left. An edit counts if it is larger than a
few steps, and than the edit and the mixing before it. So clipping, weight decay by hand and weights
that were swapped out and in again do not count: they are a part of the step.

After a learning rate search or a divergence the steps are as large as the way back. So an edit also
counts, however large the steps were, if it returns to weights that this run has had before, or
replaces weights that have blown up.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence

import numpy as np

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.weights.deferred import Deferred
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS

VALUES = 256
"""Of each tensor."""

STEPS = 4
"""An edit of up to so many steps, or units in the last place, is a part of the step."""

DECAY = 0.9
"""How much of a step's size is still expected one step later."""

PRECISION = {"bfloat16": 7, "float16": 10}
"""Bits behind the point; other weights are sampled with the 23 of float32."""

HISTORY, HASHED = 1 << 14, 512
"""How many earlier weights are recognised beside the first, and by how many of their values."""

GOLDEN = (5**0.5 - 1) / 2


def clears_pruned(method: Method) -> bool:
    """Whether its arrays are cleared where a weight is zero, so that pruned weights stay so."""
    return bool(method.arrays) and not method.needs.shared


def places_in(size: int) -> Array:
    """Which values of a tensor are sampled: one in each equal part, in no fixed column."""
    if size <= VALUES:
        return np.arange(size)
    parts = np.arange(VALUES)
    return ((parts + parts * GOLDEN % 1) * (size / VALUES)).astype(np.int64)


def sample_of(memory: Memory, layout: Layout, places: Sequence[Array]) -> Array | None:
    """The weights at these places of each field, in float32; None if they cannot be read now.

    A memory with a method ``sample`` reads them itself, and need not copy the model from a GPU.
    One that is not ``readable`` would have to.
    """
    if isinstance(memory, Deferred):
        memory = memory.under
    own: Callable[[Sequence[Array]], Array] | None = getattr(memory, "sample", None)
    if own is not None:
        return own(places)
    if not getattr(memory, "readable", True):
        return None
    memory.load([WEIGHTS])
    found = [np.empty(0, np.float32)]
    for field, start, some in zip(layout.fields, layout.offsets, places, strict=True):
        if some.size:
            values = memory.stretch(WEIGHTS, start, start + field.nbytes)
            assert values is not None
            with np.errstate(over="ignore"):
                found.append(values.view(dtype_of(field.dtype))[some].astype(np.float32))
    return np.concatenate(found)


class Edits:
    """Follows the sampled weights of some nodes; every sample has a row for each of them.

    Args:
        layout: of the model.
        nodes: how many.
        masks: whether new zeros count too, however small these weights were.

    Attributes:
        places: which values of each field are sampled.
        sizes: bytes of each entry that ``saved`` may have.
    """

    def __init__(self, layout: Layout, nodes: int = 1, *, masks: bool = False) -> None:
        self.places = [places_in(field.size) for field in layout.fields]
        self._masks = masks
        bits = min((PRECISION.get(field.dtype, 23) for field in layout.fields), default=23)
        self._rounding = STEPS * 2.0**-bits
        self._numbers = np.zeros((5, nodes), np.float32)
        self._seen: list[Array] = []
        self._history: dict[int, int] = {}  # by their hash, at which look weights were last seen
        self._looks = 0
        sample = 4 * nodes * sum(some.size for some in self.places)
        self.sizes = {"numbers": self._numbers.nbytes, "seen": sample, "averaged": sample}

    @classmethod
    def of(cls, method: Method, layout: Layout, nodes: int = 1) -> Edits | None:
        """Those of a method; None if no edit concerns it."""
        masks = bool(method.needs.shared)
        return cls(layout, nodes, masks=masks) if method.anchored or masks else None

    def found(self, now: Array, *, surely: bool = True) -> Array:
        """For each node, whether the program has edited its weights since they were last seen.

        Args:
            now: the sample.
            surely: say no unless steps have been seen. A gradient tape takes its step between
                two rounds, where it looks like an edit.
        """
        step, edit, mixing, zeroed, _ = self._numbers
        if not self._seen:
            return np.zeros(len(step), bool)
        change = self._edit(now)
        large = change > STEPS * np.maximum(step, edit) + mixing
        found: Array = large & (step > 0) if surely else large
        if (sudden := (change > STEPS * edit) | ((change > 0) & (step == 0))).any():
            found |= sudden & (self._goes_back(now) | (self._replaces(now) & (step > 0)))
        found |= (np.isfinite(now) & ~np.isfinite(self._seen[-1])).any(axis=1)
        if self._masks:
            found |= self._zeroed(now) & (zeroed == 0) & (step > 0)
        return found

    def notice(self, now: Array) -> Array:
        """As ``found``; these are the weights from now on."""
        found = self.found(now)
        if self._seen:
            self._numbers[1], self._numbers[3] = self._edit(now), self._zeroed(now)
        self._seen, self._looks = [now], self._looks + 1
        for key in _hashes(now):
            self._history[key] = self._looks
        if len(self._history) > HISTORY * len(now):  # The older half goes, but not the first.
            kept = [*self._history.items()]
            self._history = dict(kept[: len(now)] + kept[len(kept) // 2 :])
        return found

    def undid_average(self, now: Array) -> Array:
        """For each node, whether the program has put back the weights from before an average."""
        if len(self._seen) < 2:
            return np.zeros(len(now), bool)
        with np.errstate(over="ignore", invalid="ignore"):
            before, after = (np.nansum(np.square(now - then), axis=1) for then in self._seen)
        found: Array = before < after
        return found

    def changed_suddenly(self, now: Array) -> Array:
        """For each node, whether the program has edited its weights, unlike after other steps.

        The edit may be too small for ``found``.
        """
        step, edit = self._numbers[:2]
        found: Array = (step > 0) & (self._edit(now) > STEPS * edit if self._seen else False)
        return found

    def stepped(self, now: Array, *, measures: bool = True) -> None:
        """The optimizer has changed the weights; unless this ``measures`` a step, so has more."""
        if self._seen and measures:
            step = _largest(now, self._seen[-1])
            self._numbers[0] = np.maximum(step, np.float32(DECAY) * self._numbers[0])
        self._numbers[2], self._seen = 0, [now]

    def mixed(self, now: Array, *, or_back: bool = False) -> None:
        """The library has changed them; ``or_back`` if the program may put the old ones back."""
        if self._seen:
            self._numbers[2] = np.maximum(self._numbers[2], _largest(now, self._seen[-1]))
        self._seen = [*self._seen[: int(or_back)], now]

    def begins(self, now: Array, nodes: Array | slice = slice(None)) -> None:
        """The method's state on these nodes begins with these weights."""
        self._numbers[4, nodes] = [zlib.crc32(row.tobytes()) >> 8 for row in now[nodes]]

    @property
    def origins(self) -> list[float]:
        """A checksum of the weights with which each node's state has begun."""
        found: list[float] = self._numbers[4].tolist()
        return found

    @property
    def known(self) -> bool:
        """Whether weights have been seen."""
        return bool(self._seen)

    def _edit(self, now: Array) -> Array:
        found: Array = np.min([_largest(now, then, self._rounding) for then in self._seen], axis=0)
        return found

    def _goes_back(self, now: Array) -> Array:
        """Whether these are the weights of more than a few steps ago."""
        looks = [self._history.get(key, self._looks) for key in _hashes(now)]
        return np.array(looks) < self._looks - STEPS

    def _replaces(self, now: Array) -> Array:
        """Whether the last weights were farther from these than zero is."""
        found: Array = _largest(now, self._seen[-1]) > _largest(now, np.zeros_like(now))
        return found

    def _zeroed(self, now: Array) -> Array:
        found: Array = ((now == 0) & (self._seen[-1] != 0)).any(axis=1)
        return found

    # Checkpoints -------------------------------------------------------------------------------

    def saved(self) -> dict[str, Bytes]:
        """Copies of all that is kept, as bytes."""
        kept = zip(self.sizes, (self._numbers, *self._seen), strict=False)
        return {name: array.flatten().view(np.uint8) for name, array in kept}

    def restore(self, saved: dict[str, Bytes]) -> None:
        """Go on from the result of ``saved``; without entries, as if nothing had been seen."""
        arrays = {name: data.view(np.float32).copy() for name, data in saved.items()}
        self._numbers.reshape(-1)[...] = arrays.pop("numbers") if "numbers" in arrays else 0
        self._seen = [array.reshape(self._numbers.shape[1], -1) for array in arrays.values()]


def _hashes(now: Array) -> list[int]:
    """Of each row, together with its number."""
    stride = max(1, now.shape[1] // HASHED)
    return [hash((node, row[::stride].tobytes())) for node, row in enumerate(now)]


def _largest(now: Array, then: Array, rounding: float = 0.0) -> Array:
    """Each row's largest finite change, beyond this relative rounding."""
    with np.errstate(over="ignore", invalid="ignore"):
        change = np.abs(now - then)
        if rounding:
            change -= np.float32(rounding) * np.abs(then)
    found: Array = change.max(axis=1, initial=0)
    if not np.isfinite(found).all():  # A maximum with a mask takes ten times as long.
        found = change.max(axis=1, where=np.isfinite(change), initial=0)
    return found
