"""``recipe="auto"`` in virtual time: what it chooses, when it changes, and what it says."""

from __future__ import annotations

import random

import numpy as np
import pytest
from tuned_job import BOTH, RECIPE, TunedJob

from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.methods import LocalSGD, Schedule, method_of
from gossip_hvd.quantities import in_words
from gossip_hvd.topology.nodes import Cluster

DEFAULT = "backward", None
DEFAULT_WORDS = "gossip at full precision"
FINE = {"poll_interval": 0.002, "cluster": 2}
"""With the usual polls, and with two receivers for a sender, backward hides less of a round."""
BITS = {"asked": ExchangeConfig("backward", "auto")}
UNEVEN = Cluster(((0, 1), (2,), (3, 4, 5)))


def test_on_a_fast_link_it_has_the_values_of_the_default():
    auto, plain = (
        TunedJob(0.001, compute=1.0, cluster=2, asked=one)
        for one in (BOTH, ExchangeConfig(*DEFAULT))
    )
    assert np.array_equal(*(job.train(2 * TRIAL).simulation.nodes() for job in (auto, plain)))
    assert auto.engines[0].record.bytes_sent == plain.engines[0].record.bytes_sent
    (line,) = auto.said
    assert line.startswith("recipe='auto' keeps gossip at full precision, since nothing else")


@pytest.mark.parametrize(
    ("transfer", "more", "typed"),
    [
        (0.3, FINE | BITS, "timing='backward', wire_dtype='int8'"),
        (0.7, FINE | BITS, "timing='backward', wire_dtype='int4'"),
        (0.7, FINE, "timing='delayed', wire_dtype='int8'"),  # On two nodes a delay costs no steps.
        (
            0.9,
            {"overlaps": False, "asked": ExchangeConfig("blocking", "auto")},
            "'blocking', wire_dtype='int4",
        ),
        (1.6, {"overlaps": False, "cluster": 2}, "timing='delayed', wire_dtype='int4'"),
        (0.01, {"round_trip": 0.24}, "pass timing='delayed' in place"),
    ],
)
def test_it_takes_what_hides_the_exchange_and_names_the_options(transfer, more, typed):
    job = TunedJob(transfer, **more).train(3)
    before = job.step_seconds(2)
    job.settle()
    assert typed in job.said[0]
    assert len(job.changes) == 1
    assert job.step_seconds() < 0.9 * before


def test_only_a_very_slow_link_is_left_before_the_first_trial_ends():
    assert TunedJob(1.6, asked=RECIPE, overlaps=False).train(3).choice == ("delayed", "int4")
    assert TunedJob(0.25, asked=RECIPE).train(TRIAL - 1).choice == DEFAULT


def test_a_program_reads_the_figures_that_the_job_prints():
    job = TunedJob(0.7, **FINE, **BITS).train(3)
    default = job.step_seconds(2)
    assert job.engines[0].tuner.choice is None
    (choice,) = {one.tuner.choice for one in job.settle().engines}
    assert (choice.exchange, choice.baseline, choice.since) == (
        "gossip in 4 bits",
        DEFAULT_WORDS,
        3,
    )
    assert choice.step == pytest.approx(job.step_seconds(), rel=0.05)
    assert choice.baseline_step == pytest.approx(default, rel=0.05)
    figures = f"takes {in_words(choice.step)}, and {in_words(choice.baseline_step)} with gossip"
    assert figures in job.said[0]


def test_nodes_of_different_sizes_change_together_and_keep_the_mean():
    job = TunedJob(1.6, cluster=UNEVEN, overlaps=False)
    mean = job.simulation.nodes().mean(axis=0)
    assert job.train(TRIAL + 2).choice == ("delayed", "int4")
    job.set_transfer(0.001)
    assert job.train(3 * TRIAL).choice == DEFAULT
    np.testing.assert_allclose(job.drain().simulation.nodes().mean(axis=0), mean, atol=1e-5)


@pytest.mark.parametrize(
    "pause",
    [
        lambda rank, step: 2.0 * (step < 4),
        lambda rank, step: 2.0 * (step < 10),
        lambda rank, step: 1.0 * (step < 10 and rank == 1),
    ],
    ids=["four slow steps", "ten slow steps", "a late rank"],
)
def test_no_start_decides_for_good(pause):
    job = TunedJob(0.9, cluster=2)
    job.pause = pause
    assert job.train(4 * TRIAL).choice[1] == "int4"
    assert job.step_seconds() < 0.3


@pytest.mark.parametrize("late", ["always the same", "any"])
def test_late_peers_are_not_taken_for_a_slow_link(late):
    job, draw = TunedJob(0.001, poll_interval=0.002), random.Random(0)
    job.pause = lambda rank, step: 0.4 * (draw.random() < 0.3 if late == "any" else rank == 2)
    assert job.train(2 * TRIAL).choice == DEFAULT
    assert job.step_seconds(TRIAL) > 0.4
    assert not job.changes


