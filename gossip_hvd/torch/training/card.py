"""A PyTorch model's payload slots on one card, of which the host keeps no copy.

All that changes a tensor, or reads it while the program goes on, is queued on the program's own
stream, so no kernel of the program can overtake it. The side stream copies to the host, and
computes the changes of late rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, reduce

import torch

from gossip_hvd.buffer.card import Card, Peak, Terms, Work
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.sparse import TopK
from gossip_hvd.engine.on_card import suits_a_card
from gossip_hvd.methods import Method
from gossip_hvd.torch.operations import compat
from gossip_hvd.torch.operations.tensors import tensor_of
from gossip_hvd.torch.training import cuda
from gossip_hvd.torch.training.cuda import Call, Streams
from gossip_hvd.torch.training.tensor_memory import History, Part, TorchMemory, flat, whole
from gossip_hvd.torch.training.top_k import DeviceTopK

Parts = list[tuple[slice, torch.Tensor]]
"""What each tensor has in a range of addresses, and which elements of the range these are."""

TEMPORARIES = 4
"""How many arrays ``_difference`` has at the same time, at most."""

FEWEST = 1 << 12
"""Elements that are not worth cutting to save memory."""


def memory_for(
    method: Method,
    layout: Layout,
    parameters: Sequence[torch.Tensor],
    slots: Iterable[str],
    history: History,
    part: Part = whole,
) -> TorchMemory:
    """A ``CardMemory`` if the model lies on one card and the method suits it."""
    first, *others = {parameter.device for parameter in parameters}
    streams = cuda.streams_of(first) if suits_a_card(method) and not others else None
    if streams is None:
        return TorchMemory(layout, parameters, slots, history, part)
    return CardMemory(streams, layout, parameters, slots, history, part)


class CardMemory(TorchMemory, Card):
    """See ``buffer.card.Card``, and ``TorchMemory`` for the arguments after ``streams``.

    Tensors are looked up at every use: a reference would keep the last step's gradients alive.
    """

    def __init__(
        self,
        streams: Streams,
        layout: Layout,
        parameters: Sequence[torch.Tensor],
        slots: Iterable[str],
        history: History,
        part: Part = whole,
    ) -> None:
        self._streams, self._device = streams, streams.device
        self._waits: list[Call] = []
        super().__init__(layout, parameters, slots, history, part)

    # As a ``Memory`` -------------------------------------------------------------------------

    def stretch(self, slot: str, start: int, stop: int) -> None:
        """The host can use nothing in place."""

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Copy from the card, and wait."""
        parts = self._found(slot, start, stop, torch.uint8)
        _clear_padding(parts, out)
        self._streams.here(lambda: _to_host(parts, out))()

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Copy to the card, and wait."""
        host = torch.from_numpy(values if values.flags.writeable else values.copy())

        def work() -> None:
            for where, part in self._found(slot, start, stop, torch.uint8):
                part.copy_(host[where], non_blocking=True)

        self._streams.here(work)()

    def save(self, slots: Iterable[str]) -> None:
        """Wait until all is mixed, and tell autograd."""
        waits, self._waits = self._waits, []
        for wait in waits:
            wait()
        super().save(slots)

    def follow(self) -> None:
        """Let the side stream wait for the gradients that backward has queued so far."""
        self._streams.follow()

    def aside(self, work: Call) -> None:
        """Run work on the side stream, and wait for it."""
        self._streams.aside(work)()

    # As a ``Card`` ---------------------------------------------------------------------------

    def pinned(self, nbytes: int) -> Bytes:
        """See ``Card.pinned``."""
        return self._streams.pinned(nbytes)

    def fetch(self, slot: str, cell: Chunk, out: Array, *, late: bool) -> Peak:
        """See ``Card.fetch``."""
        parts = self._cell(slot, cell)
        _clear_padding(parts, out)

        def snapshot() -> None:
            parts[:] = [(where, part.clone()) for where, part in parts]
            for _, part in parts:
                self._streams.share(part)

        def work() -> list[torch.Tensor]:
            _to_host(parts, out)
            return [part for _, part in parts] if out.dtype == "float16" else []

        if late:
            self._streams.here(snapshot)
        self._streams.follow()
        return _begin(self._streams.aside, work)

    def mix(
        self, slot: str, cell: Chunk, sent: Array | None, terms: Terms, *, predicted: bool = False
    ) -> Peak:
        """See ``Card.mix``."""
        parts, wide = self._cell(slot, cell), _wide(cell)
        most = max(FEWEST, cell.nbytes // TEMPORARIES // compat.itemsize(wide))

        def fresh() -> list[torch.Tensor]:
            for where, x in parts if sent is None else _pieces(parts, most):
                if sent is not None:
                    guess = self._to_card(sent[where])
                    error = (x - guess).masked_fill_(x == guess, -0.0)
                    x.copy_(guess)
                x.mul_(1.0 - sum(weight for weight, _ in terms))
                for weight, values in terms:
                    x.add_(self._to_card(values[where]), alpha=weight)
                if sent is not None:
                    x.add_(error)
            return [x for _, x in parts]

        def by_differences() -> list[torch.Tensor]:
            for where, x in _pieces(parts, most):
                own = x if sent is None else self._to_card(sent[where])
                x.add_(self._difference(own, terms, where, wide))
            return [x for _, x in parts]

        exact = (sent is None or predicted) and wide == getattr(torch, cell.dtype)
        return _begin(self._streams.here, fresh if exact else by_differences)

    def change(self, cell: Chunk, sent: Array, terms: Terms) -> tuple[list[torch.Tensor], Peak]:
        """See ``Card.change``; the list has it once it is complete."""
        made: list[torch.Tensor] = []

        def work() -> list[torch.Tensor]:
            made.append(self._difference(self._to_card(sent), terms, slice(None), _wide(cell)))
            return made

        return made, _begin(self._streams.aside, work)

    def add(self, slot: str, cell: Chunk, change: list[torch.Tensor]) -> Peak:
        """See ``Card.add``."""
        parts, total = self._cell(slot, cell), change.pop()
        self._streams.share(total)
        return _begin(self._streams.here, lambda: [x.add_(total[where]) for where, x in parts])

    def upload(self, values: Bytes) -> torch.Tensor:
        """See ``Card.upload``."""
        made = torch.empty(len(values), dtype=torch.uint8, device=self._device)
        self._copy(torch.from_numpy(values), made)
        return made

    def download(self, uploaded: torch.Tensor, out: Bytes) -> None:
        """See ``Card.download``."""
        self._copy(uploaded, torch.from_numpy(out))

    def _copy(self, source: torch.Tensor, target: torch.Tensor) -> None:
        def work() -> None:
            target.copy_(source)

        self._streams.here(work)()

    def call(
        self,
        slot: str,
        cell: Chunk,
        arrays: Mapping[str, torch.Tensor],
        work: Work,
        *,
        writes: bool,
    ) -> None:
        """See ``Card.call``."""
        parts, dtype = self._cell(slot, cell), getattr(torch, cell.dtype)

        def gathered() -> None:
            x = torch.zeros(cell.nbytes // compat.itemsize(dtype), dtype=dtype, device=self._device)
            for where, part in parts:
                x[where] = part
            work({slot: x, **{name: array.view(dtype) for name, array in arrays.items()}})
            for where, part in parts if writes else ():
                part.copy_(x[where])

        self._streams.here(gathered)()

    def codec(self, sparse: TopK) -> DeviceTopK:
        """See ``Card.codec``."""
        return DeviceTopK(sparse, self._device)

    def before_save(self, wait: Call) -> None:
        """See ``Card.before_save``."""
        self._waits.append(wait)

    def finish(self) -> None:
        """See ``Card.finish``."""
        self._streams.follow()
        self._streams.aside(lambda: None)()

    def _difference(
        self, own: torch.Tensor, terms: Terms, where: slice, wide: torch.dtype
    ) -> torch.Tensor:
        """``Σⱼ wⱼ (rⱼ − own)`` for some elements of a cell."""
        total: torch.Tensor | None = None
        for weight, values in terms:
            term = self._to_card(values[where]).to(wide)
            equal = term == own  # Equal infinities do not differ.
            term.sub_(own).masked_fill_(equal, 0).mul_(weight)
            total = term if total is None else total.add_(term)
            del term, equal  # before the next ones are made
        assert total is not None
        return total

    def _to_card(self, values: Array) -> torch.Tensor:
        return tensor_of(values, -1).to(self._device, non_blocking=True, copy=True)

    # Where the tensors are -------------------------------------------------------------------

    def _hold(self, slot: str, i: int, tensor: torch.Tensor) -> None:
        """Nothing is kept."""

    def _cell(self, slot: str, cell: Chunk) -> Parts:
        return self._found(slot, cell.start, cell.stop, getattr(torch, cell.dtype))

    def _found(self, slot: str, start: int, stop: int, dtype: torch.dtype) -> Parts:
        offsets, size, parts = self.layout.offsets, compat.itemsize(dtype), []
        for i, a, b in self.layout.pieces(start, stop):
            tensor = self._staged[slot].get(i, self._tensor(slot, self._parameters[i]))
            # Only a slot that was loaded in an earlier step, and is not used now, may lack one.
            if tensor is not None and self._forms[i].fits(tensor, self._device):
                part = flat(tensor.data).view(torch.uint8)[a - offsets[i] : b - offsets[i]]
                parts.append((slice((a - start) // size, (b - start) // size), part.view(dtype)))
        return parts


def _begin(queue: Callable[[Call], Call], work: Callable[[], list[torch.Tensor]]) -> Peak:
    """Queue work, and a copy to the host of the largest magnitude in what it returns."""
    found: list[torch.Tensor] = []

    def both() -> None:
        if results := work():
            peaks = (torch.linalg.vector_norm(result, torch.inf) for result in results)
            found.append(reduce(torch.maximum, peaks).to("cpu", non_blocking=True))

    wait = queue(both)

    @cache
    def peak() -> float:
        wait()
        return float(found[0]) if found else 0.0

    return peak


def _to_host(parts: Parts, out: Array) -> None:
    host = tensor_of(out, -1)
    for where, part in parts:
        host[where].copy_(part.to(host.dtype), non_blocking=True)


def _clear_padding(parts: Parts, out: Array) -> None:
    end = 0
    for where, _ in parts:
        out[end : where.start] = 0
        end = where.stop
    out[end:] = 0


def _pieces(parts: Parts, most: int) -> Iterator[tuple[slice, torch.Tensor]]:
    for where, part in parts:
        for start in range(where.start, where.stop, most):
            piece = part[start - where.start :][:most]
            yield slice(start, start + len(piece)), piece


def _wide(cell: Chunk) -> torch.dtype:
    return torch.float64 if cell.dtype == "float64" else torch.float32
