"""The benchmark of a model of real size has that size, and pairs its blocks of steps."""

from __future__ import annotations

import math

from benchmarks.real_size import comparison
from benchmarks.real_size.rows import (
    ALONE,
    AUTO,
    AUTO_METHOD,
    BITS_4,
    BITS_8,
    DELAYED,
    DRIFT,
    EXACT,
    FIVE_LEVELS,
    HOROVOD,
    HOROVOD_32,
    NORMALIZED_4,
    OVERLAP_ROWS,
)
from benchmarks.real_size.shapes import NOISE, resnet_50
from gossip_hvd.methods.drift_correction import PERIODS


def test_the_model_has_the_tensors_of_resnet_50():
    sizes = [math.prod(shape) for block in resnet_50() for shape in block]
    assert (len(sizes), sum(sizes)) == (161, 25_557_032)
    assert max(sizes) < NOISE


def test_a_row_has_the_slowest_rank_of_each_turn(monkeypatch):
    def blocks(*seconds):
        return [{"step": one, "cpu": 0.1} for one in seconds]

    def in_turns(entries, timeout):
        assert [(bench.rate, bench.compute) for bench, _ in entries] == [("250mbit", 0.72)] * 2
        horovod = {HOROVOD: blocks(4, 6), ALONE: blocks(1, 1)}
        return [[horovod], [{AUTO: blocks(2, 1)}, {AUTO: blocks(1, 3)}]]

    monkeypatch.setattr(comparison, "in_turns", in_turns)
    row = comparison.measure("eight")
    assert row[AUTO] == blocks(2, 3)
    assert comparison.table([row]).splitlines()[-1].split(" | ")[-1].startswith("**2.00")


def test_drift_correction_is_paired_with_the_same_job_without_it(monkeypatch):
    def in_turns(entries, timeout):
        (bench, without), (_, with_it) = entries
        assert (bench.steps, without.env) == (PERIODS["int4"], with_it.env)
        return [
            [{DELAYED: [{"step": 0.4}, {"step": 0.6}]}],
            [{DRIFT[DELAYED]: [{"step": 0.6}] * 2}],
        ]

    monkeypatch.setattr(comparison, "in_turns", in_turns)
    assert "**1.25 ±0.25**" in comparison.drift_table([comparison.measure("drift-int4")])


def test_the_normalized_all_reduces_are_compared_with_the_plain_4_bits():
    times = {BITS_4: 0.6, NORMALIZED_4: 0.75, FIVE_LEVELS: 0.4}
    row = {name: [{"step": seconds}] * 2 for name, seconds in times.items()}
    last = comparison.bits_table([{"row": "bits-0.25", **row}]).splitlines()[-1]
    assert last == "| 2 hosts, 250 Mbit/s | 600 ±0 | **0.80 ±0.00** | **1.50 ±0.00** |"


def test_delayed_gossip_is_compared_with_no_exchange():
    times = {ALONE: 1.0, HOROVOD: 1.5} | dict.fromkeys(OVERLAP_ROWS["overlap-1000"].entrants, 1.04)
    row = {name: [{"step": seconds}] * 2 for name, seconds in times.items()}
    last = comparison.overlap_table([{"row": "overlap-1000", **row}]).splitlines()[-1]
    assert last.endswith("| 1000 ±0 | 1.50 ±0.00 | 1.04 ±0.00 | 1.04 ±0.00 | 1.04 ±0.00 |")


def test_auto_is_compared_with_the_script_the_faster_horovod_and_our_best_all_reduce():
    times = {HOROVOD: 0.3, HOROVOD_32: 0.5, EXACT: 0.4, BITS_8: 0.1, AUTO_METHOD: 0.2}
    start = {"choice": "gossip", "first_steps": 10, "first_seconds": 5.0}
    row = {name: [{"step": seconds, **start}] * 2 for name, seconds in times.items()}
    last = comparison.all_reduce_table([{"row": "keras-inf", **row}]).splitlines()[-1]
    assert last.startswith("| Keras, 2 hosts, no limit | gossip |")
    # The first steps have lost 3 s, and 1,000 steps take 200.
    assert last.endswith("| 2.50 ±0.00 | **1.50 ±0.00** | 0.50 ±0.00 | 1.5 |")
