"""Empty blocks of a quantized all-reduce do not travel, and no value changes."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.allreduce import compaction
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.compression import empty_blocks
from gossip_hvd.compression.codec import CODECS, Side
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.simulated import Faults

ROWS, WIDTH, CLUSTER = 3000, 16, Cluster(((0, 1), (2,), (3,), (4,)))
LAYOUT = Layout.blocks([Field("table", "float32", ROWS * WIDTH, 4)])


def compacted_by_numpy(message, records):
    number, head, body = records
    heads, bodies, rest = np.split(message, np.cumsum([number * len(head), number * len(body)]))
    rows = np.hstack([heads.reshape(number, len(head)), bodies.reshape(number, len(body))])
    is_filled = (rows != np.frombuffer(head + body, np.uint8)).any(axis=1)
    return np.hstack([np.packbits(is_filled, bitorder="little"), rest, rows[is_filled].ravel()])


@pytest.mark.parametrize("name", ["scaled2", "scaled4", "scaled7", "normalized4", "five_levels"])
@pytest.mark.parametrize("filled", [0, 0.1, 1])
def test_a_compact_message_has_the_filled_records_and_restores_all(name, filled):
    codec, random = CODECS[name], np.random.default_rng(0)
    x = random.normal(size=(101, 16)) * (random.random((101, 1)) < filled)
    x[3, 0], x[50, 2] = 1e-34, np.nan  # The first has the scale of an empty block.
    message, records = np.empty(codec.nbytes(x.size), np.uint8), codec.records(x.size)
    codec.encode(x.ravel(), message, Side(7))
    compact = empty_blocks.compacted(message, records)
    np.testing.assert_array_equal(compact, compacted_by_numpy(message, records))
    padded, restored = np.append(compact, np.uint8(9)), np.ones_like(message)
    assert empty_blocks.compact_size(padded, restored, records) == compact.size
    empty_blocks.expand(padded, restored, records)
    np.testing.assert_array_equal(restored, message)
    assert compact.size < (0.15 + 3 * filled) * message.size


def bytes_of_steps(method, shares, **options):
    """Return each step's bytes, as a part of those with all blocks; compare all means."""
    ranks = Simulation(CLUSTER, method, LAYOUT, **options)
    vector, random, totals = (
        VectorSimulation(CLUSTER, method, LAYOUT),
        np.random.default_rng(0),
        [0],
    )
    for share in shares:
        rows = random.normal(size=(4, ROWS, WIDTH)) * (random.random((4, ROWS, 1)) < share)
        ranks.train(lambda node, _, rows=rows: rows[node].ravel(), lambda _: None)
        vector.train(lambda _, rows=rows: rows.reshape(4, -1), lambda _: None)
        np.testing.assert_array_equal(ranks.nodes("gradients"), vector.values("gradients"))
        totals.append(sum(engine.ctx.record.bytes_sent for engine in ranks.engines))
    return np.diff(totals) / (6 * ROWS * WIDTH * method.bits_per_value / 8)


@pytest.mark.parametrize("timing", ["blocking", "backward"])
@pytest.mark.parametrize(
    ("method", "bound"), [(RoundedAllReduce(4), 0.2), (RoundedAllReduce(levels=5), 0.45)], ids=str
)
def test_rare_rows_take_few_bytes_from_the_second_step_on(method, bound, timing):
    parts = bytes_of_steps(method, [0.05] * 6, timing=timing)
    assert parts[0] == pytest.approx(1, abs=0.02)
    assert max(parts[1:]) < bound


@pytest.mark.parametrize("order", range(3))
def test_the_share_of_rows_may_jump(order):
    shares = [0.0, 0.0, 0.3, 0.01, 0.5, 1.0, 1.0, *[0.02] * 11]
    parts = bytes_of_steps(
        RoundedAllReduce(4),
        shares,
        order=order,
        faults=Faults(order, {"delay": 0.3, "reorder": 0.3}),
    )
    assert parts[1] < 0.03
    assert max(parts) < 1.05
    assert parts[-1] < 0.1


def test_a_dense_model_sends_the_same_bytes_and_is_seldom_looked_at(monkeypatch):
    looks, compacted = [], compaction.compacted
    monkeypatch.setattr(
        compaction, "compacted", lambda *given: looks.append(1) or compacted(*given)
    )
    first = bytes_of_steps(RoundedAllReduce(4), [1.0])
    in_first_step = len(looks)
    assert bytes_of_steps(RoundedAllReduce(4), [1.0] * 10).tolist() == [first[0]] * 10
    assert len(looks) == 2 * in_first_step
    assert first[0] == pytest.approx(1, abs=0.02)
