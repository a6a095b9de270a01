"""Virtual ranks agree on the factor of ``lr_correction``, in whatever order they run."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.factor_exchange import FactorExchange
from gossip_hvd.engine.lr_correction.factor import Estimate, is_measured, updated_estimate
from gossip_hvd.engine.lr_correction.response import NORMALIZED
from gossip_hvd.engine.lr_correction.sample import pack_sample
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods import method_of
from gossip_hvd.tools.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

NODES = 3


def job(order=0, method="crossover", **options):
    layout = Layout.blocks([Field("weights", "float32", 64, 4)])
    chosen = method_of(method, **options)
    simulation = Simulation(Cluster.grouped(2 * NODES - 1, 2), chosen, layout, order=order)
    for engine in simulation.engines:
        engine.lr_correction = FactorExchange(engine.rounds, 0)
    return simulation


def sample(step, node):
    """The common part of the gradients fades, so the factor grows."""
    values = 4 / step + np.random.default_rng([step, node]).normal(size=(8, 64))
    return pack_sample(values, values, values, [100] * 8, [NORMALIZED] * 8)


def steps_of(engine, steps, factors, skips=()):
    for step in steps:
        yield from engine.reduced() or ()
        factors.append(engine.lr_factor)
        if engine.rank == engine.node_ranks[0] and (step, engine.ctx.node) not in skips:
            engine.lr_correction.offer(sample(step, engine.ctx.node))
        yield from engine.after_step()


def train(simulation, steps, skips=()):
    """Returns the factor of each step, which all ranks must have had."""
    factors = [[] for _ in simulation.engines]
    pairs = zip(simulation.engines, factors, strict=True)
    simulation.run([steps_of(engine, steps, own, skips) for engine, own in pairs])
    assert all(own == factors[0] for own in factors)
    return factors[0]


def expected(last, invalid=()):
    factors, used, measured = [], Estimate(), Estimate()
    for step in range(1, last + 1):
        factors.append(used.factor or 1.0)
        if is_measured(step):
            used = measured
            if step not in invalid:
                measured = updated_estimate(used, [sample(step, n) for n in range(NODES)], step)
    return factors


@pytest.mark.parametrize("order", range(3))
def test_each_result_is_used_from_the_next_measurement_on(order):
    factors = train(job(order), range(1, 42))
    assert factors == expected(41)
    assert factors[3] == 1 < factors[4] < factors[-1]


def test_a_rank_goes_on_until_the_next_measurement_without_any_other():
    simulation = job(method="local_sgd", period=1000)
    train(simulation, range(1, 32))
    simulation.drain()
    factors = []
    next(steps_of(simulation.engines[2], range(32, 60), factors))
    assert len(factors) == 40 - 31


def test_a_node_that_skips_two_steps_leaves_the_factor_as_it_is():
    assert train(job(), range(1, 14), {(6, 1), (7, 1)}) == expected(13, invalid={6})


def test_a_drain_does_not_bring_the_result_forward():
    simulation = job()
    factors = train(simulation, range(1, 18))
    simulation.drain()
    assert factors + train(simulation, range(18, 26)) == expected(25)


@pytest.mark.parametrize("saved_after", [1, 2, 5, 17])
def test_a_saved_state_goes_on_with_the_same_factors(saved_after):
    first, second = job(), job(order=1)
    factors = train(first, range(1, saved_after + 1))
    for old, new in zip(first.engines, second.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
    assert factors + train(second, range(saved_after + 1, 26)) == expected(25)


def test_a_state_of_version_0_9_goes_on_from_its_factor_and_its_sample():
    first, second = job(), job()
    factors = train(first, range(1, 18))
    for old, new in zip(first.engines, second.engines, strict=True):
        state = plain_state(old) | {"version": 2}
        del state["lr_correction"]["averages"]
        state["lr_correction"]["sample"] = state["lr_correction"]["sample"][:580]
        set_state(new, checked(state, new))
    assert factors + train(second, range(18, 26)) == pytest.approx(expected(25), abs=0.011)


def test_a_state_without_the_option_begins_to_measure():
    first, second = job(), job()
    train(first, range(1, 101))
    for old, new in zip(first.engines, second.engines, strict=True):
        old.lr_correction = None
        set_state(new, checked(plain_state(old), new))
    factors = train(second, range(101, 107))
    assert factors[:4] == [1] * 4
    assert factors[4] > 1.5


@pytest.mark.parametrize(
    "damage",
    [
        {"factor": float("nan")},
        {"factor": 0.0},
        {"origin": -1},
        {"sample": np.zeros(3)},
        {"factor": 2.0, "averages": [0.5] * 4},
        {"factor": 2.0, "averages": [0.0] * 5},
    ],
)
def test_a_damaged_state_is_refused(damage):
    engine = job().engines[0]
    state = plain_state(engine)
    state["lr_correction"] |= damage
    with pytest.raises(CheckpointError, match="lr_correction"):
        checked(state, engine)


def test_a_phase_of_all_reduce_has_no_factor():
    factors = train(job(method="schedule", phases={0: "crossover", 10: "allreduce"}), range(1, 14))
    assert factors == [*expected(10), 1, 1, 1]
