"""What a reduction knows of gradients: which travel together, which are averaged and weighed."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from gossip_hvd.failures.waits import Facts
from gossip_hvd.torch.core.device.cuda import Streams
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import (
    horovod,
    is_done,
    result_of,
    watched,
    without_result,
)
from gossip_hvd.torch.core.reduction import sparse
from gossip_hvd.torch.core.reduction.flat import FlatGradients

Named = tuple[str, torch.Tensor]
Names = Mapping[torch.Tensor, str]

_NOT_YET = object()


@dataclass
class Bundle:
    """Parameters whose gradients are reduced by one Horovod operation.

    Attributes:
        asked: whether the user wants just these together.
        sharded: whether its one member is a DTensor.
        launched: while it is under way, what each operation reduces.
        flat: takes its gradients, if they last travelled as one tensor.
    """

    members: list[Named]
    asked: bool = False
    sharded: bool = False
    ready: set[int] = field(default_factory=set)
    launched: list[Launched] = field(default_factory=list)
    flat: FlatGradients | None = None


@dataclass
class Launched:
    """One operation under way.

    Attributes:
        handle: Horovod's; None on a node of one rank.
        members: whose gradients it reduces.
        prepared: of each, what is reduced in place and how it was compressed; may be empty.
        flat: their gradients as one tensor, if that alone is prepared and reduced.
        scatters: whether it is a reduce-scatter, whose results are this rank's slices.
        collected: whether its results are in ``grad``.
        streams: of its GPU, if the side stream has these results, and not the program's; or None.
        error: what it has raised during backward.
    """

    handle: Any
    members: list[Named]
    prepared: list[tuple[torch.Tensor, Any]]
    flat: FlatGradients | None = None
    scatters: bool = False
    collected: bool = False
    streams: Streams | None = None
    error: Exception | None = None
    _result: Any = _NOT_YET
    _lock: threading.Lock = field(default_factory=threading.Lock)  # A handle gives its result once.

    def orders_streams(self) -> bool:
        """Return whether a GPU's stream can wait for it while the host goes on, as with NCCL."""
        orders = getattr(horovod, "orders_streams", None) if self.handle is not None else None
        return bool(orders and orders(self.prepared[0][0]))  # Horovod's own wait blocks the host.

    def has_ended(self, *, in_stream: bool = False) -> bool:
        """Whether it has succeeded; this never waits, and any thread may ask about CPU tensors.

        Args:
            in_stream: let the current stream wait for it instead; see ``orders_streams``.
        """
        if self.handle is None:
            return True
        if self._result is _NOT_YET and self.error is None and self._lock.acquire(blocking=False):
            try:
                if self._result is _NOT_YET and (in_stream or is_done(self.handle)):
                    self._result = result_of(self.handle)
            except Exception as error:
                self.error = error
            finally:
                self._lock.release()
        return self._result is not _NOT_YET

    def take_result(self) -> Any:
        """Return what ``wait`` has returned, and keep it no longer."""
        result, self._result = self._result, None
        return result

    def drop_result(self) -> None:
        """Keep ``wait`` from writing the result, which must not reach a later pass's gradients."""
        if self.handle is not None:
            self.handle = without_result(self.handle)

    def wait(self, facts: Callable[[], Facts]) -> Any:
        """Return what the handle gives; ``facts`` says who waits for whom."""
        with self._lock:
            if self.error is not None:
                raise self.error
            if self._result is _NOT_YET:
                self._result = None if self.handle is None else watched(self.handle, facts)
            return self._result


def gradients_of(members: Sequence[Named]) -> str:
    """Which gradients these are, for a sentence."""
    first, last = members[0][0], members[-1][0]
    return f"gradient of {first!r}" if first == last else f"gradients of {first!r} to {last!r}"


class AveragedGradients:
    """What reductions have left in ``grad``, by the id of its parameter.

    A program may change ``grad`` at any time: a penalty of its own, a parameter outside the graph,
    an accumulated pass. A tensor that a reduction has left there is recognised; any other is new.

    Args:
        scales: says whether each gradient is multiplied by a factor, once.

    Attributes:
        weighed: parameters whose gradient has been multiplied, or whose hook has done so.
        absent: parameters that this rank had no gradient of.
        grown: whether a backward pass has added to them without averaging.
    """

    def __init__(self, scales: Callable[[], bool]) -> None:
        self._scales = scales
        self.weighed: set[int] = set()
        self.absent: set[int] = set()
        self.grown = False
        self._left: dict[int, weakref.ref[torch.Tensor]] = {}
        self._stepped: dict[int, tuple[weakref.ref[torch.Tensor], int]] = {}

    @property
    def any(self) -> bool:
        """Whether there is any; a node of one rank usually has none, and need not look for them."""
        return bool(self._left) or self.grown

    def leave(self, members: Iterable[tuple[str, Any]]) -> None:
        """A reduction has left the present gradients of these parameters."""
        self.grown = False
        for _, parameter in members:
            key, gradient = id(parameter), parameter.grad
            if gradient is None:
                continue
            self._left[key] = weakref.ref(gradient)
            if key in self.absent:
                self.absent.remove(key)
                # No rank of the node had one, so one that the program sets later is new.
                if self._scales() and sparse.is_zero(gradient):
                    self.weighed.discard(key)

    def replaced(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Whether the program has put another gradient in the place of any of these."""
        left = self._left
        for p in parameters:
            if (gradient := p.grad) is not None and id(p) in left and left[id(p)]() is not gradient:
                return True
        return False

    def stepped(self) -> None:
        """The optimizer has used the gradients; a second step may use the same ones."""
        self.grown = False
        self._stepped.clear()
        if self._scales():
            for key, left in self._left.items():
                if (gradient := left()) is not None:
                    self._stepped[key] = left, gradient._version
        self.weighed.clear()

    def clear(self) -> None:
        """All gradients to come are new."""
        self.grown = False
        self._left.clear()
        self._stepped.clear()
        self.weighed.clear()
        self.absent.clear()

    def drop(self, ids: set[int]) -> None:
        """Forget these parameters; an id may be another one's later."""
        self.weighed -= ids
        self.absent -= ids
        for known in (self._left, self._stepped):
            for key in ids & known.keys():
                del known[key]

    def is_weighed(self, key: int, gradient: torch.Tensor) -> bool:
        """Whether this gradient has been multiplied already."""
        if key in self.weighed:
            return True
        if key not in self._stepped:
            return False
        stepped, version = self._stepped[key]
        return stepped() is gradient and version == gradient._version


class Weighing:
    """Multiplies what backward adds to a parameter's ``grad``, and nothing else.

    A hook on the parameter itself would also change what ``torch.autograd.grad`` returns.

    Args:
        parameter: it requires a gradient.
        scale: gives the factor.
        known: the parameter's id is added to it when a gradient has been multiplied.
    """

    def __init__(
        self, parameter: torch.Tensor, scale: Callable[[], float], known: set[int]
    ) -> None:
        key = id(parameter)

        def weigh(gradients: Sequence[torch.Tensor | None]) -> tuple[torch.Tensor | None, ...]:
            known.add(key)
            factor = scale()
            return tuple(one if one is None or factor == 1.0 else one * factor for one in gradients)

        # Whoever hooks this node must keep it, since the parameter does not.
        self._node = compat.accumulator_of(parameter)
        self._hook = self._node.register_prehook(weigh)

    def remove(self) -> None:
        """Multiply no more."""
        self._hook.remove()
