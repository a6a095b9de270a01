"""A training job on the simulated wire, with real engines and a real membership, in virtual time.

Its ranks are polled in a seeded order, once a tick. A node may be killed at any tick, and then all
of its messages that have not been received are lost with it.
"""

from __future__ import annotations

import random
import zlib
from collections import defaultdict
from itertools import accumulate

import numpy as np
from lossy_board import LossySwitchboard
from virtual_steps import UnchangedValues

from benchmarks.virtual_network import VirtualNetwork
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.anywhere.elastic.engine import ElasticNodes
from gossip_hvd.anywhere.elastic.kept_state import KeepingNodes
from gossip_hvd.anywhere.elastic.service import Membership, Pace
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import GRADIENTS, VARIANCE, WEIGHTS
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.simulated import CHANNEL

TICK = 0.01
"""Seconds between two polls of a rank."""

PACE = Pace(heartbeat=0.1, patience=5.0, turn=0.5, isolation=30.0)

LASTING = 1000
"""The channel of the wire that outlives views; 0 is the membership's, and view v has v + 1."""

LAYOUT = Layout.blocks([Field(f"p{i}", "float32", 128 * 96, 4, f"b{i}", (128, 96)) for i in (0, 1)])


class TolerantJob:
    """Trains for some steps, and then merges the replicas.

    Args:
        sizes: the number of ranks of each node.
        method: how they train.
        timing: of its rounds.
        steps: how many.
        seed: decides the order of polls, the delays of messages, and ``compute``'s random numbers.
        compute: the seconds of a node's step, given a random generator.
        round_trip: seconds between two nodes and back; None for random delays of a few polls.
        tolerant: whether the job continues when a node is lost.
        staleness, wire_dtype, drift_correction: as a user gives them.

    Attributes:
        ends: by rank, the time at which each step has ended.
        weights: by rank, a checksum of the weights after each step, and one after the merge.
        shared: by rank, its shard of the shared model after each step, with zeros elsewhere.
    """

    def __init__(
        self,
        sizes,
        method,
        timing,
        *,
        steps=5,
        seed=0,
        compute=lambda draw: 0.05 * draw.random(),
        round_trip=None,
        tolerant=True,
        staleness=0,
        wire_dtype=None,
        drift_correction=False,
    ):
        self._drift = DriftCorrection(0.75, True) if drift_correction else DriftCorrection()
        starts = list(accumulate(sizes, initial=0))
        self.nodes = tuple(tuple(range(a, a + n)) for a, n in zip(starts, sizes, strict=False))
        self.network = VirtualNetwork(self.nodes, 12.5e6, round_trip or 0.0)
        timed = round_trip is not None
        network, slowest = (self.network, 0) if timed else (None, 2)
        self.board = LossySwitchboard(starts[-1], seed, slowest, network=network)
        self.steps, self.ticks, self._draw = steps, 0, random.Random(seed)
        self._seed, self._compute, self._wire_dtype = seed, compute, wire_dtype
        self.ends, self.weights, self.shared = (defaultdict(list) for _ in range(3))
        self._backward_ends = defaultdict(int)
        self.members, self.engines = {}, {}
        for rank in range(starts[-1]):
            self._start(rank, method, tolerant, timing=timing, staleness=staleness)
        self.programs = {rank: self._train(rank) for rank in self.engines}
        self.alive = set(self.engines)

    def _start(self, rank, method, tolerant, **options):
        first, wires, record = View(0, self.nodes), [], Recorder()
        slots = WEIGHTS, GRADIENTS, *self._drift.slots
        memory = PlainMemory((slot, np.zeros(LAYOUT.nbytes, np.uint8)) for slot in slots)

        def context_in(view, memory):
            for wire in wires:
                wire.close()
            wires[:] = [self.board.wire(rank, view.number + 1)]
            asking, sending = EngineOptions().traffic(), EngineOptions().traffic()
            asking.clock = sending.clock = self.network.clock
            how = {"wire_dtype": self._wire_dtype, "asking": asking, "sending": sending}
            how |= {"record": record, "drift_correction": self._drift}
            return RankContext(Cluster(view.nodes), rank, LAYOUT, wires[0], memory, **how)

        if not tolerant:
            self.engines[rank] = Engine(context_in(first, memory), method, **options)
            return
        self.members[rank] = Membership(self.board.wire(rank), first, self.network.clock, PACE)
        kind = KeepingNodes if method.surviving else ElasticNodes
        nodes = kind(self.members[rank], context_in, self.board.wire(rank, LASTING))
        self.engines[rank] = Engine(
            nodes.first_context(memory), method, membership=nodes, **options
        )

    def _train(self, rank):
        engine, guard = self.engines[rank], self.engines[rank].membership.guard
        node = next(ranks for ranks in self.nodes if rank in ranks)
        x, gradient = (engine.memory[slot].view(np.float32) for slot in (WEIGHTS, GRADIENTS))
        draw = random.Random(f"{self._seed} {node}")
        for step in range(self.steps):
            end = self.network.now + self._compute(draw)
            noise = np.random.default_rng([node[0], step]).random(x.size, np.float32)
            gradient[...] = x - noise
            engine.ready(range(len(LAYOUT.fields)), UnchangedValues(engine))
            engine.end_of_backward()
            while self.network.now < end:
                yield engine.poll()
            self._backward_ends[rank] += 1
            while any(self._backward_ends[sibling] <= step for sibling in node):
                yield engine.poll()  # as in Horovod's all-reduce
            if engine.alone:
                engine.membership.reduced_alone()
            else:
                yield from self.run(engine, guard(engine.reduced() or iter(())))
                engine.before_step()
            x -= np.float32(0.1) * gradient
            if VARIANCE in engine.memory:
                engine.memory[VARIANCE].view(np.float32)[...] += np.square(noise)
            yield from self.run(engine, guard(engine.after_step()))
            self._note(rank)
        yield from self.run(engine, guard(engine.average()))
        self.weights[rank].append(zlib.crc32(x))

    def run(self, engine, operation):
        """Run an operation of a rank; a test may wrap it as an adapter does."""
        return operation

    def _note(self, rank):
        engine, shared = self.engines[rank], np.zeros(LAYOUT.nbytes, np.uint8)
        self.ends[rank].append(self.network.now)
        self.weights[rank].append(zlib.crc32(engine.memory[WEIGHTS]))
        if name := engine.method.needs.shared:
            values = engine.ctx.values
            for chunk in values.shard_chunks():
                place = values.in_arrays(chunk.start, chunk.stop)
                shared[chunk.start : chunk.stop] = values.arrays[name][place]
        self.shared[rank].append(shared)

    def shared_model(self, node):
        """Return a checksum of a node's shared model after each step."""
        shards = zip(*(self.shared[rank] for rank in node), strict=True)
        return [zlib.crc32(sum(step)) for step in shards]

    def tick(self):
        """Poll every living rank once."""
        self.ticks += 1
        assert self.ticks < 300 * self.steps + 1000, "the job has stalled"
        for rank in self._draw.sample(sorted(self.alive), len(self.alive)):
            if rank in self.members:
                self.members[rank].poll()
            if rank in self.programs and next(self.programs[rank], "over") == "over":
                del self.programs[rank]
        self.network.advance(TICK)

    def kill(self, node):
        """End the ranks of a node, and lose what they have sent that nobody has received."""
        for rank in node:
            self.alive.remove(rank)
            self.programs.pop(rank, None)
            self.board.ended.add(rank)
        for key in [key for key in self.board._messages if key[0] in node and key[2] >= CHANNEL]:
            del self.board._messages[key]

    def finish(self):
        """Run the job to its end, and return it."""
        while self.programs:
            self.tick()
        return self

    @property
    def survivors(self):
        """The nodes that have not been killed."""
        return [node for node in self.nodes if node[0] in self.alive]
