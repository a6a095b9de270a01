"""A step waits only for the values that it mixes, and a late peer changes no value."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.late_simulated import LateJob, VirtualRun, measure
from gossip_hvd.engine.arithmetic.chunks import ChunkMessage
from gossip_hvd.engine.arithmetic.coders import Coder
from gossip_hvd.engine.flights import late_sends
from gossip_hvd.transport.recorder import DETACHED

TIMINGS = {
    "blocking": {"timing": "blocking"},
    "backward": {"timing": "backward", "backward": 2 / 3},
    "delayed": {"timing": "delayed"},
    "stale": {"timing": "delayed", "staleness": 1},
}

SMALL = LateJob(nodes=6, segments=1, steps=12, pattern="pauses", seed=3)

SHAPES = {
    "one peer": LateJob(segments=1, steps=20),
    "many peers": LateJob(nodes=12, segments=6, steps=12),
    "quantized": LateJob(nodes=8, segments=1, steps=20, wire_dtype="int8"),
    "two ranks": LateJob(nodes=6, ranks=2, segments=1, segment_bytes=256, steps=15),
    "large": LateJob(nodes=6, segments=4, segment_bytes=1 << 19, steps=8),
    "latency": LateJob(nodes=8, segments=1, steps=20, round_trip=0.004, wire_dtype="int8"),
}


def require_its_bound(job):
    assert 0.999 < job.simulated_step() / job.bound() < 1.05


def detached_rounds(run):
    engines = run.simulation.engines
    return sum(event.what == DETACHED for engine in engines for event in engine.record.events)


@pytest.mark.parametrize("timing", TIMINGS)
def test_a_step_takes_its_bound(timing):
    require_its_bound(replace(SMALL, **TIMINGS[timing]))


def test_without_a_polling_thread_a_step_waits_for_its_receivers_too():
    job = replace(SMALL, polling_thread=False)
    assert job.simulated_step() > 1.05 * job.bound()


@pytest.mark.release(except_rows="pauses")
@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["jitter", "pauses"])
@pytest.mark.parametrize("timing", TIMINGS)
@pytest.mark.parametrize("shape", SHAPES)
def test_jobs_of_every_shape_take_their_bound(shape, timing, pattern):
    require_its_bound(replace(SHAPES[shape], pattern=pattern, **TIMINGS[timing]))


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["jitter", "pauses"])
@pytest.mark.parametrize("timing", TIMINGS)
@pytest.mark.parametrize(("segments", "steps"), [(1, 12), (18, 4)])
def test_128_nodes_take_their_bound(segments, steps, timing, pattern):
    options = {"segments": segments, "steps": steps, "pattern": pattern, **TIMINGS[timing]}
    require_its_bound(LateJob(nodes=128, **options))


def test_the_benchmark_ranks_its_configurations_by_their_waits():
    rows = [row for row in measure([4], steps=3) if row["pattern"] == "jitter"]
    bounds = [row["bound"] for row in rows]
    assert bounds[0] >= bounds[1] > bounds[2] > bounds[3]
    assert [row["simulated"] for row in rows] == pytest.approx(bounds, rel=0.05)


VALUES = {
    "in place": {"timing": "blocking"},
    "backward int8": {"wire_dtype": "int8", "backward": 0.5},
    "delayed": {"timing": "delayed"},
    "delayed int4": {"timing": "delayed", "wire_dtype": "int4"},
    "blocking bfloat16": {"timing": "blocking", "wire_dtype": "bfloat16"},
    "two ranks": {"timing": "blocking", "ranks": 2},
    "notes": {"method": "sgp", "timing": "delayed"},
    "latency": {"timing": "delayed", "round_trip": 0.01, "wire_dtype": "int8"},
    "large": {"timing": "blocking", "segment_bytes": 600_064, "round_trip": 0.002},
}


@pytest.mark.extended(except_rows=r"in place|backward int8|delayed\]")
@pytest.mark.parametrize("name", VALUES)
def test_late_receivers_get_the_same_bits_and_bytes(name):
    job = replace(LateJob(nodes=5, segments=2, segment_bytes=256, steps=6), **VALUES[name])
    late, waiting = VirtualRun(job), VirtualRun(replace(job, polling_thread=False, pattern="none"))
    for run in (late, waiting):
        run.run()
        assert run.board.idle()
    assert detached_rounds(late) > 0 == detached_rounds(waiting)
    for one, other in zip(late.simulation.engines, waiting.simulation.engines, strict=True):
        weights = (run.simulation.values(one.rank).tobytes() for run in (late, waiting))
        assert len(set(weights)) == 1
        assert one.record.bytes_sent == other.record.bytes_sent


def test_peers_that_send_to_each_other_copy_nothing():
    run = VirtualRun(replace(SMALL, nodes=2, pattern="jitter", wire_dtype="int8"))
    run.run()
    assert not detached_rounds(run)


def test_the_copies_for_late_receivers_take_one_round_at_most(monkeypatch):
    def note_copies(coder, state, sends):
        detach(coder, state, sends)
        copies.setdefault(coder._outbox.node, []).extend(sends)

    def watch(run):
        for messages in copies.values():
            held.append(sum(one.data.nbytes for one in messages if one.state.pending))

    copies: dict[int, list[ChunkMessage]] = {}
    held, detach = [], Coder.detach
    monkeypatch.setattr(Coder, "detach", note_copies)
    VirtualRun(replace(SMALL, timing="delayed", pattern="slow", nodes=8, segments=2)).run(watch)
    assert max(held) == 2 * SMALL.segment_bytes


@pytest.mark.parametrize("limit", [0, late_sends.MAX_AGE])
def test_late_sends_end_before_their_tags_are_used_again(limit, monkeypatch):
    def watch(run):
        for engine in run.simulation.engines:
            if held := engine.ctx.late_sends._held:
                ages.add(0 if held[0].arrived else engine.rounds.sequence - held[0].sequence)

    ages = set()
    monkeypatch.setattr(late_sends, "MAX_AGE", limit)
    VirtualRun(SMALL).run(watch)
    assert min(limit, 1) <= max(ages) <= limit
