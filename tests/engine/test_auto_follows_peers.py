"""``recipe="auto"`` against late machines, in virtual time."""

from __future__ import annotations

import numpy as np
import pytest
from tuned_job import BOTH, LAYOUT, RECIPE, TunedJob

from benchmarks.delays import delays
from gossip_hvd.auto.candidates import ExchangeConfig, can_share_peers
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.methods import METHODS, method_of
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

FAST, DEFAULT = 1e-4, ("backward", None)
NODES = 6


def late_job(transfer=FAST, asked=RECIPE, *, multiples=None, **more):
    usual = {"cluster": NODES, "compute": 0.5, "poll_interval": 0.005, "polling_thread": True}
    job = TunedJob(transfer, asked=asked, **usual | more)
    job.multiples = delays("jitter", 200, NODES) ** 2 if multiples is None else multiples
    return job


def test_a_job_that_streams_its_segments_keeps_its_peers():
    assert can_share_peers(method_of("crossover"))
    assert not can_share_peers(method_of("crossover", stream=2))


@pytest.mark.parametrize("name", [n for n in sorted(METHODS) if can_share_peers(method_of(n))])
def test_one_peer_in_a_running_job_has_the_plans_of_one_segment(name):
    cluster, method = Cluster.grouped(5, 1), method_of(name)
    many, one = (
        Simulation(cluster, method, layout) for layout in (LAYOUT, Layout.equal(LAYOUT.fields, 1))
    )
    for shared, whole in zip(many.engines, one.engines, strict=True):
        shared.rounds.one_peer = True
        for number in range(8):
            for a, b in zip(shared.plan(number).stages, whole.plan(number).stages, strict=True):
                copies = len(LAYOUT.segments) if a.rule == "mix" else 1
                for mine, theirs in ((a.sends, b.sends), (a.receives, b.receives)):
                    met = [(t.peer, t.weight) for t in theirs]
                    assert [(t.peer, t.weight) for t in mine] == copies * met


def test_it_takes_one_delayed_peer_keeps_the_mean_and_a_checkpoint_keeps_the_choice():
    cluster = Cluster(((0, 1), (2,), (3,), (4,), (5,), (6,)))
    first, second = late_job(cluster=cluster), late_job(cluster=cluster)
    mean = first.simulation.nodes().mean(axis=0)
    (line,) = first.settle().said
    assert "uses gossip at full precision with one peer and a delay from step 9 on" in line
    assert "pass segments='one', timing='delayed' in place of recipe='auto'" in line
    second.simulation.fill(first.simulation.nodes())
    for old, new in zip(first.engines, second.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
    for job in (first, second):
        assert job.train(3).drain().choice == ("delayed", None)
        assert job.has_one_peer
    assert np.array_equal(first.simulation.nodes(), second.simulation.nodes())
    np.testing.assert_allclose(first.simulation.nodes().mean(axis=0), mean, atol=1e-5)


def test_a_saved_choice_keeps_to_the_options_that_are_open():
    recipe, older = (TunedJob(FAST, asked=one).engines[0].tuner for one in (RECIPE, BOTH))
    saved = {"timing": "awc", "wire_dtype": "int4"}
    assert recipe.saved_in({"chosen": saved}) == ExchangeConfig("delayed", "int4")
    assert older.saved_in({"chosen": saved | {"segments": "one"}}) == ExchangeConfig(
        "delayed", "int4"
    )


def test_a_saved_choice_of_one_peer_opens_on_two_nodes_where_it_is_no_candidate():
    saved = {"chosen": {"timing": "awc", "wire_dtype": None, "segments": "one"}}
    tuner = TunedJob(FAST, asked=RECIPE, cluster=2).engines[0].tuner
    assert tuner.saved_in(saved) == ExchangeConfig("delayed", None, "one")


def test_a_job_that_once_chose_six_bits_keeps_them():
    tuner, fixed = (
        TunedJob(FAST, asked=one).engines[0].tuner for one in (BOTH, BOTH._replace(wire_dtype=None))
    )
    for timing in ("atc", "backward"):
        saved = {"chosen": {"timing": timing, "wire_dtype": "int6"}}
        assert (tuner.saved_in(saved), fixed.saved_in(saved)) == (
            ExchangeConfig("backward", "int6"),
            None,
        )


def test_two_optimizers_take_one_delayed_peer_together():
    first = late_job()
    second = late_job(beside=first)
    first.train(TRIAL + 1)
    assert [(job.choice[0], job.has_one_peer) for job in (first, second)] == [("delayed", True)] * 2


def test_on_a_slow_link_it_also_takes_fewer_bits():
    job = late_job(2.0).settle()
    assert (job.choice[1], job.has_one_peer) == ("int4", True)


@pytest.mark.parametrize("transfer", [FAST, 0.75, 4.0])
def test_without_late_peers_it_chooses_by_the_link_alone(transfer):
    noise = np.random.default_rng(0).lognormal(0, 0.04, (10 * TRIAL, 3))
    recipe, link = (
        late_job(transfer, asked, multiples=noise, cluster=3).settle() for asked in (RECIPE, BOTH)
    )
    assert (recipe.choice, recipe.has_one_peer) == (link.choice, False)
    assert (recipe.choice == DEFAULT) == (transfer == FAST)


def test_given_segments_stay_and_the_older_options_ignore_late_peers():
    given, older = (late_job(asked=BOTH, times_peers=one).train(TRIAL) for one in (True, False))
    assert (given.choice, given.has_one_peer) == (("delayed", None), False)
    assert (older.choice, older.has_one_peer) == (DEFAULT, False)


@pytest.mark.slow
def test_it_returns_when_machines_are_punctual_again():
    job = late_job()
    job.multiples[2 * TRIAL :] = 1.0
    assert job.train(120).choice == DEFAULT
    assert (job.has_one_peer, len(job.changes)) == (False, 2)


@pytest.mark.slow
def test_it_pays_no_accuracy_for_long_if_the_program_has_a_barrier_in_every_step():
    job = late_job()
    job.has_barrier = True
    assert job.settle().choice == job.train(3 * TRIAL).choice == DEFAULT
    assert not job.has_one_peer


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("pattern", "goal"), [("jitter", 1.3), ("pauses", 1.45)])
def test_a_whole_run_on_16_nodes_beats_a_barrier(pattern, goal, seed):
    """On 16 nodes a delay needs 14 % more steps, so the job may take it only at a later review."""
    multiples = delays(pattern, 200, 16, seed)
    job = late_job(multiples=multiples, cluster=16, compute=1.0).train(200)
    assert multiples.max(axis=1).sum() / job.network.now > goal
    assert (job.choice, job.has_one_peer) == (("delayed", None), True)
    assert len(job.changes) <= 2
