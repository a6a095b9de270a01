"""No value depends on how cells travel: whole, in parcels or in pieces."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import numpy as np
import pytest
from rows import CASES, ROWS, SEED, SLOTS, Quadratic, cluster_of, train

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.transport.messages import FusedMessage
from gossip_hvd.transport.traffic import Traffic

LAYOUT = Layout.blocks(
    [Field(f"p{i}", "float32", size, 4, f"b{i}") for i, size in enumerate((5, 9, 20, 700, 1, 17))]
)
CLUSTER = cluster_of((1, 2, 1, 1))
SHAPE = len(CLUSTER.nodes), LAYOUT.nbytes // 4
STEPS = 4
ONE_OF_EACH = {(type(ROWS[name].method), timing): (name, timing) for name, timing in CASES}


def simulation(name: str, *, limited: bool, **options: Any) -> Simulation:
    """If ``limited``, each rank has other limits, and no flight is ever taken to be late."""
    row, draw = ROWS[name], random.Random(f"{name} {options}")
    method, order = row.method.fitted(row.optimizer), draw.randrange(1000)
    sim = Simulation(CLUSTER, method, LAYOUT, seed=SEED, slots=SLOTS, order=order, **options)
    sim.fill(np.random.default_rng(SEED).normal(size=SHAPE))
    pieces = draw.sample((150, 300, 500, 1000, 5000), CLUSTER.size)
    for engine, piece in zip(sim.engines, pieces, strict=True):
        if limited:
            ctx, limit = engine.ctx, draw.choice((1, 3)) * piece
            ctx.asking, ctx.sending = (Traffic(limit, piece, clock=lambda: 0.0) for _ in "as")
    return sim


@pytest.fixture
def delivered(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    seen, deliver = Counter[str](), FusedMessage.after_receive
    monkeypatch.setattr(
        FusedMessage, "after_receive", lambda one: (seen.update(["parcels"]), deliver(one))
    )
    return seen


def assert_same_bits(name: str, **options: Any) -> None:
    task = Quadratic(np.random.default_rng(1).normal(size=SHAPE), 1.0)
    free, limited = (simulation(name, limited=limits, **options) for limits in (False, True))
    for sim in (free, limited):
        for step in range(STEPS):
            train(sim, ROWS[name], task, step)
        sim.drain()
    for rank in range(CLUSTER.size):
        for slot in (WEIGHTS, *SLOTS):
            assert limited.values(rank, slot).tobytes() == free.values(rank, slot).tobytes(), slot


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize(("name", "timing"), list(ONE_OF_EACH.values()))
def test_every_method_keeps_its_bits_on_a_narrow_wire(name: str, timing: str) -> None:
    assert_same_bits(name, timing=timing, wire_dtype="int4")


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("name", ["crossover", "sgp random push"])
def test_whole_values_keep_their_bits(name: str, timing: str, delivered: Counter[str]) -> None:
    assert_same_bits(name, timing=timing)
    assert delivered["parcels"]


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("wire", [None, "int4"])
@pytest.mark.parametrize("name", ["crossover", "gossip ring"])
def test_stale_rounds_end_and_keep_the_mean(
    name: str, wire: str | None, delivered: Counter[str]
) -> None:
    sim = simulation(name, limited=True, timing="awc", staleness=2, wire_dtype=wire)
    before = sim.nodes()
    for _ in range(2 * STEPS):
        sim.step()
    sim.drain()
    assert delivered["parcels"]
    assert not np.array_equal(sim.nodes(), before)
    np.testing.assert_allclose(sim.nodes().mean(axis=0), before.mean(axis=0), atol=1e-5)
