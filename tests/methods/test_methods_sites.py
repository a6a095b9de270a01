"""Sites of different sizes: every rank's samples count equally, whatever the optimizer."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from rows import (
    CASES,
    COLUMNS,
    LAYOUT,
    OPTIMIZERS,
    ROWS,
    SEED,
    SEGMENT_OF,
    SLOTS,
    Quadratic,
    assert_ranks_agree,
    cluster_of,
    losses_at,
    train_both,
    vectorised,
)

from gossip_hvd.buffer import layout
from gossip_hvd.engine.saving.state import checked, plain_state
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods import Crossover, Gossip, RoundedAllReduce
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology import Fair
from gossip_hvd.topology.nodes import Cluster

WEIGHED = [case for case in CASES if not ROWS[case[0]].method.needs.replicated]
"""All-reduce is not among them: the adapters scale its gradients."""


def sites_of(sizes):
    return Cluster.grouped(sum(sizes), 1).in_sites(cluster_of(sizes).nodes)


def merged(cluster, method, timing, gradients, step):
    sim = VectorSimulation(cluster, method, LAYOUT, seed=SEED, slots=SLOTS, timing=timing)
    for t in range(6):
        sim.train(lambda _: gradients, step, 0.1, losses_at(t, len(gradients)))
    sim.average()
    return sim.values()[0]


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(("name", "timing"), WEIGHED)
def test_the_merged_model_moves_by_the_mean_step_of_all_ranks(name, timing):
    """With constant gradients it is the model of equal nodes that all take the mean step."""
    method, sizes = ROWS[name].method, (1, 4, 2, 2)
    # A method that mixes or sets Adam's own state is not linear in the steps.
    optimizer = "Adam" if method.writes == (WEIGHTS,) and not method.optimizers else "SGD"
    method, step = method.fitted(optimizer), OPTIMIZERS[optimizer](0.1)
    gradients = np.random.default_rng(0).normal(size=(len(sizes), COLUMNS))

    def mean_step(slots):
        before = slots[WEIGHTS].copy()
        step(slots)
        slots[WEIGHTS][...] = before + np.average(slots[WEIGHTS] - before, 0, sizes)

    flat = Cluster.grouped(len(sizes), 1)
    if optimizer == "Adam":
        expected = merged(flat, method, timing, gradients, mean_step)
    else:
        mean = np.tile(np.average(gradients, 0, sizes), (len(sizes), 1))
        expected = merged(flat, method, timing, mean, step)
    found = merged(sites_of(sizes), method, timing, gradients, step)
    # Push-sum rounds its masses to 2⁻⁴⁰.
    np.testing.assert_allclose(found, expected, atol=1e-9)


class MayAlsoGossip(RoundedAllReduce):
    """A user's method; since it is no pure all-reduce, its rounds must weigh the sites."""

    @property
    def needs(self):
        return replace(super().needs, writes=(GRADIENTS, WEIGHTS))


