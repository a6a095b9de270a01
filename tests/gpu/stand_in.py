"""A GPU for machines without one: tensors on the CPU, and streams that work as late as they may.

Work is done only when something waits for it, or has polled it before. So a missing wait gives
wrong values every time.

The host runs ahead, as a real one does. A test declares the program's kernels by ``compute_for``;
they take time on the GPU's ``clock``, and the host skips that time only by waiting for what is
queued behind them. Horovod's handles are done only when the host has waited for them.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple
from unittest import mock

import torch

from gossip_hvd.buffer.device import Event
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.operations.backend import horovod
from gossip_hvd.torch.core.reduction.gradients import _NOT_YET, Launched
from gossip_hvd.torch.core.reduction.host_operations import HostOperations
from gpu.allocator import GpuMemory
from gpu.interpreter import interpret_gossip, interpreted


class Clock:
    """The time of a host, whose waits for its GPU take no real time.

    Attributes:
        kernels_end: when the GPU will have computed all that ``compute_for`` has queued.
    """

    def __init__(self) -> None:
        self._skipped = self.kernels_end = 0.0

    def __call__(self) -> float:
        return time.monotonic() + self._skipped

    def wait_until(self, moment: float) -> None:
        self._skipped += max(0.0, moment - self())

    def compute_for(self, seconds: float) -> None:
        """Queue a kernel of the program."""
        self.kernels_end = max(self.kernels_end, self()) + seconds


clock = Clock()


class Moment(NamedTuple):
    """See ``Timestamp``."""

    seconds: float

    def elapsed_time(self, later: Moment) -> float:
        assert max(self.seconds, later.seconds) <= clock() + 1e-6, "the GPU has not got there"
        return 1000 * (later.seconds - self.seconds)


class LazyStream:
    """Queued work. No background thread may add to the ``program``'s stream, or wait for it.

    A collective of the program may block that stream until such a thread has served the peers.

    Attributes:
        blocked: whether such a collective is queued; then no thread may use this stream.
    """

    blocked = False

    def __init__(self, *, program: bool) -> None:
        self._program = program
        self._work = deque()
        self._done = self._seen = 0  # The host learns of work only by a wait or by polls.
        self._lock = threading.RLock()
        self.waits_until = 0.0  # for another stream

    @property
    def free_at(self) -> float:
        """The time at which work that is queued now is done; the library's own takes none."""
        return max(clock(), self.waits_until, clock.kernels_end if self._program else 0.0)

    def __call__(self, work):
        """Queues work, and returns the function that blocks until it is done."""
        self._require_thread()
        with self._lock:
            self._work.append(work)
            count, due = self._done + len(self._work), self.free_at

        def synchronize() -> None:
            self._require_thread()
            clock.wait_until(due)
            self._run(count, seen=True)

        return synchronize

    def event(self, work) -> Event:
        results, polls = [], []
        with self._lock:
            synchronize = self(lambda: results.append(work()))
            count, due = self._done + len(self._work), self.free_at

        def query() -> bool:
            if polls:
                self._run(count, seen=True)
            polls.append(None)
            if done := self._seen >= count:
                clock.wait_until(due)
            return done

        return Event(query, synchronize, results, Moment(due))

    def flush(self) -> None:
        """Does all work now, since the program's own work on a CPU is not queued."""
        assert not self.blocked, "a collective blocks the compute stream"
        self.mark()()

    def mark(self):
        """Returns the function that does the work which is queued now."""
        with self._lock:
            return partial(self._run, self._done + len(self._work), seen=False)

    def _require_thread(self) -> None:
        assert not self.blocked, "a collective blocks the compute stream"
        name = threading.current_thread().name
        assert not (self._program and name.startswith("gossip-")), f"{name} uses the compute stream"

    def _run(self, count: int, *, seen: bool) -> None:
        with self._lock:
            while self._done < count and self._work:
                try:
                    self._work.popleft()()
                finally:
                    self._done += 1
            self._seen = max(self._seen, count * seen)


