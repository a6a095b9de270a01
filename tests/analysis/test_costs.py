"""The formula of a step: its bytes are the engine's, and it changes smoothly with its inputs."""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gossip_hvd.costs import Job, Speeds, compare, in_sites, predict
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS, Crossover, Gossip, GossipPGA, method_of
from gossip_hvd.quantities import bits_per_second, in_words, seconds
from gossip_hvd.simulate import Simulation
from gossip_hvd.tools.costs.prediction import ROUND_OVERHEAD
from gossip_hvd.tools.costs.rounds import LATE, rounds_of
from gossip_hvd.topology import Custom
from gossip_hvd.topology.nodes import Cluster

NODES, RANKS = 4, 2
LINK = Speeds.of_link(1e9)
JOB = Job.of(NODES, RANKS, 1 << 14, 0.1, segments=3)


# Bytes -----------------------------------------------------------------------------------------


def sent_by_engines(name: str, wire: str | None, steps: int) -> float:
    """Run a method on the real engine from round ``LATE`` on; return the bytes of all nodes."""
    cluster = Cluster.grouped(NODES * RANKS, RANKS)
    sim = Simulation(cluster, method_of(name), JOB.layout, wire_dtype=wire)
    for engine in sim.engines:
        engine.continue_at(LATE)

    def change_nothing(slots: Mapping[str, Any]) -> None:
        pass

    for _ in range(steps):  # Gradients of zero would not travel in a quantized all-reduce.
        sim.train(lambda node, w: np.ones_like(w), change_nothing, rate=0.1, losses=[1.0] * NODES)
    sim.drain()
    return sum(engine.ctx.record.bytes_sent for engine in sim.engines)


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(METHODS))
def test_predicted_bytes_equal_the_engines(name: str) -> None:
    period = len(rounds_of(method_of(name), NODES, 3))
    steps = period * math.ceil(8 / period)
    notes = 8 if name == "sgp" else 0
    keys = 0.02 if name == "rotated_allreduce" else 0  # Predictions leave out 4 bytes a piece.
    for wire in (None, "bfloat16"):
        sent = sent_by_engines(name, wire, steps) / NODES / steps - notes
        found = predict(method_of(name), JOB, LINK, wire_dtype=wire)
        assert found.sent == pytest.approx(sent, rel=0.01 + keys)


@pytest.mark.parametrize("stream", [1, 5])
def test_a_model_of_many_segments_has_all_its_bytes(stream: int) -> None:
    job = Job.of(2, 1, 40_960_000, 0.1, segments=10_000)
    assert predict(Crossover(stream=stream), job, LINK).sent == pytest.approx(40_960_000 / stream)


def test_narrow_values_take_fewer_bytes_and_8_more_for_each_row() -> None:
    job = Job.of(2, 1, 4 * 512, 0.1)
    sizes = {"bfloat16": 1024, "float16": 1024, "int8": 520, "int6": 392, "int4": 264}
    assert {wire: predict(Crossover(), job, LINK, wire_dtype=wire).sent for wire in sizes} == sizes
    with pytest.raises(ConfigError, match="did you mean 'int8'"):
        predict(Crossover(), job, LINK, wire_dtype="int7")


# Time ------------------------------------------------------------------------------------------


def test_the_manuals_example_computed_by_hand() -> None:
    """Four machines of eight GPUs, 25 Gbit/s, 2,000 MB and 400 ms; all times are in ms."""
    found = compare(Job.of(4, 8, 2_000_000_000, 0.4, pcie=12e9), Speeds.of_link(25e9))
    theirs, ours = found.horovod_fp16.step, found.default.step
    assert "five levels" in found.default.name
    for step, megabytes, transfer, hidden, codec, whole in (
        (theirs, 1937.5, 659.6, 250.0, 0.0, 809.7),
        (ours, 265.6, 90.4, 84.7, 89.3, 495.1),
    ):
        assert step.sent / 1e6 == pytest.approx(megabytes, rel=0.003)
        terms = [1e3 * one for one in (step.transfer, step.hidden, step.codec, step.seconds)]
        assert terms == pytest.approx([transfer, hidden, codec, whole], rel=0.003)
    assert found.speedup(found.default) == pytest.approx(809.7 / 495.1, rel=0.003)


def test_one_node_exchanges_nothing() -> None:
    found = compare(Job.of(1, 4, 1 << 20, 0.1), LINK)
    for step in (found.horovod.step, predict(Crossover(), Job.of(1, 4, 1 << 20, 0.1), LINK)):
        assert (step.sent, step.seconds) == (0, 0.1)
    assert found.speedup(found.default) == 1


def test_timings_have_plain_names_and_a_wrong_one_is_refused() -> None:
    for plain, papers in (("blocking", "atc"), ("delayed", "awc")):
        assert predict(Crossover(), JOB, LINK, plain) == predict(Crossover(), JOB, LINK, papers)
    with pytest.raises(ConfigError, match="did you mean 'backward'"):
        predict(Crossover(), JOB, LINK, "backwards")


