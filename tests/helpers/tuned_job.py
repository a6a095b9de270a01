"""Runs engines with an ``AutoTuner`` in virtual time, on a link that a test may change."""

from __future__ import annotations

import numpy as np
from virtual_steps import FORWARD, UnchangedValues

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.choice import Choice
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.round_timer import RoundTimer
from gossip_hvd.engine.tuner import AutoTuner
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import plain_name
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.simulated import Switchboard
from gossip_hvd.transport.virtual_network import VirtualNetwork

BOTH = Choice("auto", "auto")
TENSORS, VALUES = 4, 2048
LAYOUT = Layout.blocks([Field(f"p{i}", "float32", VALUES, 4, f"b{i}") for i in range(TENSORS)])
POLL_INTERVAL = 0.01


class TunedJob:
    """A job whose steps compute for ``compute`` seconds, and change no weights.

    Args:
        transfer: seconds in which the link carries one float32 copy of the model.
        asked: the options; without ``"auto"`` in them the engines have no tuner.
        overlaps: whether gradients are reported during backward.

    Attributes:
        pause: given rank and step, returns the seconds by which that step begins late.
        said: the lines of rank 0.
        ends: when each step of rank 0 has ended.
    """

    def __init__(
        self,
        transfer,
        *,
        cluster=4,
        compute=0.2,
        round_trip=0.0,
        asked=BOTH,
        method="crossover",
        overlaps=True,
        staleness=0,
    ):
        if isinstance(cluster, int):
            cluster = Cluster.grouped(cluster, 1)
        self.compute, self.overlaps, self.pause = compute, overlaps, lambda rank, step: 0.0
        self.said, self.ends = [], []
        self.network = VirtualNetwork(cluster.nodes, LAYOUT.nbytes / transfer, round_trip)
        self.simulation = Simulation(cluster, method := method_of(method), LAYOUT)
        self.simulation.fill(np.random.default_rng(0).normal(size=self.simulation.nodes().shape))
        board, clock = (
            Switchboard(cluster.size, slowest=0, network=self.network),
            self.network.clock,
        )
        self.engines = self.simulation.engines
        for rank, ctx in enumerate([one.ctx for one in self.engines]):
            ctx.wire = board.wire(rank)
            ctx.asking, ctx.sending = EngineOptions().traffic(), EngineOptions().traffic()
            ctx.asking.clock = ctx.sending.clock = clock
            ctx.sending.use_estimator_of(ctx.asking)
            say = len if rank else self.said.append
            tuner = AutoTuner(method, asked, say, clock) if "auto" in asked else None
            ctx = ctx if tuner else ctx.recut(wire_dtype=asked.wire_dtype)
            self.engines[rank] = Engine(
                ctx, method, timing=asked.timing, staleness=staleness, tuner=tuner
            )
            if not tuner:
                self.engines[rank]._timer = RoundTimer(clock)

    def set_transfer(self, seconds):
        self.network.bandwidth = LAYOUT.nbytes / seconds

    @property
    def choice(self):
        """The timing and the wire, which all ranks must have in common."""
        (found,) = {
            ("backward" if one.backward else plain_name(one.timing), one.ctx.wire_dtype)
            for one in self.engines
        }
        return found

    @property
    def changes(self):
        return [line for line in self.said if "has chosen" in line]

    def step_seconds(self, steps=3):
        """Return the mean of rank 0's last steps."""
        return (self.ends[-1] - self.ends[-1 - steps]) / steps

    def train(self, steps):
        return self._run([self._steps(engine, steps) for engine in self.engines])

    def drain(self):
        return self._run([engine.drain() for engine in self.engines])

    def _run(self, running):
        limit = self.network.now + 3000
        while running := [one for one in running if next(one, "over") != "over"]:
            for engine in self.engines:  # as their threads would
                engine.poll()
            self.network.advance(POLL_INTERVAL)
            assert self.network.now < limit, "it has stalled"
        return self

    def _steps(self, engine, steps):
        network, source = self.network, UnchangedValues(engine)
        for _ in range(steps):
            begin = network.now + self.pause(engine.rank, engine.reductions)
            for done in range(1, TENSORS + 1):
                until = begin + self.compute * (FORWARD + (1 - FORWARD) * done / TENSORS)
                while network.now < until - 1e-9:
                    yield
                if self.overlaps:
                    engine.ready([TENSORS - done], source)
            engine.end_of_backward()
            yield from engine.reduced() or ()
            engine.before_step()
            yield from engine.after_step()
            if not engine.rank:
                self.ends.append(network.now)
