"""Simulates steps with late machines in virtual time, and calculates how short they could be.

    python -m benchmarks.late_simulated [--nodes 16 128] [--steps N]

The real engine and flow control run on a virtual network whose links are no bottleneck. The
*bound* is the step of a job with the same delays and the same peers, in which a node waits for
nothing but the values that it mixes. Both are given as multiples of the mean computation.
"""

from __future__ import annotations

import argparse
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.delays import delays
from benchmarks.virtual_network import Callback, TimedSwitchboard, VirtualNetwork
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

Times = NDArray[np.float64]

POLL_INTERVAL = 1e-3
"""Seconds from the arrival of a message to the poll that finds it, as in the polling thread."""

BACKOFF = 3
"""A rank on which nothing moves is polled again after so many times its idle time so far."""

NODE_STEPS, FEWEST_STEPS = 3200, 50
"""By default all nodes together take the first number of steps, but each at least the second."""

CONFIGURATIONS: dict[str, dict[str, Any]] = {
    "barrier": {"method": "allreduce", "segments": 1, "timing": "blocking"},
    "18 segments": {},
    "one peer": {"segments": 1},
    "one peer, delayed": {"segments": 1, "timing": "delayed"},
}
"""The arguments of ``LateJob`` for each column of the benchmark."""


@dataclass(frozen=True)
class LateJob:
    """A job whose nodes take different times for their steps.

    Attributes:
        nodes: how many there are.
        ranks: of each node; they have the same delays.
        pattern: of the delays; see ``delays``.
        steps: how many each node takes.
        seed: of the delays and the peers.
        method, timing, staleness, wire_dtype: as in ``DistributedOptimizer``.
        segments: of the model; each is one tensor.
        segment_bytes: the size of each.
        base_step: seconds of a computation without a delay.
        backward: the last part of a computation, in which the gradients become ready one by one.
            With 0 all come at its end, as after a data loader that has stalled.
        bandwidth: bytes per second of each link.
        round_trip: seconds.
        polling_thread: whether ranks count as having one; see the option ``progress``.
    """

    nodes: int = 16
    ranks: int = 1
    pattern: str = "jitter"
    steps: int = 200
    seed: int = 0
    method: str = "crossover"
    timing: str = "backward"
    staleness: int = 0
    wire_dtype: str | None = None
    segments: int = 18
    segment_bytes: int = 64
    base_step: float = 0.3
    backward: float = 0.0
    bandwidth: float = 5e9
    round_trip: float = 1e-4
    polling_thread: bool = True

    @property
    def computations(self) -> Times:
        """Seconds for which each node computes in each step, in the shape (steps, nodes)."""
        return self.base_step * delays(self.pattern, self.steps, self.nodes, self.seed)

    @property
    def ready_at(self) -> Times:
        """The part of a computation after which each segment's gradient is ready."""
        return 1 - self.backward * np.arange(self.segments) / self.segments

    def simulated_step(self) -> float:
        """Return the engine's mean step, as a multiple of the mean computation."""
        return self._in_computations(VirtualRun(self).run())

    def bound(self) -> float:
        """Return the shortest mean step that the arithmetic allows, in the same unit."""
        method = method_of(self.method)
        if method.needs.replicated:
            return self._in_computations(self.computations.max(axis=1).sum())
        lag = self.staleness + 1 if self.timing == "delayed" else 0
        ends, arrivals = np.zeros(self.nodes), [np.zeros((self.nodes, self.segments))] * lag
        for number, seconds in enumerate(self.computations):
            computed = ends + seconds
            if self.timing == "backward":
                sent = ends[:, None] + seconds[:, None] * self.ready_at
            elif self.staleness:  # A round is sent once the oldest one has been applied.
                sent = np.maximum(computed, arrivals[-lag].max(axis=1))[:, None]
            elif lag:  # A segment is sent once the previous round has been applied to it.
                sent = np.maximum(computed[:, None], arrivals[-1])
            else:
                sent = computed[:, None]
            arrivals.append(self._arrivals(number, sent))
            ends = np.maximum(computed, arrivals[-1 - lag].max(axis=1))
        return self._in_computations(ends.mean())

    def _arrivals(self, number: int, sent: Times) -> Times:
        """Return when each node has each segment of a round, from the peers of the real plan."""
        method = method_of(self.method)
        state = method.start(self.nodes, self.segments, self.seed)
        arrived = np.zeros((self.nodes, self.segments))
        sent = np.broadcast_to(sent, arrived.shape)
        for node in range(self.nodes):
            (stage,) = method.plan(state, number, node).stages
            for transfer in stage.receives:
                at = node, transfer.unit
                arrived[at] = max(arrived[at], sent[transfer.peer, transfer.unit])
        return arrived

    def _in_computations(self, seconds: float) -> float:
        return float(seconds / self.steps / self.computations.mean())


