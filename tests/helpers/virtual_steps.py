"""Times training steps in virtual time, with the real engine and the real flow control."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

from benchmarks.virtual_network import TimedSwitchboard, VirtualNetwork
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.ratio_tuner import RatioTuner
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.tuner import Tuner
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

POLL_INTERVAL = 1e-3
"""Seconds between two polls of a rank, as in ``engine.progress``."""

FORWARD = 1 / 3
"""The part of a step's computation before the first gradient."""


class UnchangedValues:
    """The ``Source`` of a model whose local step changes nothing."""

    intact = True

    def __init__(self, engine):
        self._memory = engine.ctx.values.memory

    def is_averaged(self, field):
        return True

    accepts = is_averaged

    def read(self, chunk, out):
        self._memory.read(WEIGHTS, chunk.start, chunk.stop, out)

    def gradients(self, chunks):
        return self._memory


@dataclass(frozen=True)
class TimedJob:
    """A job on a virtual network.

    Attributes:
        nodes, ranks: how many nodes there are, and how many ranks share the link of each.
        sites: whether the ranks of a node are hosts of their own, behind one uplink.
        bandwidth: bytes per second.
        round_trip, compute: seconds.
        straggler: seconds by which the last node begins late, in every other step.
        jitter: the part by which each rank's computation varies.
        warm_up, steps: how many steps are not timed, and how many are.
        options: of ``Simulation``.
        poll_interval: seconds.
        traffic: makes each ``Traffic`` of a rank.
        polling_thread: whether a step may leave its sends to late receivers to the background.
    """

    nodes: int = 2
    ranks: int = 1
    sites: bool = False
    bandwidth: float = 25e6
    round_trip: float = 1e-4
    nbytes: int = 8_000_000
    tensors: int = 8
    compute: float = 0.1
    straggler: float = 0.0
    jitter: float = 0.0
    method: Any = "crossover"
    timing: str = "backward"
    warm_up: int = 3
    steps: int = 4
    options: dict[str, Any] = field(default_factory=dict)
    poll_interval: float = POLL_INTERVAL
    traffic: Any = field(default_factory=lambda: EngineOptions().traffic)
    polling_thread: bool = False

    @property
    def bound(self) -> float:
        """The seconds of a step that no scheduler can beat."""
        copies = 2 * (self.nodes - 1) / self.nodes if "allreduce" in f"{self.method}" else 1
        transfer, trip = copies * self.nbytes / self.bandwidth, self.round_trip / 2
        late = self.straggler / 2
        if self.timing == "delayed":
            return max(self.compute + late, transfer)
        if self.timing == "blocking":
            return late + self.compute + transfer + trip
        first_gradient = self.compute * (FORWARD + (1 - FORWARD) / self.tensors)
        return late + max(self.compute, first_gradient + transfer) + trip

    def step_seconds(self, seed: int = 0, watch=lambda board: None) -> float:
        """Return the mean step after the warm-up; ``watch`` is called after every poll."""
        ends = self.step_ends(seed, watch)
        return sum(one[-1] - one[self.warm_up - 1] for one in ends) / len(ends) / self.steps

    def step_ends(self, seed: int = 0, watch=lambda board: None, say=print) -> list[list[float]]:
        """Return when each step of each rank has ended; ``say`` is told what a tuner chooses."""
        size, values = self.nodes * self.ranks, self.nbytes // 4 // self.tensors
        cluster = Cluster.grouped(size, self.ranks)
        if self.sites:
            cluster = Cluster.grouped(size, 1).in_sites(cluster.nodes)
        fields = [Field(f"p{i}", "float32", values, 4, f"b{i}") for i in range(self.tensors)]
        options = {"seed": seed, "slots": (GRADIENTS,), "timing": self.timing, **self.options}
        method = method_of(self.method)
        simulation = Simulation(cluster, method, Layout.blocks(fields), **options)
        simulation.fill([[1.0]] * len(cluster.nodes), GRADIENTS)  # Empty blocks would not travel.
        network = VirtualNetwork(cluster.nodes, self.bandwidth, self.round_trip)
        board = TimedSwitchboard(size, slowest=0, network=network)
        for engine in simulation.engines if method.tunes(simulation.engines[0].state) else ():
            engine.tuner = Tuner(ratio=RatioTuner(say), timer=RoundTimer(network.clock))
            engine.tuner.restart(engine.rounds)
        draw, ends = random.Random(seed), [[] for _ in range(size)]
        running = [self._train(one, board, draw, ends[one.ctx.rank]) for one in simulation.engines]
        while running:
            draw.shuffle(running)
            running = [one for one in running if next(one, "over") != "over"]
            network.advance(self.poll_interval)
            watch(board)
            assert network.now < 20 * (self.warm_up + self.steps) * self.bound, "it has stalled"
        return ends

    def _train(self, engine, board, draw, ends):
        """Run one rank; yields after each poll, and notes when each step has ended."""
        ctx, network, source = engine.ctx, board.network, UnchangedValues(engine)
        ctx.wire = board.wire(ctx.rank)
        ctx.asking, ctx.sending = self.traffic(), self.traffic()
        ctx.asking.clock = ctx.sending.clock = network.clock
        ctx.sending.use_estimator_of(ctx.asking)
        engine.rounds.progress.continuous = self.polling_thread

        def compute_until(time):
            while network.now < time:
                yield engine.poll()

        for step in range(self.warm_up + self.steps):
            begin = network.now + self.straggler * (ctx.node == self.nodes - 1) * (step % 2)
            seconds = self.compute * (1 + self.jitter * draw.uniform(-1, 1))
            for done in range(1, self.tensors + 1):
                part = FORWARD + (1 - FORWARD) * done / self.tensors
                yield from compute_until(begin + part * seconds)
                engine.ready([self.tensors - done], source)
            engine.end_of_backward()
            yield from engine.reduced() or ()
            engine.before_step()
            yield from engine.after_step()
            ends.append(network.now)
        yield from engine.drain()
