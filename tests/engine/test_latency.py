"""How many trips a round takes, counted on a network with a virtual clock."""

from dataclasses import replace

import numpy as np
import pytest
from rows import CASES, ROWS, SEED, SLOTS, Quadratic, cluster_of, train
from virtual_steps import POLL_INTERVAL, TimedJob

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.costs import Job, Speeds, predict
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.transport.estimator import ASSUMED_RATE
from gossip_hvd.transport.traffic import Traffic


def blocking(round_trip, nbytes, compute=0.05, **more):
    link = {"bandwidth": ASSUMED_RATE, "round_trip": round_trip}
    return TimedJob(**link, nbytes=nbytes, compute=compute, timing="blocking", **more)


@pytest.mark.extended
@pytest.mark.parametrize("round_trip", [0.01, 0.04, 0.2])
@pytest.mark.parametrize("nbytes", [2_048, 8_000_000])
def test_a_blocking_round_takes_its_bytes_and_one_one_way_trip(round_trip, nbytes):
    waited = blocking(round_trip, nbytes).step_seconds() - 0.05
    assert waited == pytest.approx(nbytes / ASSUMED_RATE + round_trip / 2, abs=5 * POLL_INTERVAL)


@pytest.mark.parametrize("name", ["allreduce", "rounded_allreduce"])
def test_the_two_stages_of_an_all_reduce_take_two_one_way_trips(name):
    waited = blocking(0.1, 65_536, method=name, nodes=4).step_seconds() - 0.05
    assert waited == pytest.approx(0.1, abs=8 * POLL_INTERVAL)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("wire_dtype", [None, "int8"])
@pytest.mark.parametrize(("rate", "round_trip"), [(125e6, 0.1), (25e6, 0.04), (25e6, 0.15)])
def test_delayed_rounds_hide_the_latency_as_the_cost_model_says(rate, round_trip, wire_dtype):
    method, nbytes, compute = method_of("crossover"), 8_000_000, 0.2
    options = {"timing": "awc", "wire_dtype": wire_dtype}
    job = TimedJob(bandwidth=rate, round_trip=round_trip, nbytes=nbytes, compute=compute)
    job = replace(job, timing="delayed", warm_up=4, steps=6, options={"wire_dtype": wire_dtype})
    seconds = job.step_seconds()
    bound = nbytes / rate / (4 if wire_dtype else 1) + round_trip / 2
    assert seconds <= 1.2 * max(compute, bound)
    speeds = Speeds(rate, round_trip / 2, mixing=1e15)
    predicted = predict(method, Job.of(2, 1, nbytes, compute, 8), speeds, **options)
    assert predicted.seconds == pytest.approx(seconds, rel=0.15)


def test_a_late_receiver_stores_no_more_than_the_credit():
    stored = []

    def watch(board):
        unexpected = (
            message.data.size
            for key, messages in board._messages.items()
            for message in list(messages)[len(board._slots.get(key, ())) :]
        )
        stored.append(sum(unexpected))

    blocking(0.01, 8_000_000, compute=0.01, straggler=0.1).step_seconds(watch=watch)
    assert ASSUMED_RATE * 0.01 <= max(stored) <= 1.5 * ASSUMED_RATE * 0.01


ONE_OF_EACH = {(type(ROWS[name].method), timing): (name, timing) for name, timing in CASES}


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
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


@pytest.mark.parametrize(
    ("round_trip", "fragment", "rate", "seconds"),
    [
        (0.04, 1 << 17, 1e7, 0.005),
        (1.0, 1 << 17, 1e6, 0.008),
        (0.04, 100_000, 5e7, 0.002),
        (0.04, 1 << 17, 1e9, 0.0),
        (0.04, 1 << 17, 0.0, 0.0),
        (1e-4, 0, 1e7, 0.0),
    ],
    ids=["long", "very long", "one fragment", "fast", "not measured", "short"],
)
def test_a_thread_polls_a_large_round_rarely_only_on_a_slow_long_link(
    round_trip, fragment, rate, seconds
):
    layout, row = Layout.blocks([Field("p", "float32", 1 << 19, 4, "b")]), ROWS["crossover"]
    sim = Simulation(cluster_of((1, 1)), row.method, layout, slots=SLOTS, timing="delayed")
    for engine in sim.engines:
        engine.ctx.wire.round_trip, engine.ctx.wire.fragment = round_trip, fragment
    sim.fill(np.zeros((2, 1 << 19)))
    train(sim, row, Quadratic(np.ones((2, 1 << 19)), 1.0), 0)
    sim.engines[0].ctx.asking.link.rate = rate
    assert sim.engines[0].rounds.flying[0].poll_interval == pytest.approx(seconds)
    sim.drain()