class VirtualRun:
    """Runs a job's ranks in virtual time.

    A rank is polled after a message of its own has moved, and then at growing intervals, for the
    timeouts of flow control. Polls at a fixed interval would cost a hundred times as much.

    Attributes:
        simulation: has the engines and the weights.
        board: has the messages that are under way.
        step_ends: of each rank, in seconds.
    """

    def __init__(self, job: LateJob) -> None:
        self._job, self._computations = job, job.computations
        cluster = Cluster.grouped(job.nodes * job.ranks, job.ranks)
        size = job.segment_bytes // 4
        fields = [Field(f"p{i}", "float32", size, 4, f"b{i}") for i in range(job.segments)]
        self.simulation = Simulation(
            *(cluster, method_of(job.method), Layout.blocks(fields)),
            seed=job.seed,
            slots=(GRADIENTS,),
            timing=job.timing,
            staleness=job.staleness,
            wire_dtype=job.wire_dtype,
        )
        weights = np.random.default_rng(job.seed).random(size * job.segments, np.float32)
        self.simulation.fill([weights] * job.nodes)
        self._network = _WatchedNetwork(cluster.nodes, job, self._wake)
        self.board = TimedSwitchboard(cluster.size, slowest=0, network=self._network)
        self.step_ends: list[list[float]] = [[] for _ in range(cluster.size)]
        self._tick = 0
        self._due: dict[int, set[int]] = defaultdict(set, {0: set(range(cluster.size))})
        self._next_poll, self._active_at = [0] * cluster.size, [0] * cluster.size
        for engine in self.simulation.engines:
            self._connect(engine)

    def run(self, watch: Callable[[VirtualRun], None] = lambda run: None) -> float:
        """Return the seconds that a rank trains on average; ``watch`` is called after each poll."""
        engines = self.simulation.engines
        running = {engine.rank: self._train(engine) for engine in engines}
        limit = 2 * self._computations.max(axis=1).sum() + 10 * self._job.steps * self._transfer
        while running:
            for rank in sorted(self._due.pop(self._tick, ())):
                if rank in running and self._next_poll[rank] == self._tick:
                    self._poll(engines[rank], running)
                    watch(self)
            self._tick += 1
            self._network.advance(POLL_INTERVAL)
            if self._network.now > limit:
                raise RuntimeError(f"Ranks {sorted(running)} have stalled in {self._job}.")
        return float(np.mean([ends[-1] for ends in self.step_ends]))

    @property
    def _transfer(self) -> float:
        job = self._job
        return job.segments * job.segment_bytes / job.bandwidth + job.round_trip

    def _connect(self, engine: Engine) -> None:
        ctx = engine.ctx
        ctx.wire = self.board.wire(ctx.rank)
        ctx.asking, ctx.sending = EngineOptions().traffic(), EngineOptions().traffic()
        ctx.asking.clock = ctx.sending.clock = self._network.clock
        ctx.sending.use_estimator_of(ctx.asking)
        engine.rounds.progress.continuous = self._job.polling_thread

    def _poll(self, engine: Engine, running: dict[int, Iterator[float]]) -> None:
        """Let a rank and its polling thread go on, and choose the time of its next poll."""
        rank, events = engine.rank, engine.record.count
        engine.poll()
        until = next(running[rank], None)
        if until is None:
            del running[rank]
            return
        if engine.record.count != events:
            self._active_at[rank] = self._tick
        pause = max(1, BACKOFF * (self._tick - self._active_at[rank]))
        if until < math.inf:
            pause = min(pause, max(1, math.ceil((until - self._network.now) / POLL_INTERVAL)))
        self._schedule(rank, self._tick + pause)

    def _wake(self, rank: int) -> None:
        self._active_at[rank] = self._tick + 1
        if self._next_poll[rank] > self._tick + 1:
            self._schedule(rank, self._tick + 1)

    def _schedule(self, rank: int, tick: int) -> None:
        self._next_poll[rank] = tick
        self._due[tick].add(rank)

    def _train(self, engine: Engine) -> Iterator[float]:
        """Run one rank; yields the time until which it computes, or infinity while it waits."""
        rank, node, network = engine.rank, engine.ctx.node, self._network
        source, ready_at = _PresentValues(engine), self._job.ready_at
        random = np.random.default_rng([self._job.seed, node])
        for seconds in self._computations[:, node]:
            begin = network.now
            for part in np.unique(ready_at):
                while network.now < (until := begin + part * seconds):
                    yield until
                engine.ready(np.flatnonzero(ready_at == part)[::-1].tolist(), source)
            engine.end_of_backward()
            self._active_at[rank] = self._tick
            yield from (math.inf for _ in engine.reduced() or ())
            engine.before_step()
            self.simulation.values(rank)[...] *= np.float32(random.normal(1, 0.01))
            yield from (math.inf for _ in engine.after_step())
            self.step_ends[rank].append(network.now)
        yield from (math.inf for _ in engine.drain())


