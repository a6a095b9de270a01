"""The parts of an all-reduce are interleaved, so that all links work."""

from __future__ import annotations

import hashlib
from collections import Counter

import numpy as np
import pytest
from golden_runs import noise

from gossip_hvd.allreduce.buckets import Buckets, cut_into_parts
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster

SHAPES = ((1024, 1200), (48,), (400, 640), (100, 160), (600, 800))
LAYOUT = Layout.blocks(
    [Field(f"p{i}", "float32", int(np.prod(s)), 4, f"b{i}", s) for i, s in enumerate(SHAPES)]
)
SIZE, CLUSTER = LAYOUT.nbytes // 4, Cluster(((0,), (1, 2), (3,)))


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
    assert 0 < sim.engines[0].ctx.all_reducer.stages.nbytes <= most * LAYOUT.nbytes


def test_biases_share_the_quantized_messages_of_their_matrices():
    sizes = (200_003, 70, 260_000, 5, 170_001, 33)
    layout = Layout.blocks([Field(f"p{i}", "float32", n, 4) for i, n in enumerate(sizes)])
    exact, quantized = (cut_into_parts(layout, 2, [1], quantized=one) for one in (False, True))
    assert min(chunk.nbytes for chunk in exact.chunks) == 64
    assert min(chunk.nbytes for chunk in quantized.chunks) > 1 << 16


@pytest.mark.parametrize("codec", ["five_levels", "scaled4"])
@pytest.mark.parametrize("nodes", [2, 3, 8])
def test_the_owner_of_the_vectors_of_a_small_model_gets_no_more_bytes(codec, nodes):
    shapes = (256, 64), (256, 128), (512,), (512,), (10, 128), (10,)
    layout = Layout.blocks([Field("", "float32", int(np.prod(s)), 4, shape=s) for s in shapes])
    buckets = Buckets(layout, Cluster.grouped(nodes, 1), 0, {1: 1}, (CODECS[codec],) * 2)
    loads = Counter()
    for part in buckets.terms:
        loads[part.chunk.unit] += part.nbytes
    assert sum(part.chunk.nbytes for part in buckets.terms) == layout.nbytes
    assert max(loads.values()) < 1.1 * loads.total() / nodes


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


def test_an_exact_mean_has_the_same_bits_during_backward():
    assert reduced(simulation("allreduce", "blocking")) == reduced(
        simulation("allreduce", "backward")
    )


@pytest.mark.extended
@pytest.mark.parametrize("name", ["allreduce", "rounded_allreduce", "rotated_allreduce"])
def test_both_simulators_agree(name):
    sim, fast = simulation(name), VectorSimulation(CLUSTER, method_of(name), LAYOUT)
    reduced(sim)
    fast.train(lambda _: gradients(), lambda _: None)
    assert fast.values(GRADIENTS).tobytes() == sim.nodes(GRADIENTS).tobytes()
