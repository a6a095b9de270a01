"""Times the last steps of a model on one rank; it sends nothing, and waits for nothing."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from gossip_hvd.auto.step_times.measurements import RankSamples, RoundTimes, StepSample
from gossip_hvd.auto.step_times.processor import CpuTimes, cpu_times, this_processor
from gossip_hvd.buffer.device import DeviceStep, Stopwatch
from gossip_hvd.engine.flights.in_flight import InFlight

KEPT = 32
"""Rounds whose times are kept."""


class RoundTimer:
    """Divides the time from one round to the next between the program and this library.

    Args:
        clock: seconds.
        cpu_clock: returns this process's use of its cores.

    Attributes:
        times: of the last steps, the oldest first.
        samples: of the last steps that ``keep_sample`` was called for, but never the first step.
        alone: the last step, with the wait and the work for this model only.
        sees_backward: whether the adapter reports gradients during backward.
        device_step: the step under way, if only the events of a GPU tell its times.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], CpuTimes] = cpu_times,
    ) -> None:
        self.clock, self._cpu_clock = clock, cpu_clock
        self.times: deque[RoundTimes] = deque(maxlen=KEPT)
        self.samples: deque[StepSample] = deque(maxlen=KEPT)
        self.alone = self._partners = RoundTimes(0.0, 0.0, 0.0)
        self.sees_backward, self._overlaps = False, True
        self.device_step: DeviceStep | None = None
        self._first_gradient: float | None = None
        self._queued_before_sending = 0.0  # of this step, until its first gradient
        self._stopwatch: Stopwatch | None = None  # of this step, on a GPU
        self._stopped: deque[Stopwatch] = deque(maxlen=KEPT)  # which that GPU has yet to reach
        self._seconds_on_device: float | None = None
        self._began = self._ended = clock()
        self._cpu_at_begin = self._cpu_at_end = cpu_clock()
        self._cpu = CpuTimes()
        self._own_work = self._polled = self._host_wait = 0.0

    def backward_begins(self, stopwatch: Stopwatch | None = None) -> None:
        """Note that the first gradient of a step is ready; on a GPU, when ``stopwatch`` starts."""
        self._first_gradient, self.sees_backward = self.clock(), True
        self._stopwatch = stopwatch
        self._queued_before_sending = self._cpu_clock().since(self._cpu_at_end).queued

    def waited_for_host(self, seconds: float | DeviceStep) -> None:
        """Note how long this step has waited for the host library's all-reduce after backward."""
        if isinstance(seconds, DeviceStep):
            self.device_step = seconds
        else:
            self._host_wait = seconds

    def read_device_steps(self, steps: Sequence[tuple[int, DeviceStep]]) -> list[RoundTimes]:
        """Wait for the GPU, and return the times of the last steps, given with their rounds.

        Their samples are kept too.
        """
        times = [RoundTimes(*step.seconds(), hidden=0.0) for _, step in steps]
        began = self.clock() - sum(one.compute + one.waited for one in times)
        for (number, _), one in zip(steps, times, strict=True):
            self.samples.append(StepSample(number, began, one.compute, one.waited, *CpuTimes()))
            began += one.compute + one.waited
        return times

    @contextmanager
    def working(self) -> Iterator[None]:
        """Count the time in this context, in the middle of a step, as the library's own work."""
        began = self.clock()
        yield
        self._own_work += self.clock() - began

    def round_begins(self, early: InFlight | None, polled: float) -> None:
        """Note that a round is due; a wait for the host library counts as a part of it.

        Args:
            early: its flight, if backward has started it.
            polled: the processor time of the polling thread so far.
        """
        now, self._cpu_at_begin = self.clock(), self._cpu_clock()
        self._began = max(now - self._host_wait, self._ended)
        computing = (self._began - self._ended) / (now - self._ended) if now > self._began else 1.0
        self._host_wait = 0.0
        if (stopwatch := self._stopwatch) is not None:
            stopwatch.stop()
            self._stopped.append(stopwatch)
            self._stopwatch = None
        used, queued = self._cpu_at_begin.since(self._cpu_at_end)
        self._cpu = CpuTimes(computing * used, computing * queued)
        # That thread costs the program time only as far as the program has waited for a core.
        polling, self._polled = max(0.0, polled - self._polled), polled
        self._own_work += max(0.0, min(polling, self._cpu.queued))
        if early is not None:
            # Not their sum: the time of the hooks includes their own waits for a core.
            self._own_work = max(self._own_work, self._queued_for_sending())
            # A loop that cannot be predicted leaves the chunks waiting.
            self._overlaps = 2 * len(early.unadmitted) <= early.sent_chunks

    def _queued_for_sending(self) -> float:
        """Return how much longer than usual the program has waited for a core while it sent.

        A transfer also takes processor time in other threads and in the kernel. The part of the
        step before the first gradient shows what other programs take.
        """
        if self._first_gradient is None or self._first_gradient <= self._ended:
            return 0.0
        whole_by_part = (self._began - self._ended) / (self._first_gradient - self._ended)
        return self._cpu.queued - whole_by_part * self._queued_before_sending

    def round_ends(self) -> None:
        """Note that the round is over."""
        began, others = self._began, self._partners
        compute = max(0.0, began - self._ended)
        hidden = min(self._seconds_after_first_gradient(), compute) if self._overlaps else 0.0
        self.alone = RoundTimes(compute, self.clock() - began, hidden, self._own_work)
        waited, own_work = self.alone.waited + others.waited, self._own_work + others.own_work
        hidden, queued = max(hidden, others.hidden), max(0.0, self._cpu.queued - own_work)
        self.times.append(RoundTimes(compute, waited, hidden, own_work, queued))
        self._first_gradient, self._own_work = None, 0.0
        self._partners = RoundTimes(0.0, 0.0, 0.0)

    def _seconds_after_first_gradient(self) -> float:
        """Return the time from the first gradient to the round; 0 if no gradient was reported.

        A host reports gradients long before its GPU has them, so the GPU's clock counts. If the GPU
        is still behind, the time is that of the last step that it has completed.
        """
        while self._stopped and (seconds := self._stopped[0].seconds()) is not None:
            self._seconds_on_device = seconds
            self._stopped.popleft()
        if self._first_gradient is None:
            return 0.0
        if self._seconds_on_device is not None:
            return self._seconds_on_device
        return max(0.0, self._began - self._first_gradient)

    def program_resumes(self) -> tuple[float, CpuTimes]:
        """Begin the next step; return the seconds and the processor time since ``round_begins``."""
        self._ended, self._cpu_at_end = self.clock(), self._cpu_clock()
        return self._ended - self._began, self._cpu_at_end.since(self._cpu_at_begin)

    def skip_round(self, *, is_last: bool) -> None:
        """Begin the next step without timing this one; after the last such, the next is timed."""
        self._host_wait, self.device_step, self._ended = 0.0, None, self.clock()
        if is_last:
            self.program_resumes()

    def leave_out(self, seconds: float, cpu: CpuTimes) -> None:
        """Take the time of another model's round out of this step's computation."""
        used, queued = self._cpu_at_end
        self._ended += seconds
        self._cpu_at_end = CpuTimes(used + cpu.used, queued + cpu.queued)

    def add_partner(self, step: RoundTimes) -> None:
        """Count the wait and the work of a model with the same options as this step's own."""
        known = self._partners
        hidden, own_work = max(known.hidden, step.hidden), known.own_work + step.own_work
        self._partners = RoundTimes(0.0, known.waited + step.waited, hidden, own_work)

    def keep_sample(self, number: int) -> bool:
        """Keep the step that this round has just ended; False for the first, which compiles."""
        if len(self.times) < 2:
            return False
        if self.samples and number <= self.samples[-1].number:  # An older state was loaded.
            self.samples.clear()
        step = self.times[-1]
        began = self._began - step.compute
        self.samples.append(StepSample(number, began, step.compute, step.waited, *self._cpu))
        return True

    def rank_samples(self, count: int = KEPT) -> RankSamples:
        """Return so many of the last samples, for a ``Timeline`` of all nodes."""
        return RankSamples(this_processor(), tuple(self.samples)[-count:])
