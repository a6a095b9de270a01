"""How many trips a round takes, counted on a network with a virtual clock."""

from collections import defaultdict, deque
from dataclasses import dataclass
from math import inf

import numpy as np
import pytest
from rows import CASES, ROWS, SEED, SLOTS, Quadratic, cluster_of, train

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.costs import Job, Speeds, predict
from gossip_hvd.engine.choice import GOSSIP, Choice, Times, choose, possible
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.transport import EAGER
from gossip_hvd.transport.estimator import ASSUMED_RATE
from gossip_hvd.transport.traffic import Traffic

TICK = 1e-3


@dataclass(eq=False)
class Transfer:
    data: np.ndarray
    done_at: float = inf


class Network:
    """Each rank has a queue for what it sends; a large message needs a handshake, as in MPI."""

    def __init__(self, rate, round_trip):
        self.now, self.rate, self.round_trip = 0.0, rate, round_trip
        self.free = defaultdict(float)
        self.sent, self.posted = defaultdict(deque), defaultdict(deque)
        self.most_unexpected = 0

    def match(self, key):
        while self.sent[key] and self.posted[key]:
            message, receive = self.sent[key].popleft(), self.posted[key].popleft()
            assert message.data.size == receive.data.size
            receive.data[...], receive.done_at = message.data, message.done_at
        waiting = sum(message.data.size for queue in self.sent.values() for message in queue)
        self.most_unexpected = max(self.most_unexpected, waiting)


class TimedWire:
    fragment = EAGER

    def __init__(self, rank, network):
        self.rank, self.network, self.round_trip = rank, network, network.round_trip

    def backlog(self):
        return round(max(0, self.network.free[self.rank] - self.network.now) * self.network.rate)

    def send(self, peer, tag, data):
        network = self.network
        begin = network.now + network.round_trip * (data.size > EAGER)
        left = max(begin, network.free[self.rank]) + data.size / network.rate
        network.free[self.rank] = left
        arrival = Transfer(data.copy(), left + network.round_trip / 2)
        network.sent[self.rank, peer, tag].append(arrival)
        network.match((self.rank, peer, tag))
        return Transfer(data, network.now)  # The socket's buffer has taken it.

    def receive(self, peer, tag, data):
        self.network.posted[peer, self.rank, tag].append(transfer := Transfer(data))
        self.network.match((peer, self.rank, tag))
        return transfer

    def test(self, handles):
        return [i for i, handle in enumerate(handles) if handle.done_at <= self.network.now]


