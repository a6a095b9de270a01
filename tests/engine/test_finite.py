"""A NaN or an infinity in one node's weights causes an error, or is left out, or is mixed."""

from __future__ import annotations

import re

import ml_dtypes
import numpy as np
import pytest
import rows
from hypothesis import given
from hypothesis import strategies as st

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.arithmetic.applying import finite
from gossip_hvd.errors import ConfigError, NotFiniteError
from gossip_hvd.methods import Crossover, Gossip, GossipPGA, Method
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology import RandomMatching, Ring
from gossip_hvd.topology.nodes import Cluster

LAYOUT = Layout.blocks(
    [Field("stem", "float32", 37, 4, "stem"), Field("head", "float32", 90, 4, "head")]
)
ELEMENTS = LAYOUT.nbytes // 4
HEAD = LAYOUT.segments[1].start // 4
BAD = [np.nan, np.inf, -np.inf]


def simulation(method: Method, nodes: int = 4, ranks: int = 1, **options: object) -> Simulation:
    made = Simulation(Cluster.grouped(nodes * ranks, ranks), method, LAYOUT, **options)  # type: ignore[arg-type]
    rng = np.random.default_rng(nodes)
    made.fill(rng.integers(-500, 500, (nodes, ELEMENTS)).astype(np.float32))
    return made


def set_one_weight(sim: Simulation, node: int, value: float) -> None:
    for rank in sim.cluster.nodes[node]:
        sim.values(rank)[HEAD + 5] = value


def assert_close(actual: Array, expected: Array) -> None:
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-2)


@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.float16, ml_dtypes.bfloat16])
@given(size=st.integers(1, 300), at=st.integers(0, 299), bad=st.sampled_from(BAD))
def test_one_bad_element_is_found_at_any_position(
    dtype: type, size: int, at: int, bad: float
) -> None:
    values = np.linspace(-3, 3, size).astype(dtype)
    assert finite(values)
    values[at % size] = bad
    assert not finite(values)


@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.float16, ml_dtypes.bfloat16])
def test_the_largest_numbers_are_finite(dtype: type) -> None:
    largest = np.array([ml_dtypes.finfo(dtype).max] * 9, dtype)
    assert finite(largest)
    assert finite(-largest)


@pytest.mark.extended
@pytest.mark.parametrize("bad", BAD)
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("wire", [None, "bfloat16", "int8"])
@pytest.mark.parametrize("first", [False, True])
@pytest.mark.parametrize("guilty", [0, 2, 3])
def test_raise_names_the_node_the_round_and_the_segment(
    bad: float, timing: str, wire: str | None, first: bool, guilty: int
) -> None:
    """In the first round the values are sent before this node has mixed and checked them."""
    sim = simulation(Crossover(peers="shift"), timing=timing, wire_dtype=wire)
    if not first:
        sim.step()
    set_one_weight(sim, guilty, bad)
    with pytest.raises(NotFiniteError) as caught:
        for _ in range(3):
            sim.step()
            for engine in 200 * sim.engines:
                engine.poll()
        sim.drain()
    sentence = str(caught.value)
    assert re.search(r"rank \d \(node \d\), round [012], segment 'head'", sentence)
    assert f"values of node {guilty} are not finite" in sentence


def test_ignore_mixes_values_that_are_not_finite() -> None:
    sim = simulation(Crossover(), nan_policy="ignore")
    set_one_weight(sim, 2, np.nan)
    for _ in range(6):
        sim.step()
    assert all(np.isnan(row).any() for row in sim.nodes())


@pytest.mark.extended
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("topology", [Ring(), RandomMatching()], ids=str)
def test_skip_mixes_the_other_nodes_and_keeps_their_sum(
    topology: Ring | RandomMatching, ranks: int, timing: str
) -> None:
    sim = simulation(Gossip(topology), ranks=ranks, timing=timing, nan_policy="skip")
    others = [0, 1, 3]
    cells = sim.engines[0].ctx.grid("segments").chunks
    cell = next(c for c in cells if c.start <= 4 * (HEAD + 5) < c.stop)
    affected = np.zeros(ELEMENTS, bool)
    affected[cell.start // 4 : cell.stop // 4] = True
    before = sim.nodes()
    set_one_weight(sim, 2, np.nan)
    for _ in range(8):
        sim.step()
    sim.drain()
    after = sim.nodes()
    # Weights are integers up to 500. The tolerance allows rounding; real errors would exceed 10.
    exact = before.astype(np.float64)
    healthy = after[others].astype(np.float64)
    assert np.isfinite(healthy).all()
    assert_close(healthy[:, affected].sum(0), exact[others][:, affected].sum(0))
    assert_close(after[:, ~affected].astype(np.float64).sum(0), exact[:, ~affected].sum(0))
    assert np.ptp(healthy[:, affected], axis=0).mean() < np.ptp(exact[others], axis=0).mean() / 2
    assert np.isnan(after[2, HEAD + 5])
    before[2, HEAD + 5] = np.nan
    assert np.array_equal(after[2, affected], before[2, affected], equal_nan=True)


@pytest.mark.parametrize("method", [Crossover(peers="shift"), GossipPGA(period=1)], ids=str)
def test_skip_is_refused_if_it_would_change_the_sum(method: Method) -> None:
    sim = simulation(method, nan_policy="skip")
    with pytest.raises(ConfigError, match="nan_policy='skip' needs mutual exchanges"):
        for _ in range(5):
            sim.step()


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize(("name", "timing"), rows.CASES)
def test_an_infinity_that_all_nodes_have_stays_where_it_is(name: str, timing: str) -> None:
    row, trained = rows.ROWS[name], np.arange(rows.COLUMNS) != 2
    n = 2 if row.even else 3
    start = np.tile(np.where(trained, 1.0, -np.inf), (n, 1))
    sim = rows.simulation(row, n, timing, start=start, nan_policy="ignore")
    step = rows.OPTIMIZERS[row.optimizer](0.1)
    for t in range(5):
        sim.train(lambda node, _: trained * (1.0 + node), step, 0.1, rows.losses_at(t, n))
    assert np.isneginf(sim.nodes()[:, ~trained]).all()
    assert (np.abs(sim.nodes()[:, trained]) < 10).all()
