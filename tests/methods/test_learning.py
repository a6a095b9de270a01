"""What brings gossip near to all-reduce: pull, a history in few bits, recipes, outer steps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
from rows import MU, ROWS, SLOTS, STEPS, Quadratic, simulation, train_both, vectorised

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.compression.modulo import ROW, WIDTHS
from gossip_hvd.costs import Job
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import (
    AllReduce,
    AveragedMomentum,
    DiLoCo,
    GASLoC,
    Gossip,
    GossipDiLoCo,
    LocalSGD,
    Method,
    Pull,
    RoundedAllReduce,
)
from gossip_hvd.methods.recipes import RECIPES, take_recipe
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.tools.costs.rounds import bytes_sent
from gossip_hvd.tools.simulation.optimizers import SGD, Adam, Optimizer
from gossip_hvd.topology import Ring

timings = pytest.mark.parametrize("timing", ["atc", "awc"])


def noisy(
    method: Method,
    *,
    steps: int = 40,
    noise: Any = 1.0,
    curvature: float = 0.0,
    optimizer: Optimizer | None = None,
    **options: Any,
) -> VectorSimulation:
    """Eight nodes after steps of rate 1 whose gradients are curvature · x + noise."""
    random, local = np.random.default_rng(0), optimizer or SGD()
    sim = VectorSimulation.of_vector(8, method.fitted(local.name), ROW, slots=SLOTS, **options)

    def step(arrays: Mapping[str, Any]) -> None:
        local.step(arrays, 1.0)

    for _ in range(steps):
        sim.train(lambda x: curvature * x + noise * random.standard_normal(x.shape), step)
    return sim


def test_full_pull_among_all_nodes_gives_each_the_mean_momentum() -> None:
    """v − u/γ is the momentum of all-reduce."""
    sim = noisy(Pull(Gossip("complete"), kappa=1.0, mu=MU), optimizer=SGD(MU))
    exact = noisy(AllReduce(), optimizer=SGD(MU))
    corrected = sim.values("momentum") - sim.values("pull") / MU
    np.testing.assert_allclose(corrected, exact.values("momentum"), atol=1e-4)


OPTIMA = np.random.default_rng(1).standard_normal((8, ROW))
RING = Ring().matrix(8)


def own_gradients(x: Any) -> Any:
    """The gradients of eight nodes, each of which has an optimum of its own."""
    return 0.2 * (x - OPTIMA)


def pulled_on_a_ring(mu: float, steps: int) -> Any:
    """The weights after steps of plain SGD at rate 1, from zero, with κ = 1."""
    method = Pull(Gossip("ring"), kappa=1.0, mu=mu)
    sim = VectorSimulation.of_vector(8, method, ROW, slots=SLOTS)
    for _ in range(steps):
        sim.train(own_gradients, lambda arrays: SGD(0.0).step(arrays, 1.0))
    return sim.values()


def test_full_pull_is_global_update_tracking() -> None:
    """A node adds μ times the difference between its neighbours' last updates and its own."""
    x = update = own_update = last_mixing = np.zeros_like(OPTIMA)
    for _ in range(12):
        mixing = RING @ x - x
        tracked = RING @ update + last_mixing - own_update
        own_update = mixing - own_gradients(RING @ x)
        update = own_update + 0.9 * tracked
        x, last_mixing = x + update, mixing
    np.testing.assert_allclose(pulled_on_a_ring(0.9, 12), RING @ x, atol=1e-4)


def test_full_pull_that_never_fades_is_d2() -> None:
    x = last_x = last_gradients = np.zeros_like(OPTIMA)
    for _ in range(12):
        gradients = own_gradients(x)
        x, last_x = RING @ (2 * x - last_x - (gradients - last_gradients)), x
        last_gradients = gradients
    np.testing.assert_allclose(pulled_on_a_ring(1 - 1e-9, 12), x, atol=1e-4)


@timings
@pytest.mark.parametrize("base", ["crossover", "gossip", "ceca", "sgp", "gossip_pga"])
def test_pull_keeps_the_mean_and_brings_nodes_nearer(base: str, timing: str) -> None:
    method = Pull(base)
    plain, pulled = noisy(method.inner, timing=timing), noisy(method, timing=timing)
    np.testing.assert_allclose(pulled.mean(), plain.mean(), atol=1e-3)
    assert pulled.disagreement() < 0.9 * plain.disagreement()


@timings
def test_the_recipe_does_not_feed_on_its_own_rounding(timing: str) -> None:
    recipe = RECIPES["decentralized"]
    sim = noisy(recipe.method, timing=timing, wire_dtype=recipe.wire_dtype)
    before = sim.disagreement()
    for _ in range(60):
        sim.step()
    assert sim.disagreement() < 1e-2 * before  # the lattice shrinks by a tenth in each round


def test_awc_bears_half_the_curvature() -> None:
    """Even among all nodes, differences grow if γh > 1 + μ; the mean bears twice as much."""
    everyone = Gossip("complete")
    assert noisy(everyone, curvature=1.7, timing="awc").disagreement() < 100
    assert noisy(everyone, curvature=2.2, timing="awc").disagreement() > 1e4
    assert np.abs(noisy(everyone, curvature=3.5).values()).max() < 100