def layout_of(nbytes):
    return Layout.blocks([Field(f"p{i}", "float32", nbytes // 32, 4, f"b{i}") for i in range(8)])


def step_seconds(network, method, nbytes, compute, nodes=2, late=0.0, **options):
    """The mean of the last six steps of ten; rank 0 computes ``late`` seconds longer."""
    cluster = cluster_of((1,) * nodes)
    sim = Simulation(cluster, method, layout_of(nbytes), slots=(GRADIENTS,), **options)
    ends = []

    def program(engine):
        ctx = engine.ctx
        ctx.wire = TimedWire(ctx.rank, network)
        ctx.asking, ctx.sending = EngineOptions().traffic(), EngineOptions().traffic()
        ctx.asking.clock = ctx.sending.clock = lambda: network.now
        ctx.sending.use_estimator_of(ctx.asking)
        for _ in range(10):
            until = network.now + compute + late * (ctx.rank == 0)
            while network.now < until:
                yield engine.poll()
            yield from engine.reduced() or ()
            engine.before_step()
            yield from engine.after_step()
            if ctx.rank == 0:
                ends.append(network.now)
        yield from engine.drain()

    running = [program(engine) for engine in sim.engines]
    while running:
        running = [one for one in running if next(one, "over") != "over"]
        network.now += TICK
        assert network.now < 60
    return (ends[-1] - ends[3]) / 6


@pytest.mark.parametrize("round_trip", [0.01, 0.04, 0.2])
@pytest.mark.parametrize("nbytes", [2_048, 8_000_000])
def test_a_blocking_round_takes_its_bytes_and_one_one_way_trip(round_trip, nbytes):
    network = Network(ASSUMED_RATE, round_trip)
    waited = step_seconds(network, method_of("crossover"), nbytes, 0.05) - 0.05
    assert waited == pytest.approx(nbytes / network.rate + round_trip / 2, abs=5 * TICK)


@pytest.mark.parametrize("name", ["allreduce", "rounded_allreduce"])
def test_the_two_stages_of_an_all_reduce_take_two_one_way_trips(name):
    waited = step_seconds(Network(ASSUMED_RATE, 0.1), method_of(name), 65_536, 0.05, nodes=4) - 0.05
    assert waited == pytest.approx(0.1, abs=8 * TICK)


@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [None, "int8"])
@pytest.mark.parametrize(("rate", "round_trip"), [(125e6, 0.1), (25e6, 0.04), (25e6, 0.15)])
def test_delayed_rounds_hide_the_latency_as_the_cost_model_says(rate, round_trip, wire_dtype):
    method, nbytes, compute = method_of("crossover"), 8_000_000, 0.2
    options = {"timing": "awc", "wire_dtype": wire_dtype}
    seconds = step_seconds(Network(rate, round_trip), method, nbytes, compute, **options)
    bound = nbytes / rate / (4 if wire_dtype else 1) + round_trip / 2
    assert seconds <= 1.2 * max(compute, bound)
    speeds = Speeds(rate, round_trip / 2, mixing=1e15, message=0.0)
    predicted = predict(method, Job.of(2, 1, nbytes, compute, 8), speeds, **options)
    assert predicted.seconds == pytest.approx(seconds, rel=0.15)


def test_a_late_receiver_stores_no_more_than_the_credit():
    network = Network(ASSUMED_RATE, 0.01)
    step_seconds(network, method_of("crossover"), 8_000_000, 0.01, late=0.1)
    assert ASSUMED_RATE * 0.01 <= network.most_unexpected <= 1.5 * ASSUMED_RATE * 0.01


def test_auto_does_not_quantize_against_latency():
    short = {"compute": 0.1, "exchange": 0.09, "part": 1.0, "values": 1e5, "bits": 32}
    assert choose(GOSSIP, Times(**short | {"exchange": 0.05}))[0] == Choice("awc", None)
    blocking = possible(Choice("atc", "auto"), ("atc",))
    assert choose(blocking, Times(**short))[0] == Choice("atc", "int4")
    assert choose(blocking, Times(**short, latency=0.08))[0] == Choice("atc", None)


ONE_OF_EACH = {(type(ROWS[name].method), timing): (name, timing) for name, timing in CASES}


@pytest.mark.parametrize("wire_dtype", [None, "int8"])
@pytest.mark.parametrize(("name", "timing"), ONE_OF_EACH.values())
def test_no_value_depends_on_fragments_and_credit(name, timing, wire_dtype):
    sizes, cluster, row = (5, 9, 20, 700, 1, 17), cluster_of((1, 2, 1, 1)), ROWS[name]
    layout = Layout.blocks([Field(f"p{i}", "float32", n, 4, f"b{i}") for i, n in enumerate(sizes)])
    shape, random = (4, layout.nbytes // 4), np.random.default_rng(SEED)
    task, first = Quadratic(random.normal(size=shape), 1.0), random.normal(size=shape)
    options = {"seed": SEED, "slots": SLOTS, "timing": timing, "wire_dtype": wire_dtype}
    method = row.method.fitted(row.optimizer)
    near, far = (Simulation(cluster, method, layout, order=i, **options) for i in range(2))
    for engine, credit in zip(far.engines, (300, 1000, 1e9, 0, 2000), strict=True):
        ctx = engine.ctx
        ctx.wire.round_trip, ctx.wire.fragment = 1.0, 200
        ctx.asking, ctx.sending = (Traffic(900, 300, adapts=True, clock=float) for _ in "as")
        ctx.sending.use_estimator_of(ctx.asking)
        ctx.asking.link._assumed_rate = credit
    for sim in (near, far):
        sim.fill(first)
        for step in range(4):
            train(sim, row, task, step)
        sim.drain()
    assert far.board.idle()
    for rank in range(cluster.size):
        for slot in (WEIGHTS, *SLOTS):
            assert far.values(rank, slot).tobytes() == near.values(rank, slot).tobytes(), slot
