"""The parts of an all-reduce are interleaved: all links work, and exact means keep their bits."""

from __future__ import annotations

import hashlib
import itertools
from collections import Counter

import numpy as np
import pytest
from golden_runs import noise

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster

SHAPES = ((1024, 1200), (48,), (400, 640), (100, 160), (600, 800))
LAYOUT = Layout.blocks(
    [Field(f"p{i}", "float32", int(np.prod(s)), 4, f"b{i}", s) for i, s in enumerate(SHAPES)]
)
SIZE, CLUSTER = LAYOUT.nbytes // 4, Cluster(((0,), (1, 2), (3,)))

RELEASED = "1cf5fcc5bdfd"
"""The digest of ``reduced`` for an exact mean without stripes."""


def gradients():
    """Two nodes cancel and the third is tiny, so even in float64 the order of a sum shows."""
    rows = np.stack([noise(SIZE, node) for node in range(3)])
    rows[0, ::2], rows[1, ::2] = -rows[2, ::2], rows[1, ::2] * np.float32(2.0**-50)
    return rows


def simulation(name, timing="blocking", **options):
    return Simulation(CLUSTER, method_of(name, **options), LAYOUT, timing=timing)


def reduced(sim):
    rows = gradients()
    sim.train(lambda node, _: rows[node], lambda _: None)
    return hashlib.sha256(sim.nodes(GRADIENTS).tobytes()).hexdigest()[:12]


@pytest.mark.parametrize(("name", "most"), [("allreduce", 1.1), ("rounded_allreduce", 0.5)])
def test_an_all_reduce_during_backward_keeps_messages_and_no_copy(name, most):
    sim = Simulation(Cluster.grouped(2, 1), method_of(name), LAYOUT, timing="backward")
    reduced(sim)
    (buffers,) = sim.engines[0].ctx.buffers
    arenas = buffers.incoming, buffers.outgoing, buffers.second.incoming, buffers.second.outgoing
    assert buffers._copy is None
    assert 0 < sum(arena.nbytes for arena in arenas) <= most * LAYOUT.nbytes


@pytest.mark.parametrize("name", ["rounded_allreduce", "rotated_allreduce"])
def test_biases_share_the_quantized_messages_of_their_matrices_and_keep_their_bits(name):
    sizes = (300_003, 70, 400_000, 5, 270_001, 33)
    layout = Layout.blocks([Field(f"p{i}", "float32", n, 4) for i, n in enumerate(sizes)])
    rows = np.zeros((3, layout.nbytes // 4), np.float32)
    for node, (start, size) in itertools.product(range(3), zip(layout.offsets, sizes, strict=True)):
        rows[node, start // 4 :][:size] = noise(size, node)
    joined, apart = (Simulation(CLUSTER, method_of(name), layout) for _ in range(2))
    for engine in apart.engines:
        engine.rounds.ctx = engine.ctx.recut(joins_small=False)
    for sim in joined, apart:
        sim.train(lambda node, _: rows[node], lambda _: None)
    assert joined.nodes(GRADIENTS).tobytes() == apart.nodes(GRADIENTS).tobytes()
    fewer, more = (len(sim.engines[0].ctx.grid("parts").chunks) for sim in (joined, apart))
    assert fewer == more - 3


@pytest.mark.parametrize(("nodes", "ranks"), [(3, 1), (4, 2), (5, 1)])
def test_every_stretch_of_backward_loads_all_nodes_alike(nodes, ranks):
    layout = Layout.blocks([Field(f"p{i}", "float32", 3_000_000, 4) for i in range(40)])
    stripe = layout.nbytes // 64
    chunks = layout.part_grid(nodes, [ranks], largest=stripe, stripe=stripe).chunks
    loads = Counter(dict.fromkeys(range(nodes), 0))
    for chunk in reversed(chunks):
        loads[chunk.unit] += chunk.nbytes
        assert max(loads.values()) - min(loads.values()) < 1.01 * stripe
    assert max(loads.values()) < 1.0001 * min(loads.values())
    assert len(chunks) <= len(layout.part_grid(nodes, [ranks], largest=stripe).chunks) + 24


@pytest.mark.parametrize("timing", ["blocking", "backward"])
def test_an_exact_mean_has_the_bits_of_the_release(timing):
    sim = simulation("allreduce", timing)
    assert any(c.first not in (None, c.unit) for c in sim.engines[0].ctx.grid("parts").chunks)
    assert reduced(sim) == RELEASED


@pytest.mark.extended
@pytest.mark.parametrize("name", ["rounded_allreduce", "rotated_allreduce"])
def test_stripes_do_not_add_to_the_error_of_a_quantized_mean(name):
    striped, contiguous = simulation(name), simulation(name)
    for engine in contiguous.engines:
        engine.rounds.ctx = engine.ctx.recut(interleaved=False)
    assert reduced(striped) != reduced(contiguous)
    exact = gradients().mean(axis=0, dtype=np.float64)
    errors = [np.std(sim.values(0, GRADIENTS) - exact) for sim in (striped, contiguous)]
    assert errors[0] == pytest.approx(errors[1], rel=0.02)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["allreduce", "rounded_allreduce", "rotated_allreduce"])
def test_both_simulators_agree(name):
    sim, fast = simulation(name), VectorSimulation(CLUSTER, method_of(name), LAYOUT)
    reduced(sim)
    fast.train(lambda _: gradients(), lambda _: None)
    assert fast.values(GRADIENTS).tobytes() == sim.nodes(GRADIENTS).tobytes()


@pytest.mark.extended
def test_the_delayed_mean_is_interleaved_in_both_simulators():
    sim = simulation("split_allreduce", "delayed", warm_up=1, directions=2)
    assert sim.engines[0].rounds.vectors.contexts["late"].grid("parts").chunks[0].first is not None
    fast = VectorSimulation(CLUSTER, sim.engines[0].method, LAYOUT, timing="delayed")
    for _ in range(2):
        reduced(sim)
        fast.train(lambda _: gradients(), lambda _: None)
    assert fast.values(GRADIENTS).tobytes() == sim.nodes(GRADIENTS).tobytes()
