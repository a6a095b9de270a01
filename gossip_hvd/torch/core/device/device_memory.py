"""A PyTorch model's payload slots on one GPU, of which the host keeps no copy.

All that changes a tensor, or reads it while the program goes on, is queued on the program's own
stream, so no kernel of the program can overtake it. The side stream copies snapshots to the host,
and computes predictions, quantization, the changes of late rounds and the rounds of skipped steps.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

import numpy as np
import torch

from gossip_hvd import messages
from gossip_hvd.adapter.host_reduction import HostReduction
from gossip_hvd.allreduce.stages import CopyingStages
from gossip_hvd.buffer import device
from gossip_hvd.buffer.device import (
    Chunks,
    Device,
    Event,
    Sent,
    Stopwatch,
    Terms,
    batches,
    joined,
    size_of,
)
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of, name_of
from gossip_hvd.compression.modulo import Modulo
from gossip_hvd.compression.rows import ROW
from gossip_hvd.compression.sparse import TopK
from gossip_hvd.engine.arithmetic.device_stage import runs_on_device
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import GRADIENTS, VARIANCE
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.device.cuda import Streams
from gossip_hvd.torch.core.device.kernel_check import passes_self_test, runs_all_reduce
from gossip_hvd.torch.core.device.tensor_memory import History, Part, TorchMemory, flat, whole
from gossip_hvd.torch.core.device.top_k import DeviceTopK
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import horovod, supports_device

if TYPE_CHECKING:
    from gossip_hvd.torch.core.device.mixing import Mixer
    from gossip_hvd.torch.core.device.modulo import Quantizer

Result = TypeVar("Result")

RESERVE = 10**9
"""Bytes of a GPU that stay free beyond the program's peak, for the scratch memory of a batch."""


class NodeGroup(NamedTuple):
    """The process set of a node's ranks, and the prefix of one model's operations on it."""

    process_set: Any
    prefix: str


def memory_for(
    method: Method,
    layout: Layout,
    parameters: Sequence[torch.Tensor],
    slots: Iterable[str],
    history: History,
    part: Part = whole,
    node: NodeGroup | None = None,
    host: HostReduction | None = None,
) -> TorchMemory:
    """Return a ``DeviceMemory`` if the model is on one GPU and the method can run there."""
    first, *others = {parameter.device for parameter in parameters}
    streams = cuda.streams_of(first) if runs_on_device(method) and not others else None
    if streams is None:
        return TorchMemory(layout, parameters, slots, history, part)
    memory = DeviceMemory(streams, node, layout, parameters, slots, history, part, host=host)
    if method.needs.drifts and not method.needs.shared:
        for dtype in {field.dtype for field in layout.fields}:
            memory.can_mix(dtype)  # A first launch beside NCCL's kernels may deadlock.
    return memory


class Scattered(NamedTuple):
    """The parts of tensors that make up a batch.

    Attributes:
        parts: flat views, each with its index in the batch; zeros lie between them.
        size: number of values in the batch.
        dtype: of a flat tensor for it.
        device: of that tensor.
    """

    parts: list[tuple[int, torch.Tensor]]
    size: int
    dtype: torch.dtype
    device: torch.device

    def allocate(self, size: int) -> torch.Tensor:
        """Return an uninitialized flat tensor with the batch's dtype and device."""
        return torch.empty(size, dtype=self.dtype, device=self.device)

    def pack(self, zeros: torch.Tensor | None = None) -> torch.Tensor:
        """Return a flat copy; ``zeros`` that are as long as every gap save an operation."""
        ends = [0, *(start + len(part) for start, part in self.parts)]
        gaps = [a - b for a, b in zip([*(s for s, _ in self.parts), self.size], ends, strict=True)]
        if (longest := max(gaps)) > (0 if zeros is None else len(zeros)):
            zeros = torch.zeros(longest, dtype=self.dtype, device=self.device)
        pieces = []
        for gap, (_, part) in zip(gaps, [*self.parts, (0, None)], strict=True):
            pieces += [zeros[:gap]] if gap and zeros is not None else []
            pieces += [] if part is None else [part]
        return torch.cat(pieces)

    def pack_on_host(self) -> torch.Tensor:
        """Return a flat copy in the host's memory; this takes none of the GPU's."""
        parts = [(start, part.cpu()) for start, part in self.parts]
        return self._replace(parts=parts, device=torch.device("cpu")).pack()

    def unpack(self, values: torch.Tensor) -> None:
        """Copy a flat tensor back."""
        sources = [values[start : start + len(part)] for start, part in self.parts]
        compat.copy_all([part for _, part in self.parts], sources)