class LazyStreams:
    """See ``cuda.Streams``. The GPU is large and empty, unless ``memory`` counts its tensors."""

    memory = GpuMemory()

    def __init__(self, device: torch.device) -> None:
        if find_spec("triton"):
            interpret_gossip()
        self.device = device
        self.compute, self.side = LazyStream(program=True), LazyStream(program=False)
        self.aside, self._thread = self.side.event, threading.local()
        self.mark()

    def _current(self) -> LazyStream:
        return getattr(self._thread, "stream", self.compute)

    def here(self, work) -> Event:
        return self._current().event(work)

    def follow(self) -> None:
        self._current().flush()
        self.side.waits_until = self._current().free_at

    def mark(self) -> None:
        self._reach_mark = self.compute.mark()

    @contextmanager
    def bypass(self) -> Iterator[None]:
        self._reach_mark()
        with mock.patch.object(self._thread, "stream", self.side, create=True):
            yield
        self.join()

    def join(self) -> None:
        self.side.flush()

    def share(self, tensor: torch.Tensor) -> torch.Tensor:
        """Queued work keeps its tensors."""
        return tensor

    def pinned(self, nbytes: int) -> torch.Tensor:
        memory = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        memory.numpy().fill(0xFF)  # NaN in every dtype, by no operation that a GPU would have
        return memory

    def capacity(self) -> int:
        return self.memory.limit

    def allocated(self) -> int:
        return self.memory.live

    def peak(self) -> int:
        return self.memory.peak


@contextmanager
def a_card(*, holds_a_model: bool = True) -> Iterator[torch.device]:
    """This process's GPU; without one, the CPU, where models then take the path of a GPU.

    The host's path gives the same values, so comparing them cannot show which path has run. Hence
    this fails unless a model was given to the GPU's path within it, or ``holds_a_model`` is false.
    """
    with ExitStack() as stack:
        if holds_a_model:
            stack.enter_context(device_runs("__init__"))
        if torch.cuda.is_available():
            yield torch.device("cuda", torch.cuda.current_device())
        else:
            stack.enter_context(mock.patch.object(cuda, "streams_of", LazyStreams))
            stack.enter_context(late_handles())
            if find_spec("triton"):
                stack.enter_context(interpreted())
            yield torch.device("cpu")


@contextmanager
def late_handles() -> Iterator[None]:
    """Horovod reduces gradients behind the program's kernels, and no hook finds it done."""
    launch, has_ended, wait, due = HostOperations.launch, Launched.has_ended, Launched.wait, {}
    is_in_place = HostOperations.is_in_place

    def is_late(launched) -> bool:
        return launched.handle is not None and hasattr(horovod, "rocm_built")

    def launching(self, bundle, *gradients):
        launch(self, bundle, *gradients)
        due.update(dict.fromkeys(map(id, bundle.launched), clock.kernels_end))

    def polling(self, **how):
        return not (is_late(self) and self._result is _NOT_YET) and has_ended(self, **how)

    def waiting(self, facts):
        clock.wait_until(due.pop(id(self), 0.0) * is_late(self))
        return wait(self, facts)

    def in_place(self, launched):
        return not is_late(launched) and is_in_place(self, launched)

    with (
        mock.patch.multiple(HostOperations, launch=launching, is_in_place=in_place),
        mock.patch.multiple(Launched, has_ended=polling, wait=waiting),
    ):
        yield


def offloading(always: bool):
    """Within it, a method's arrays stay on the host if ``always``, as beside a full GPU."""
    return mock.patch.dict(os.environ, GOSSIP_HVD_OFFLOAD="always" if always else "auto")


@contextmanager
def device_runs(*operations: str, of: type = DeviceMemory) -> Iterator[None]:
    """Fail unless each of these methods of a GPU's class is called within it."""
    missing = {*operations}
    if not find_spec("triton"):  # The host then does what gossip's kernels would.
        missing -= {"mix", "difference", "add", "mean", "extend_step", "read_rows"}

    def noting(name, method):
        def call(*args, **kwargs):
            missing.discard(name)
            return method(*args, **kwargs)

        return call

    with ExitStack() as stack:
        for name in operations:
            noted = noting(name, getattr(of, name))
            stack.enter_context(mock.patch.object(of, name, noted))
        yield
    assert not missing, f"the GPU's path has not run: {of.__name__}.{min(missing)} was not called"