def test_it_follows_a_link_that_becomes_slow_and_fast_again():
    job = TunedJob(0.001, cluster=2, compute=0.5, poll_interval=0.003).train(2 * TRIAL)
    job.set_transfer(1.7)
    assert job.train(7 * TRIAL).choice == ("delayed", "int8")
    job.set_transfer(0.001)
    assert job.train(44).choice == DEFAULT
    assert len(job.said) == 3


def test_a_link_that_wavers_around_a_threshold_leaves_a_settled_choice_alone():
    job = TunedJob(0.6, cluster=2, compute=0.2).settle()
    settled = job.changes
    for transfer in (0.5, 0.65) * 4:
        job.set_transfer(transfer)
        job.train(TRIAL)
    assert job.changes == settled


def test_it_keeps_no_choice_that_slows_the_program_itself():
    job = TunedJob(0.4, cluster=2, poll_interval=0.004)
    job.work = lambda engine: 0.2 * bool(engine.backward and engine.wire_dtype)
    assert job.settle().choice == ("delayed", "int8")
    assert job.train(TRIAL).step_seconds(TRIAL) < 1.1 * job.compute
    assert len(job.changes) == 1


@pytest.mark.parametrize("asked", [BOTH, RECIPE])
def test_two_optimizers_make_one_decision_and_step_as_fast_as_one(asked):
    first = TunedJob(0.8, asked=asked, overlaps=False)
    second = TunedJob(0.8, asked=asked, beside=first)
    first.settle()
    one = TunedJob(1.6, asked=asked, overlaps=False).settle()
    assert first.choice == second.choice == one.choice == ("delayed", "int4")
    assert (len(first.said), second.said) == (len(one.said), [])
    assert first.train(TRIAL).step_seconds(TRIAL) < 1.1 * one.train(TRIAL).step_seconds(TRIAL)


def test_an_optimizer_that_no_longer_steps_leaves_the_decision_to_the_next():
    first = TunedJob(0.001, cluster=2)
    second = TunedJob(0.001, cluster=2, beside=first)
    first.train(TRIAL).drain()
    second.set_transfer(0.9)
    assert second.train(3 * TRIAL).choice[1] == "int4"


def test_a_link_that_is_too_slow_for_4_bits_gets_no_advice_from_the_job():
    job = TunedJob(2.0, cluster=2, compute=0.05).train(2 * TRIAL)
    assert job.choice[1] == "int4"
    said = job.train(4 * TRIAL).said
    assert said
    assert not any("sparse" in line for line in said)


def test_a_checkpoint_keeps_the_choice_and_the_values():
    first = TunedJob(1.6, overlaps=False).settle()
    second = TunedJob(0.001, overlaps=False, poll_interval=0.002)
    second.simulation.fill(first.simulation.nodes())
    for old, new in zip(first.engines, second.engines, strict=True):
        saved = checked(plain_state(old), new)
        assert new.tuner.chosen is None, "a check must change nothing"
        set_state(new, saved)
    assert first.train(TRIAL - 1).choice == second.train(TRIAL - 1).choice == ("delayed", "int4")
    assert np.array_equal(first.simulation.nodes(), second.simulation.nodes())
    assert second.settle().choice == DEFAULT, "its own link is fast"


def test_with_staleness_it_chooses_the_bits():
    job = TunedJob(0.7, asked=ExchangeConfig("delayed", "auto"), staleness=1, overlaps=False)
    assert job.train(2 * TRIAL + 2).choice == ("delayed", "int8")


def test_a_slow_all_reduce_keeps_its_bits_and_is_not_delayed():
    job = TunedJob(1.5, method="rounded_allreduce", overlaps=False, cluster=2).train(3 * TRIAL)
    assert job.choice == DEFAULT
    assert job.engines[0].method == method_of("rounded_allreduce")


def test_a_method_that_mixes_rarely_is_judged_by_the_rounds_that_do():
    job = TunedJob(3.0, cluster=2, compute=0.3, method=method_of("noloco", period=5))
    assert job.settle().choice == ("delayed", "int4")
    assert len(job.changes) == 1


def test_exact_means_leave_nothing_to_choose():
    job = TunedJob(0.3, cluster=2, method=LocalSGD(period=2)).train(2 * TRIAL)
    assert {one.tuner.chosen for one in job.engines} == {None}
    assert not job.said


def test_a_warm_up_without_mixing_does_not_decide():
    job = TunedJob(0.9, cluster=2, method=Schedule({0: "none", TRIAL + 2: "crossover"}))
    assert job.settle().choice[1] == "int4"