class DeviceMemory(TorchMemory, Device):
    """Implements ``buffer.device.Device``; see ``TorchMemory`` for the arguments after ``node``.

    Tensors are looked up at every use: a reference would keep the last step's gradients alive.

    Args:
        streams: of the GPU.
        node: the ranks that ``broadcast`` reaches; None if it must not be used.
        host: has the host library's collectives on all ranks, if they may be used.
    """

    def __init__(
        self,
        streams: Streams,
        node: NodeGroup | None,
        *model: Any,
        host: HostReduction | None = None,
    ) -> None:
        self.streams, self._device, self._node = streams, streams.device, node
        self.can_broadcast = node is not None and supports_device(self._device)
        self._host, self._was_full = host, False
        self._unsaved: list[Event] = []
        self._reduced_versions: list[int] | None = None
        self._quantizers: dict[tuple[Any, str], Quantizer | None] = {}
        self._mixes: dict[str, bool] = {}
        self._last_sample: tuple[Sequence[Array], list[int], torch.Tensor | None] = (), [], None
        self._padding = self.allocate(4 * ROW)  # zeros, which fill a row in every narrow dtype
        self._last_peak = 0
        self._peak_of_program = 0
        self._pinned: weakref.WeakValueDictionary[int, Bytes] = weakref.WeakValueDictionary()
        super().__init__(*model)

    # As a ``Memory`` -------------------------------------------------------------------------

    def stretch(self, slot: str, start: int, stop: int) -> None:
        """The host can use nothing in place."""

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Copy from the GPU, and wait."""
        for chunk, part in _cut(start, stop, out):
            self.fetch(slot, [chunk], [part], late=False).wait()

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Copy to the GPU, and wait."""
        for chunk, part in _cut(start, stop, values):
            self._queue(partial(self._write, self._slot(slot, [chunk]), part)).wait()

    def _write(self, target: Scattered, values: Bytes) -> None:
        # PyTorch warns of a tensor that shares the memory of a read-only array.
        target.unpack(self._upload([values], may_block=values.flags.writeable))

    def save(self, slots: Iterable[str]) -> None:
        """Wait until all is merged, and tell autograd."""
        unsaved, self._unsaved = self._unsaved, []
        for event in reversed(unsaved):  # One wait is enough.
            event.wait()
        super().save(slots)

    def sample(self, places: Sequence[Array]) -> Array:
        """See ``TorchMemory.sample``."""
        event = self._queue(lambda: _to_host(self._sampled_in_batches(places)))
        return np.array(event.wait().numpy())  # A copy that is kept need not be pinned.

    def _sampled_in_batches(self, places: Sequence[Array]) -> torch.Tensor:
        fields = self.layout.fields
        groups = batches(range(len(fields)), lambda i: fields[i].size, lambda _: None, device.WIDE)
        return self._sampled(places, [*groups])

    def start_copy(self, tensor: torch.Tensor) -> Callable[[], Array]:
        """Start to copy a tensor of the program's stream to the host; the result waits for it.

        That wait does not block once the host has waited for any later work of the stream.
        """
        event = self.streams.here(lambda: _to_host(tensor).numpy())
        return lambda: np.array(event.wait())

    # As a ``Device`` -------------------------------------------------------------------------

    def start_sample(self, places: Sequence[Array]) -> Callable[[], Array]:
        """See ``Device.start_sample``."""
        if _in_background():  # The program's next kernels would not wait for the side stream.
            return self.sample(places).copy
        if (table := self._table_of_sample(places)) is None:
            return self.start_copy(self._sampled_in_batches(places))
        from gossip_hvd.torch.core.device.sampling import gather  # It imports Triton.

        return self.start_copy(gather(table))

    def _table_of_sample(self, places: Sequence[Array]) -> torch.Tensor | None:
        """Return where a kernel finds the sample, without a copy of the model; None if none can."""
        weights = self.parts(range(len(self._parameters)), self._parameters)
        dtypes = [field.dtype for field in self.layout.fields]
        if not all(map(self._mixes.get, dtypes)) or self.misfits(range(len(weights)), weights):
            return None
        addresses, (known_places, known, table) = [x.data_ptr() for x in weights], self._last_sample
        if places is not known_places or addresses != known:
            from gossip_hvd.torch.core.device.sampling import table_of  # It imports Triton.

            table = self.to_device(table_of(addresses, dtypes, places))
            self._last_sample = places, addresses, table
        return table

    def all_reduce_stages(self, buckets: Any, masses: Sequence[float], rms: Any) -> Any:
        """See ``Device.all_reduce_stages``."""
        if not runs_all_reduce(buckets, self, self._device):
            return None
        from gossip_hvd.allreduce.gpu import GpuStages  # It imports Triton.

        return self.unless_full(lambda: GpuStages(buckets, masses, rms, self), lambda: None)

    @property
    def has_collectives(self) -> bool:
        """See ``Device.has_collectives``."""
        return self._host is not None and self._host.collectives is not None

    def collective_stages(self, stages: Any) -> Any:
        """See ``Device.collective_stages``."""
        if self._host is None or isinstance(stages, CopyingStages):
            return None
        from gossip_hvd.allreduce.gpu_collectives import CollectiveStages  # It imports Triton.

        make = partial(CollectiveStages, stages, self._host.collectives)
        return self.unless_full(make, lambda: None)

    def to_device(self, array: Array) -> torch.Tensor:
        """See ``allreduce.gpu.Gpu``."""
        with torch.inference_mode(False):
            return self._upload([array.ravel()]).view(array.shape)

    def allocate(self, nbytes: int) -> torch.Tensor:
        """See ``allreduce.gpu.Gpu``."""
        with torch.inference_mode(False):
            return torch.zeros(nbytes, dtype=torch.uint8, device=self._device)

    def gradients_aside(self, fields: Sequence[int]) -> list[torch.Tensor]:
        """See ``allreduce.gpu.Gpu``."""
        self.follow()
        staged, parameters = self._staged[GRADIENTS], self._parameters
        found = (staged.get(i, self._tensor(GRADIENTS, parameters[i])) for i in fields)
        return cast(list[torch.Tensor], [*found])

    def follow(self) -> None:
        """See ``allreduce.gpu.Gpu``."""
        if not _in_background():
            self.streams.follow()

    def join(self) -> None:
        """See ``allreduce.gpu.Gpu``."""
        if not _in_background():
            self.streams.join()

    def pinned(self, nbytes: int) -> Bytes:
        """See ``Device.pinned``."""
        with torch.inference_mode(False):  # It is also written outside of that mode.
            array: Bytes = self.streams.pinned(nbytes).numpy()
        self._pinned[id(array)] = array
        return array

    def fetch(
        self,
        slot: str,
        chunks: Chunks,
        outs: Sequence[Array],
        *,
        late: bool,
        kept: list[Any] | None = None,
    ) -> Event:
        """See ``Device.fetch``."""
        values = self._slot(slot, chunks)
        pack = partial(self.unless_full, values.pack, values.pack_on_host)
        return self._read(pack, partial(self._download, outs=outs, kept=kept), late=late)

    def _read(
        self, pack: Callable[[], torch.Tensor], work: Callable[[torch.Tensor], Any], *, late: bool
    ) -> Event:
        """Queue work on a flat copy; if ``late``, the program waits only for that copy."""
        if not late or _in_background():
            return self._queue(lambda: work(pack()))
        snapshot = self._queue(lambda: self._share(pack()))
        self.streams.follow()
        return self.streams.aside(lambda: work(snapshot.take()))

    def unless_full(self, work: Callable[[], Result], otherwise: Callable[[], Result]) -> Result:
        """Return the result of ``work``, or that of ``otherwise`` if the GPU has no room for it."""
        try:
            return work()
        except torch.cuda.OutOfMemoryError:
            self._was_full = True
        messages.warn(
            "GPU out of memory",
            "this rank's GPU has run out of memory while it prepared a message. The host has "
            "taken over that work, and quantizes from now on, which gives the same results and is "
            "slower. A smaller batch leaves room for it on the GPU.",
            once=True,
        )
        return otherwise()  # Outside the handler, whose traceback keeps the attempt's tensors.

    def _share(self, tensor: torch.Tensor) -> torch.Tensor:
        """See ``Streams.share``; a tensor on the host needs nothing."""
        return self.streams.share(tensor) if tensor.device == self._device else tensor

    def quantizer(self, codec: Any, dtype: str) -> Quantizer | None:
        """See ``Device.quantizer``."""

        def make() -> Quantizer:
            from gossip_hvd.torch.core.device.modulo import Quantizer  # It imports Triton.

            memory = _weakly(self._upload), _weakly(self.pinned)
            return cast(Quantizer, self.aside(lambda: Quantizer(codec, dtype, *memory)).wait())

        def self_test() -> str:
            from gossip_hvd.torch.core.device.modulo_check import first_difference, sample_of

            return first_difference(make(), sample_of(dtype), self.aside)

        if (key := (codec, dtype)) not in self._quantizers:
            has_kernels = isinstance(codec, Modulo) and dtype != "float64"
            kind = self._device, *key
            works = has_kernels and passes_self_test("quantize gossip", kind, self_test)
            self._quantizers[key] = make() if works else None
        return self._quantizers[key]

    def read_rows(
        self,
        slot: str,
        chunks: Chunks,
        row: int,
        work: Callable[[Any], Any],
        *,
        early: Callable[[], Any] | None,
        late: bool,
    ) -> Event:
        """See ``Device.read_rows``."""
        if early is None:
            return self._read(self._slot(slot, chunks, row).pack, work, late=late)
        sizes = [*map(size_of, chunks)]
        return self.aside(lambda: work(self._in_rows(early().to(self._device), sizes, row)))

    def _in_rows(self, values: torch.Tensor, sizes: list[int], row: int) -> torch.Tensor:
        """Return a flat tensor whose parts of these sizes are filled to a multiple of ``row``."""
        *starts, size = np.cumsum([0, *(n + -n % row for n in sizes)]).tolist()
        if size == len(values):
            return values
        parts = [*zip(starts, torch.split(values, sizes), strict=True)]
        zeros = self._padding.view(values.dtype)
        return Scattered(parts, size, values.dtype, values.device).pack(zeros)

    def aside(self, work: Callable[[], Any]) -> Event:
        """See ``Device.aside``."""
        return self.streams.aside(work)

    def for_aside(self, called: Event) -> Callable[[], Any]:
        """See ``Device.for_aside``."""
        self._unsaved.remove(called)  # A wait would need its result.
        self.follow()
        return lambda: self._share(called.take())

    def fetch_early(
        self, values: Callable[[], Any], outs: Sequence[Array], kept: list[Any] | None = None
    ) -> Event:
        """See ``Device.fetch_early``."""
        return self.streams.aside(lambda: self._download(values(), outs, kept))

    def store(self, slot: str, chunks: Chunks, values: Sequence[Array]) -> Event:
        """See ``Device.store``."""
        return self.assign(slot, chunks, partial(self._upload, values))

    def assign(self, slot: str, chunks: Chunks, values: Callable[[], Any]) -> Event:
        """See ``Device.assign``."""
        target = self._slot(slot, chunks)
        return self._change(lambda: target.unpack(values()))

    def scale(self, slot: str, chunks: Chunks, factor: float) -> None:
        """See ``Device.scale``."""
        if parts := [part for _, part in self._slot(slot, chunks).parts]:
            torch._foreach_mul_(parts, float(dtype_of(chunks[0].dtype).type(factor)))

    def can_mix(self, dtype: str) -> bool:
        """See ``Device.can_mix``."""

        def self_test() -> str:
            from gossip_hvd.torch.core.device import mixing_check, sampling

            given = dtype, self._upload, self.aside
            return mixing_check.first_difference(*given) or sampling.first_difference(*given)

        if dtype not in self._mixes:
            self._mixes[dtype] = passes_self_test("mix weights", (self._device, dtype), self_test)
        return self._mixes[dtype]

    def _mixer(self, chunks: Chunks, slot: str | None = None, row: int = 1) -> Mixer:
        from gossip_hvd.torch.core.device.mixing import Mixer  # It imports Triton.

        parts = self._slot(slot, chunks, row).parts if slot else ()
        return Mixer(chunks[0].dtype, self._upload, parts, clamps=slot == VARIANCE)

    def mix(self, slot: str, chunks: Chunks, sent: Sent, terms: Terms, *, predicted: bool) -> Event:
        """See ``Device.mix``."""
        mixer = self._mixer(chunks, slot)
        return self._change(
            lambda: mixer.mix(self._joined(sent) if sent else None, terms, predicted=predicted)
        )

    def difference(self, chunks: Chunks, sent: Sent, terms: Terms) -> Event:
        """See ``Device.difference``."""
        return self.aside(lambda: self._mixer(chunks).difference(self._joined(sent), terms))

    def add(
        self, slot: str, chunks: Chunks, change: Any, row: int = 1, least: Array | None = None
    ) -> Event:
        """See ``Device.add``."""
        mixer = self._mixer(chunks, slot, row)
        return self._change(lambda: mixer.add(self._share(change), least))

    def extend_step(
        self, slot: str, chunks: Chunks, sent: Sent, factor: float, row: int = 1
    ) -> None:
        """See ``Device.extend_step``."""
        mixer = self._mixer(chunks, slot, row)
        self._change(lambda: mixer.extend_step(self._joined(sent), factor))

    def mean(
        self,
        slot: str,
        chunks: Chunks,
        received: Sequence[Sequence[Array]],
        masses: Sequence[float],
    ) -> Event:
        """See ``Device.mean``."""
        from gossip_hvd.torch.core.device.mixing import mean  # It imports Triton.

        parts = [self._slot(slot, [chunk]).parts for chunk in chunks]
        return self._change(partial(mean, self._upload, parts, received, masses))

    def spare_bytes(self, held: int) -> int:
        """See ``Device.spare_bytes``: half of what the program's peak and ``RESERVE`` leave free.

        The other half lets the peak grow, as it does with longer sequences.
        """
        if setting("OFFLOAD") == "always" or self._was_full:
            return 0
        weight = sample_weight_of(session.current()) if session.is_initialized() else None
        if weight and weight.step and not weight.has_computed_whole:
            return 0  # The peak will be higher when this machine takes over all rows.
        peak = self.streams.peak()
        if peak != self._last_peak:  # An older one may include arrays that have left since.
            self._last_peak = peak
            self._peak_of_program = max(self._peak_of_program, peak - held)
        return max(0, (self.streams.capacity() - self._peak_of_program - RESERVE) // 2)

    def upload(self, values: Bytes) -> Any:
        """See ``Device.upload``."""

        def copy() -> torch.Tensor | None:
            try:
                return torch.from_numpy(values).to(self._device, copy=True)
            except torch.cuda.OutOfMemoryError:  # The free memory may be fragmented.
                return None

        with torch.inference_mode(False):
            return self._queue(copy).wait()

    def download(self, uploaded: torch.Tensor, out: Bytes) -> None:
        """See ``Device.download``."""
        self._queue(lambda: torch.from_numpy(out).copy_(uploaded)).wait()

    def call(
        self,
        chunks: Chunks,
        inputs: Mapping[str, Sequence[Any] | None],
        work: Callable[[Mapping[str, Any]], Any],
        *,
        writes: bool,
    ) -> Event:
        """See ``Device.call``."""
        dtype, kind = getattr(torch, chunks[0].dtype), dtype_of(chunks[0].dtype)
        on_host, on_device = dict[str, list[Array]](), dict[str, Scattered]()
        in_place: dict[str, torch.Tensor] = {}
        for name, parts in inputs.items():
            if parts is None:
                on_device[name] = self._slot(name, chunks)
            elif isinstance(parts[0], np.ndarray):
                on_host[name] = [part.view(kind) for part in parts]
            elif len(parts) == 1:
                in_place[name] = parts[0].view(dtype)
            else:
                *starts, size = np.cumsum([0, *map(size_of, chunks)]).tolist()
                views = [(at, part.view(dtype)) for at, part in zip(starts, parts, strict=True)]
                on_device[name] = Scattered(views, size, dtype, self._device)

        def packed() -> Any:
            slots = in_place | {name: scattered.pack() for name, scattered in on_device.items()}
            slots |= {name: self._upload(parts, may_block=True) for name, parts in on_host.items()}
            result = work(slots)
            for name in on_device if writes else ():
                on_device[name].unpack(slots[name])
            for name in on_host if writes else ():
                self._download(slots[name], on_host[name])
            return result

        event = self._change(packed) if writes else self._queue(packed)
        if on_host:  # The host goes on to use these arrays.
            event.wait()
        return event

    def codec(self, sparse: TopK, sizes: Sequence[int]) -> DeviceTopK:
        """See ``Device.codec``."""
        return DeviceTopK(sparse, sizes, self._upload)

    def broadcast(
        self, slot: str, chunks: Chunks, root: int, number: int, *, sends: bool, keeps: bool
    ) -> Callable[[], bool]:
        """See ``Device.broadcast``."""
        assert self._node is not None
        (ranks, prefix), values = self._node, self._slot(slot, chunks)
        how = {"root_rank": ranks.ranks[root], "name": f"{prefix}.shard.{number}"}

        def start() -> tuple[torch.Tensor, Any]:
            x = values.pack() if sends else values.allocate(values.size)
            return x, horovod.broadcast_async_(x.view(torch.uint8), process_set=ranks, **how)

        def poll() -> bool:
            if not (started.done() and horovod.poll(started.result[1])):
                return False
            x, handle = started.take()
            horovod.synchronize(handle)
            if keeps and not sends:
                self._change(partial(values.unpack, x))
            return True

        started = self._queue(start)
        return poll

    def synchronize(self) -> None:
        """See ``Device.synchronize``."""
        self._queue(lambda: None).wait()

    def stopwatch(self, start: Event) -> Stopwatch:
        """Return a stopwatch that runs from an event to a later place in the program's stream."""
        return Stopwatch(start, _weakly(self._queue))

    def reduced(self) -> None:
        """See ``Device.reduced``."""
        self.streams.mark()
        self._reduced_versions = self._versions()

    def skipped_step(self) -> AbstractContextManager[None]:
        """See ``Device.skipped_step``; if the program has edited weights, the round must wait."""
        bypasses = _in_background() or self._versions() == self._reduced_versions
        return self.streams.bypass() if bypasses else nullcontext()

    def _versions(self) -> list[int]:
        return [parameter._version for parameter in self._parameters]

    # Queueing and copying --------------------------------------------------------------------

    def _queue(self, work: Callable[[], Any]) -> Event:
        """Queue work behind the program's, except in a background thread.

        Such a thread serves peers while a collective may block the program's stream.
        """
        return (self.streams.aside if _in_background() else self.streams.here)(work)

    def _change(self, work: Callable[[], Any]) -> Event:
        """Queue work that ``save`` waits for."""
        self._unsaved.append(event := self._queue(work))
        return event

    def _upload(self, arrays: Sequence[Array], *, may_block: bool = False) -> torch.Tensor:
        """Start to copy arrays of one dtype to the GPU, end to end.

        A copy from pageable memory may wait for the stream. So unless the caller ``may_block``,
        such arrays are first copied to pinned memory.
        """
        nbytes = sum(array.nbytes for array in arrays)
        found = torch.empty(nbytes, dtype=torch.uint8, device=self._device)
        if not may_block and any(id(array.base) not in self._pinned for array in arrays):
            staging = self.pinned(nbytes)
            np.concatenate([array.view(np.uint8) for array in arrays], out=staging)
        else:
            staging = None
        for where, host in self._runs(arrays if staging is None else [staging[:]]):
            found[where].copy_(host, non_blocking=True)
        return found.view(getattr(torch, name_of(arrays[0].dtype)))

    def _joined(self, sent: Sent) -> torch.Tensor:
        """Return what was sent as one tensor; only what the GPU has not kept is copied to it."""
        parts = list[torch.Tensor]()
        for is_kept, run in groupby(sent, torch.is_tensor):
            values = [*run]
            parts += map(self._share, values) if is_kept else [self._upload(values)]
        return torch.cat(parts) if parts[1:] else parts[0]

    def _download(
        self, x: torch.Tensor, outs: Sequence[Array], kept: list[Any] | None = None
    ) -> torch.Tensor | float:
        """Start to copy a flat tensor to these arrays; see ``Device.fetch``."""
        dtype = getattr(torch, name_of(outs[0].dtype))
        data = x.to(dtype).view(torch.uint8)
        if kept is not None and x.device == self._device:
            kept += torch.split(data.view(dtype), [out.size for out in outs])
        for where, host in self._runs(outs):
            host.copy_(data[where], non_blocking=True)
        return _peak(x) if dtype == torch.float16 != x.dtype else 0.0

    def _runs(self, arrays: Sequence[Array]) -> Iterator[tuple[slice, torch.Tensor]]:
        """Join arrays that are neighbours in pinned memory; yields their place among all bytes.

        They are views of the tensor that PyTorch has pinned. So its allocator knows of every copy,
        and does not reuse the memory before that is complete.
        """
        runs: list[tuple[torch.Tensor, int, int]] = []
        for array in arrays:
            if (block := self._pinned.get(id(array.base))) is None:
                runs.append((torch.from_numpy(array.view(np.uint8)), 0, array.nbytes))
                continue
            owner: Any = block.base
            start = first = array.ctypes.data - block.ctypes.data
            if runs and runs[-1][0] is owner and runs[-1][2] == start:
                first = runs.pop()[1]
            runs.append((owner, first, start + array.nbytes))
        end = 0
        for owner, start, stop in runs:
            yield slice(end, end := end + stop - start), owner[start:stop]

    # Where the tensors are -------------------------------------------------------------------

    def scattered(
        self, chunks: Chunks, find: Callable[[int], torch.Tensor | None], row: int = 1
    ) -> Scattered:
        """Return the parts of a batch, each of whose chunks is filled to a multiple of ``row``.

        ``find`` gives the tensor of a field, or None for zeros.
        """
        dtype, offsets = getattr(torch, chunks[0].dtype), self.layout.offsets
        size, parts, before = compat.itemsize(dtype), [], 0
        for chunk in joined(chunks) if row == 1 else chunks:
            for i, a, b in self.layout.pieces(chunk.start, chunk.stop):
                if (tensor := find(i)) is not None:
                    part = flat(tensor.data).view(dtype)
                    part = part[(a - offsets[i]) // size : (b - offsets[i]) // size]
                    parts.append(((before + a - chunk.start) // size, part))
            before += chunk.nbytes + -chunk.nbytes % (row * size)
        return Scattered(parts, before // size, dtype, self._device)

    def _slot(self, slot: str, chunks: Chunks, row: int = 1) -> Scattered:
        def find(i: int) -> torch.Tensor | None:
            tensor = self._staged[slot].get(i, self._tensor(slot, self._parameters[i]))
            # Only a slot that was loaded in an earlier step, and is not used now, may lack one.
            return tensor if tensor is not None and self.fits(i, tensor) else None

        return self.scattered(chunks, find, row)

    def _hold(self, slot: str, i: int, tensor: torch.Tensor) -> None:
        """Keep nothing."""


def _in_background() -> bool:
    """Return whether this is one of the library's own threads."""
    return threading.current_thread().name.startswith("gossip-")


def _cut(start: int, stop: int, data: Bytes) -> Iterator[tuple[Chunk, Bytes]]:
    """Cut a range of addresses and its bytes to the size of a batch."""
    for first in range(start, stop, device.BATCH):
        last = min(first + device.BATCH, stop)
        yield Chunk(-1, -1, first, last, "uint8"), data[first - start : last - start]


def _weakly(method: Callable[[Any], Result]) -> Callable[[Any], Result]:
    """Return a method that does not keep its object, since a cycle would keep the model alive."""
    reference = weakref.WeakMethod(method)
    return lambda argument: cast(Callable[[Any], Result], reference())(argument)


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to("cpu", non_blocking=True)


def _peak(x: torch.Tensor) -> torch.Tensor:
    return _to_host(torch.linalg.vector_norm(x, torch.inf))