@pytest.mark.parametrize("width", WIDTHS)
def test_a_narrow_momentum_keeps_its_mean_and_its_use(width: str) -> None:
    method, wire = AveragedMomentum("crossover"), f"int8+{width}"
    exact, narrow = noisy(method), noisy(method, wire_dtype=wire)
    means = [sim.values("momentum").mean(axis=0) for sim in (exact, narrow)]
    np.testing.assert_allclose(*means, atol=1e-5)
    assert narrow.disagreement() < 1.2 * exact.disagreement()
    job = Job.of(nodes=8, ranks=1, nbytes=4 * ROW, compute=0.1, segments=1)
    predicted = bytes_sent(method.plan(method.start(8, 1, 0), 0, 0).stages[0], job, wire)
    assert predicted == WIDTHS["int8"].nbytes(ROW) + WIDTHS[width].nbytes(ROW)
    assert predicted < narrow.sent.mean() / 40 < 1.25 * predicted


@pytest.mark.extended
@timings
@pytest.mark.parametrize("width", WIDTHS)
def test_a_narrow_history_gives_adam_no_large_steps(width: str, timing: str) -> None:
    """Gradients of very different sizes share a row, and some are zero."""
    noise = 10 ** np.linspace(-6, 0, ROW) * (np.arange(ROW) % 8 > 0)
    method, options = AveragedMomentum("crossover"), {"noise": noise, "timing": timing}
    exact = noisy(method, optimizer=Adam(), **options)
    narrow = noisy(method, optimizer=Adam(), wire_dtype=f"int8+{width}", **options)
    assert narrow.values("variance").min() >= 0
    assert np.abs(narrow.values()).max() < 1.5 * np.abs(exact.values()).max()


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@timings
@pytest.mark.parametrize(
    ("name", "wire"), [("gossipgrad adam", "int6+int4"), ("pull adam", "int4")]
)
def test_a_narrow_run_that_is_resumed_has_the_bits_of_the_simulation(
    name: str, wire: str, timing: str
) -> None:
    row, task = ROWS[name], Quadratic.draw(3, 1.0)
    sim, again = (simulation(row, 3, timing, wire_dtype=wire) for _ in range(2))
    fast = vectorised(sim, row, timing, wire_dtype=wire)
    for t in range(5):
        train_both(sim, fast, row, task, t)
    for old, new in zip(sim.engines, again.engines, strict=True):
        for slot in ("weights", *SLOTS):
            new.ctx.values.memory[slot][...] = old.ctx.values.memory[slot]
        set_state(new, checked(plain_state(old), new))
    for t in range(5, STEPS):
        train_both(again, fast, row, task, t)


def test_outer_steps_without_momentum_are_local_sgd() -> None:
    known = noisy(LocalSGD(period=4)).values()
    plain = {"period": 4, "outer_rate": 1.0, "outer_momentum": 0.0}
    for method in (DiLoCo(**plain), GASLoC("complete", **plain), GossipDiLoCo(**plain)):
        np.testing.assert_allclose(noisy(method).values(), known, atol=1e-3)


def test_gossip_diloco_among_all_nodes_is_diloco_also_with_an_average_within_a_period() -> None:
    same = {"period": 4, "outer_rate": 0.6, "outer_momentum": 0.85}
    both = [noisy(method(**same), steps=38) for method in (GossipDiLoCo, DiLoCo)]
    for sim in both:
        sim.average()
        for _ in range(2):
            sim.train(lambda x: 0 * x, lambda _: None)
    np.testing.assert_allclose(*(sim.values() for sim in both), atol=1e-3)


def test_a_recipe_chooses_what_the_user_has_not() -> None:
    for given, wire in ((None, "int4"), ("int8+int8", "int8+int8")):
        options = {"recipe": "decentralized", "wire_dtype": given}
        assert take_recipe(None, options) == RECIPES["decentralized"].method
        assert (EngineOptions.take(options).wire_dtype, options) == (wire, {})


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (lambda: take_recipe(None, {"recipe": "acurate"}), "did you mean 'accurate'"),
        (lambda: take_recipe("gossip", {"recipe": "accurate"}), "give one of them"),
        (lambda: take_recipe(None, {"recipe": "accurate", "wire_dtype": "int4"}), "option bits"),
        (lambda: RoundedAllReduce(bits=9).start(4, 1, 0), "from 2 to 8"),
        (lambda: Pull(kappa=2).start(4, 1, 0), "kappa ≤ 1"),
        (lambda: Pull("allreduce").start(4, 1, 0), "mixes weights"),
        (lambda: DiLoCo(outer_momentum=1).start(4, 1, 0), "outer_momentum < 1"),
        (lambda: GossipDiLoCo(outer_rate=0).start(4, 1, 0), "outer_rate > 0"),
        (lambda: GossipDiLoCo(period=0).start(4, 1, 0), "whole period"),
        (lambda: GASLoC(period=2.5).start(4, 1, 0), "whole period"),
    ],
)
def test_what_cannot_work_is_refused(wrong: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        wrong()