class _WatchedNetwork(VirtualNetwork):
    """A virtual network that names each rank for which a transfer has become complete."""

    def __init__(
        self, groups: Sequence[Sequence[int]], job: LateJob, wake: Callable[[int], None]
    ) -> None:
        super().__init__(groups, job.bandwidth, job.round_trip)
        self._wake = wake

    def transmit(
        self, sender: int, receiver: int, nbytes: int, on_sent: Callback, on_arrival: Callback
    ) -> None:
        began = self.now

        def sent() -> None:
            on_sent()
            if self.now > began:  # Otherwise the sender is being polled.
                self._wake(sender)

        def arrived() -> None:
            on_arrival()
            self._wake(receiver)

        super().transmit(sender, receiver, nbytes, sent, arrived)


class _PresentValues:
    """A ``Source`` that predicts no change of the weights."""

    intact = True

    def __init__(self, engine: Engine) -> None:
        self._memory = engine.memory

    def is_averaged(self, field: int) -> bool:
        return True

    def accepts(self, field: int) -> bool:
        return True

    def read(self, chunk: Chunk, out: Bytes) -> None:
        self._memory.read(WEIGHTS, chunk.start, chunk.stop, out)

    def gradients(self, chunks: Sequence[Chunk]) -> Memory:
        return self._memory


def measure(
    nodes: Sequence[int] = (16, 128), steps: int | None = None, seed: int = 0
) -> Iterator[dict[str, Any]]:
    """Yield the simulated step and its bound, for each size, pattern and configuration."""
    for count in nodes:
        taken = steps or max(FEWEST_STEPS, NODE_STEPS // count)
        for pattern in ("jitter", "pauses"):
            common = LateJob(nodes=count, pattern=pattern, steps=taken, seed=seed)
            for name, options in CONFIGURATIONS.items():
                job = replace(common, **options)
                row = {"nodes": count, "steps": taken, "pattern": pattern, "configuration": name}
                yield row | {"simulated": job.simulated_step(), "bound": job.bound()}


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[16, 128])
    parser.add_argument("--steps", type=int, help="by default 200 on 16 nodes, 50 on 128")
    parser.add_argument("--seed", type=int, default=0)
    asked = parser.parse_args()
    if min(asked.nodes) < 2 or (asked.steps is not None and asked.steps < 1):
        parser.error("a simulation needs at least 2 nodes and 1 step")
    line = "{nodes:>5}  {pattern:<8}{configuration:<19}{simulated:>9.3f}{bound:>7.3f}"
    print("nodes  delays  configuration      simulated  bound")
    for row in measure(asked.nodes, asked.steps, asked.seed):
        print(line.format(**row), flush=True)


if __name__ == "__main__":
    main()