@pytest.mark.parametrize(("name", "trips"), [("crossover", 1), ("allreduce", 2)])
def test_latency_is_never_hidden_behind_backward(name: str, trips: int) -> None:
    found = predict(method_of(name), Job.of(4, 1, 1 << 16, 1.0), Speeds(1e9, 0.05), "backward")
    assert found.waiting == pytest.approx(trips * 0.05 + ROUND_OVERHEAD, rel=0.01)


def test_what_cannot_overlap_with_backward_blocks() -> None:
    for method in (*map(method_of, ("sgp", "local_sgd", "gossip_aga")), GossipPGA(period=1)):
        assert predict(method, JOB, LINK, "backward").hidden == 0


def test_a_gpu_under_keras_pays_for_the_cpus_codec_and_for_whole_copies() -> None:
    method, job = method_of("rounded_allreduce"), Job.of(2, 1, 120_000_000, 0.1)
    on_cpu = predict(method, job, LINK).codec
    keras = predict(method, replace(job, pcie=12e9, keras=True), LINK).codec
    assert keras == pytest.approx(on_cpu + 0.02)
    assert predict(method, replace(job, pcie=12e9), LINK).codec < on_cpu / 4


@pytest.mark.parametrize(
    ("nodes", "bits", "name"),
    [
        (2, 1e9, "the 4-bit all-reduce"),
        (4, 1e9, "the all-reduce in five levels (under 3 bits)"),
        (32, 1e9, "the 7-bit all-reduce"),
        (4, 400e9, "Horovod in fp16"),
    ],
)
def test_the_default_has_only_the_bits_that_a_job_may_take(nodes, bits, name) -> None:
    job = Job.of(nodes, 1, 500_000_000, 0.2, pcie=12e9)
    assert compare(job, Speeds.of_link(bits)).default.name == name


def drawn(seed: int) -> tuple[Job, Speeds]:
    """Return a job and a link, from many orders of magnitude."""
    draw = random.Random(seed)
    nodes, ranks = draw.choice([2, 3, 4, 16, 32]), draw.choice([1, 8])
    nbytes, compute = round(10 ** draw.uniform(5, 10.5)), 10 ** draw.uniform(-3, 1)
    device = {"pcie": draw.choice([None, 12e9]), "keras": draw.random() < 0.25}
    link = Speeds.of_link(10 ** draw.uniform(6, 11.5), 10 ** draw.uniform(-5, -1))
    return Job.of(nodes, ranks, nbytes, compute, **device), link


def steps_and_speedups(job: Job, link: Speeds) -> tuple[np.ndarray, np.ndarray]:
    found = compare(job, link, optimizer="adaptive")
    rows = [found.horovod, found.horovod_fp16, found.default, *found.gossip, found.sparse]
    figures = [(one.step.seconds, found.speedup(one)) for one in rows if one]
    return tuple(np.array(figures).T)


def test_a_faster_link_never_predicts_a_slower_step() -> None:
    for seed in range(200):
        job, link = drawn(seed)
        before, factor = steps_and_speedups(job, link)[0], 1 + 10 ** (seed % 4 - 3)
        for faster in ({"bandwidth": factor * link.bandwidth}, {"latency": link.latency / factor}):
            after = steps_and_speedups(job, replace(link, **faster))[0]
            assert (after <= before * (1 + 1e-12)).all(), (seed, faster)


@pytest.mark.parametrize("changed", ["bandwidth", "latency", "compute", "model"])
def test_no_speedup_jumps(changed: str) -> None:
    """One input grows a thousandfold, by 10 % at a time; no speed-up changes by more than 20 %.

    The default's is never below 1.
    """
    for seed in range(6):
        job, link = drawn(seed)
        speedups = []
        for factor in 1.1 ** np.arange(-36, 37):
            if changed in ("bandwidth", "latency"):
                case = job, replace(link, **{changed: factor * getattr(link, changed)})
            elif changed == "compute":
                case = replace(job, compute=factor * job.compute), link
            else:
                layout = Job.of(1, 1, round(factor * job.layout.nbytes), 0.0).layout
                case = replace(job, layout=layout), link
            speedups.append(steps_and_speedups(*case)[1])
        assert np.abs(np.diff(np.log(speedups), axis=0)).max() < math.log(1.2), seed
        assert min(one[2] for one in speedups) >= 1


def test_units_are_converted() -> None:
    assert (bits_per_second("200mbit"), seconds("1.5 ms")) == (2e8, 1.5e-3)
    assert [in_words(t) for t in (3e-5, 0.12, 2.5)] == ["30 µs", "120 ms", "2.5 s"]


def test_a_method_that_cannot_be_planned_on_so_many_nodes_is_refused() -> None:
    method = Gossip(Custom.from_matrix(np.full((4, 4), 0.25)))
    with pytest.raises(ConfigError):
        predict(method, Job.of(nodes=6, ranks=1, nbytes=34_000_000, compute=1.0), LINK)


def test_a_job_tells_its_dtype_and_the_ranks_of_a_machine():
    job = Job.of(2, 8, 4000, 0.1).among(4)
    sites = in_sites(job, (2, 2), Speeds.of_link(1e9, site=Speeds.of_link(1e10)))
    assert (job.nodes, job.dtype, sites.ranks, sites.local) == (4, "float32", 16, 8)
