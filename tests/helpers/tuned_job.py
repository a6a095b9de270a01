"""Runs engines with a ``Tuner`` in virtual time, on a link that a test may change."""

from __future__ import annotations

from collections import Counter

import numpy as np
from virtual_steps import FORWARD, UnchangedValues

from benchmarks.virtual_network import TimedSwitchboard, VirtualNetwork
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.model_group import JobTuners
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.step_times.processor import CpuTimes
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.tuner import AutoOptions, Tuner
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.engine import Engine
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS, plain_name
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

BOTH = ExchangeConfig("auto", "auto")
RECIPE = ExchangeConfig("auto", "auto", "auto")
METHOD = ExchangeConfig("auto", "auto", "auto", "auto")
TENSORS, VALUES = 4, 2048
LAYOUT = Layout.blocks([Field(f"p{i}", "float32", VALUES, 4, f"b{i}") for i in range(TENSORS)])
POLL_INTERVAL = 0.01


class Momentum:
    """The ``OptimizerState`` of a node: one array and one count, which differ between nodes."""

    def __init__(self, node):
        self.groups = [{"momentum": np.full(5, node, np.float32), "step": np.array(float(node))}]
        self.obstacle = ""

    def why_no_merge(self):
        return self.obstacle

    def read(self):
        return [{name: values.copy() for name, values in one.items()} for one in self.groups]

    def write(self, groups):
        self.groups = groups


class TunedJob:
    """A job whose steps compute for ``compute`` seconds, and change no weights.

    Args:
        transfer: seconds in which the link carries one float32 copy of the model.
        asked: the options; without ``"auto"`` in them they never change.
        overlaps: whether gradients are reported during backward.
        times_peers: whether late peers count, as they always do with ``RECIPE``.
        polling_thread: whether a step may leave its sends to a late receiver behind.
        beside: a job whose program also steps this model, after its own and on the same link.

    Attributes:
        pause: given rank and step, returns the seconds by which that step begins late.
        multiples: of ``compute`` that each node needs in each step, shape (steps, nodes); or None.
        has_barrier: whether the program waits for all ranks after every step.
        work: given an engine, returns the seconds by which its options slow the program's step.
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
        times_peers=False,
        poll_interval=POLL_INTERVAL,
        polling_thread=False,
        beside=None,
    ):
        if isinstance(cluster, int):
            cluster = Cluster.grouped(cluster, 1)
        self.compute, self.overlaps, self.pause = compute, overlaps, lambda rank, step: 0.0
        self.said, self.ends, self.multiples, self.has_barrier = [], [], None, False
        self._poll_interval, self._finished = poll_interval, Counter()
        self.network = VirtualNetwork(cluster.nodes, LAYOUT.nbytes / transfer, round_trip)
        self.jobs, self.others = [JobTuners() for _ in range(cluster.size)], []
        self.work = lambda engine: 0.0
        if beside:
            self.network, self.jobs = beside.network, beside.jobs
            beside.others.append(self)
        method = method_of(method)
        slots = (GRADIENTS,) if asked.method or method.needs.replicated else ()
        self.simulation = Simulation(cluster, method, LAYOUT, slots=slots)
        self.states = [Momentum(cluster.node_of(rank)) for rank in range(cluster.size)]
        self.simulation.fill(np.random.default_rng(0).normal(size=self.simulation.nodes().shape))
        for slot in slots:  # Empty blocks would not travel.
            self.simulation.fill(self.simulation.nodes(), slot)
        board, clock = (
            TimedSwitchboard(cluster.size, slowest=0, network=self.network),
            self.network.clock,
        )
        self.engines = self.simulation.engines
        for rank, ctx in enumerate([one.ctx for one in self.engines]):
            ctx.wire = board.wire(rank)
            ctx.asking, ctx.sending = EngineOptions().traffic(), EngineOptions().traffic()
            ctx.asking.clock = ctx.sending.clock = clock
            ctx.sending.use_estimator_of(ctx.asking)
            say = len if rank else self.said.append
            how = {"timer": RoundTimer(clock, CpuTimes), "job": self.jobs[rank]}
            if "auto" in asked:
                typed = "method='auto'" if asked.method else "recipe='auto'"
                peers = times_peers or asked in (RECIPE, METHOD)
                why = self.states[rank].why_no_merge
                tuner = Tuner(AutoOptions(method, asked, say, typed, peers, why), **how)
            else:
                tuner, ctx = Tuner(**how), ctx.recut(wire_dtype=asked.wire_dtype)
            self.engines[rank] = Engine(
                ctx, method, timing=asked.timing, staleness=staleness, tuner=tuner
            )
            self.engines[rank].rounds.progress.continuous = polling_thread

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
    def method(self):
        """The method with its options, which all ranks must have in common."""
        (found,) = {one.method for one in self.engines}
        return found

    @property
    def has_one_peer(self):
        (found,) = {one.rounds.one_peer for one in self.engines}
        return found

    @property
    def changes(self):
        return [line for line in self.said if " uses " in line]

    def settle(self):
        """Train until the trials have ended, and then three more steps."""

        def steps_of(engine):
            for _ in range(20 * TRIAL):
                yield from self._steps(engine, 1)
                if not engine.tuner.awaits_review:
                    return (yield from self._steps(engine, 3))
            raise AssertionError("its trials do not end")

        return self._run([steps_of(engine) for engine in self.engines])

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
            for job in (self, *self.others):
                for engine in job.engines:  # as their threads would
                    engine.poll()
            self.network.advance(self._poll_interval)
            assert self.network.now < limit, "it has stalled"
        return self

    def _step_of(self, engine):
        engine.before_step()
        yield from engine.after_step()
        if engine.needs_merge:
            yield from engine.merge_replicas(self.states[engine.rank])

    def _steps(self, engine, steps):
        network = self.network
        models = [job.engines[engine.rank] for job in (self, *self.others)]
        for _ in range(steps):
            sources = [UnchangedValues(one) for one in models]
            begin = network.now + self.pause(engine.rank, engine.reductions) + self.work(engine)
            step, compute = engine.reductions, self.compute
            if self.multiples is not None:
                compute *= self.multiples[step, engine.ctx.node]
            for done in range(1, TENSORS + 1):
                until = begin + compute * (FORWARD + (1 - FORWARD) * done / TENSORS)
                while network.now < until - 1e-9:
                    yield
                for model, source in zip(models, sources, strict=True) if self.overlaps else ():
                    model.ready([TENSORS - done], source)
            for model in models:
                model.end_of_backward()
                yield from model.reduced() or ()
            for model in models:
                yield from self._step_of(model)
            self._finished[step] += 1
            while self.has_barrier and self._finished[step] < len(self.engines):
                yield
            if not engine.rank:
                self.ends.append(network.now)