def test_a_quantized_mean_of_gradients_weighs_the_sites():
    """The C loops that fuse such a mean know equal weights only."""
    method = MayAlsoGossip(bits=8)
    model, sizes = layout.Layout.blocks([layout.Field("weight", "float32", 1 << 14, 4)]), (1, 3)
    sim = Simulation(sites_of(sizes), method, model, slots=[GRADIENTS])
    gradients = np.random.default_rng(0).normal(size=(len(sizes), 1 << 14))
    sim.train(lambda node, _: gradients[node], lambda _: None)
    np.testing.assert_allclose(sim.values(0, GRADIENTS), np.average(gradients, 0, sizes), atol=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("stripes", [1, 3])
@pytest.mark.parametrize("name", ["schedule", "slowmo over sgp", "ceca", "pull adam", "diloco"])
def test_the_engine_has_the_bits_of_the_vectorised_simulation(name, stripes, monkeypatch):
    monkeypatch.setattr(layout, "STRIPE", LAYOUT.nbytes // stripes)
    row, timing = ROWS[name], ROWS[name].method.timings[-1]
    cluster = Cluster.grouped(6, 1).in_sites([[0, 4], [1], [2, 5], [3]])
    method = row.method.fitted(row.optimizer)
    sim = Simulation(cluster, method, LAYOUT, seed=SEED, slots=SLOTS, timing=timing)
    sim.board.slowest = 1
    fast, task = vectorised(sim, row, timing), Quadratic.draw(4, 1.0)
    for t in range(6):
        train_both(sim, fast, row, task, t)
    assert_ranks_agree(sim)
    assert len(sim.engines[0].ctx.shard) == stripes


@pytest.mark.parametrize(
    ("method", "timing", "has_shard"),
    [
        (ROWS["diloco"].method, "blocking", True),
        (Crossover(), "delayed", True),
        (Crossover(), "blocking", False),
    ],
)
def test_a_saved_shard_does_not_pass_between_sites_and_flat_nodes(method, timing, has_shard):
    model = layout.Layout.blocks([layout.Field("weight", "float32", 1 << 20, 4)])
    engines = []
    for cluster in Cluster.grouped(4, 2), sites_of((2, 2)):
        sim = Simulation(cluster, method, model, timing=timing)
        sim.step()
        engines.append(sim.engines[0])
    for old, new in engines, engines[::-1]:
        state = plain_state(old)
        assert checked(state, old).round == 1
        if has_shard:
            with pytest.raises(CheckpointError, match="stripes of this rank's shard"):
                checked(state, new)
        else:
            assert checked(state, new).round == 1


def test_every_rank_of_a_site_sends_throughout_backward_and_to_few_peers():
    model = layout.Layout.blocks([layout.Field(f"{i}", "float32", 1 << 18, 4) for i in range(8)])
    sim = Simulation(sites_of((3, 5)), Crossover(), model)
    pairs = set()
    for rank, engine in enumerate(sim.engines):
        ctx = engine.ctx
        chunks = list(ctx.chunks("segments", 0))
        assert {4 * chunk.start // model.nbytes for chunk in chunks} == {0, 1, 2, 3}
        assert sum(chunk.nbytes for chunk in chunks) == sum(span.nbytes for span in ctx.shard)
        pairs |= {(rank, ctx.holder("segments", chunk, 1 - ctx.node)) for chunk in chunks}
    assert len(pairs) == 2 * (3 + 5 - 1)


@pytest.mark.extended
def test_gossip_is_the_dense_matrix_whose_stationary_distribution_is_the_shares():
    sizes = np.array([2, 6, 3])
    sim = VectorSimulation(sites_of(sizes.tolist()), Crossover(), LAYOUT, seed=SEED)
    sim.values()[...] = dense = np.random.default_rng(0).normal(size=(3, COLUMNS))
    mean = sizes @ dense / sizes.sum()
    for t in range(60):
        sim.step()
        for column, segment in enumerate(SEGMENT_OF):
            moves = Fair().matrix(3, SEED, t, segment) - np.eye(3)
            dense[:, column] += sizes.min() / sizes * (moves @ dense[:, column])
        np.testing.assert_allclose(sim.values(), dense, atol=1e-12)
    np.testing.assert_allclose([*sim.values(), sim.mean()], np.tile(mean, (4, 1)), atol=1e-8)


@pytest.mark.parametrize("method", [Crossover(), Gossip()], ids=str)
def test_two_sites_have_their_weighted_mean_after_one_round(method):
    sim = Simulation(sites_of((3, 5)), method, LAYOUT)
    sim.fill([[8.0], [0.0]])
    sim.step()
    np.testing.assert_allclose(sim.nodes(), 3.0)


def test_unequal_nodes_of_a_flat_network_count_equally_in_a_round():
    sim = Simulation(cluster_of((3, 5)), Crossover(), LAYOUT)
    sim.fill([[8.0], [0.0]])
    sim.step()
    assert (sim.nodes() == 4.0).all()


@pytest.mark.extended
@pytest.mark.parametrize("sizes", [(1, 15), (1, 8, 8, 8)], ids=str)
@pytest.mark.parametrize("name", ["ceca", "pull adam", "sgp uneven", "gasloc"])
def test_sites_that_differ_much_in_size_still_come_to_agree(name, sizes):
    row, task = ROWS[name], Quadratic.draw(len(sizes), 0.0)
    timing = row.method.timings[-1]
    method = row.method.fitted(row.optimizer)
    sim = VectorSimulation(sites_of(sizes), method, LAYOUT, seed=SEED, slots=SLOTS, timing=timing)
    sim.values()[...] = np.random.default_rng(0).normal(size=(len(sizes), COLUMNS))
    before = sim.disagreement()
    for t in range(60):
        sim.train(task.rows, OPTIMIZERS[row.optimizer](0.001), 0.001, losses_at(t, len(sizes)))
    assert sim.disagreement() < before / 2
