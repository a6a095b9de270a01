"""``method="auto"`` in virtual time: when it gossips, and how it returns to all-reduce."""

from __future__ import annotations

import numpy as np
import pytest
from tuned_job import LAYOUT, METHOD, RECIPE, TunedJob

from gossip_hvd.auto.candidates import ALL_REDUCES
from gossip_hvd.auto.findings import DATA_SKEW, SHUFFLED_DATA, Finding
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.auto.tuner import ALARM
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods import AllReduce, Crossover, RoundedAllReduce
from gossip_hvd.topology.nodes import Cluster

SHUFFLED = Finding(SHUFFLED_DATA, 6, "")
SKEW = Finding(DATA_SKEW, 6, "the nodes' data differ")
FIVE_LEVELS = RoundedAllReduce(levels=5)
SLOW = 1.6
UNEVEN = Cluster(((0, 1), (2,), (3, 4, 5)))


def job_with(transfer, *findings, **more):
    job = TunedJob(transfer, asked=METHOD, **more)
    for finding in findings:
        assert job.engines[0].tuner.take_finding(finding)
    return job


def resumed(job, transfer):
    other = job_with(transfer)
    other.simulation.fill(job.simulation.nodes())
    for old, new in zip(job.engines, other.engines, strict=True):
        saved = checked(plain_state(old), new)
        assert new.method == AllReduce(), "a check must change nothing"
        set_state(new, saved)
    return other


def until_all_reduce(job):
    for _ in range(10 * TRIAL):
        if job.train(1).method.needs.replicated:
            return job
    raise AssertionError("it goes on with gossip")


def test_on_a_fast_link_it_keeps_the_exact_all_reduce():
    job = job_with(0.001, SHUFFLED, compute=1.0, cluster=2).train(2 * TRIAL)
    assert job.method == AllReduce()
    (line,) = job.said
    assert line.startswith("method='auto' keeps the exact all-reduce, since nothing else promises")


def test_it_quantizes_the_all_reduce_where_that_hides_the_transfer():
    job = job_with(1.2, SHUFFLED, compute=1.0)
    exact = job.train(3).step_seconds(2)
    assert job.settle().method.needs.quantized
    assert job.step_seconds() < exact / 1.5
    assert "recipe='accurate'" in job.said[0]


def test_on_a_slow_link_it_tries_gossip_after_the_all_reduces():
    job = job_with(SLOW, SHUFFLED)
    assert job.train(TRIAL).method == FIVE_LEVELS
    before = job.step_seconds()
    assert job.settle().method == Crossover()
    assert job.choice == ("delayed", "int4")
    assert job.step_seconds() < before / 1.5
    (line,) = job.said
    assert "uses gossip in 4 bits with a delay from step 12 on, so the nodes' weights now" in line
    assert "pass method='crossover', timing='delayed', wire_dtype='int4' in place of" in line


def test_the_printed_options_of_gossip_include_a_correction_that_is_in_effect():
    job = job_with(SLOW, SHUFFLED, cluster=2)
    for engine in job.engines:
        engine.tuner.optimizer = OptimizerKind.CORRECTED
    assert job.settle().method == Crossover()
    assert "wire_dtype='int4', lr_correction=True" in job.said[-1]


def test_it_gossips_only_once_the_data_are_known_to_be_shuffled_however_late_that_is():
    job = job_with(SLOW).train(12 * TRIAL)
    assert job.method == FIVE_LEVELS
    job.engines[0].tuner.take_finding(SHUFFLED)
    assert job.train(2 * ALARM).method == Crossover()


def test_with_skew_it_never_gossips_and_says_so_once():
    job = job_with(SLOW, SHUFFLED, SKEW).train(6 * TRIAL)
    (line,) = job.said
    assert job.method == FIVE_LEVELS
    assert "recipe='accurate', levels=5" in line
    assert line.endswith("will not gossip, since the nodes' data differ.")


def test_it_says_when_the_weights_are_equal_again():
    job = job_with(SLOW, SHUFFLED).settle()
    job.engines[0].tuner.take_finding(SKEW)
    assert "the nodes' weights now differ" in job.said[0]
    assert "the nodes' weights are equal again" in until_all_reduce(job).settle().said[-1]


def test_a_finding_that_changes_nothing_is_not_mentioned():
    (line,) = job_with(0.001, SKEW, compute=1.0, cluster=2).train(4 * TRIAL).said
    assert "gossip" not in line


def test_it_returns_to_the_exact_all_reduce_when_the_link_has_become_fast():
    job = job_with(SLOW, SKEW, cluster=2)
    assert job.train(3 * TRIAL).method == FIVE_LEVELS
    job.set_transfer(0.001)
    assert job.train(8 * TRIAL).method == AllReduce()


def test_it_does_not_gossip_if_the_optimizers_state_could_not_be_merged():
    job = job_with(SLOW, SHUFFLED)
    job.states[0].obstacle = "the state has 8 bits"
    assert job.settle().method == FIVE_LEVELS
    assert job.said[0].endswith("since the state has 8 bits.")


@pytest.mark.parametrize("rank", [0, 3])
@pytest.mark.parametrize("steps", range(0, ALARM, 3))
def test_a_finding_on_any_rank_ends_gossip_long_before_the_next_review(rank, steps):
    job = job_with(SLOW, SHUFFLED).settle()
    for engine in job.engines:
        engine.tuner._rounds_to_review = 100
    job.train(steps).engines[rank].tuner.take_finding(SKEW)
    assert job.train(2 * ALARM).method == FIVE_LEVELS


def test_it_takes_more_bits_where_the_error_of_few_is_too_large():
    job = job_with(SLOW, SKEW).settle()
    too_coarse = tuple(name for name in ALL_REDUCES if name not in ("allreduce", "accurate"))
    job.engines[0].tuner.evidence.rule_out(frozenset(too_coarse), "they are coarse")
    assert job.train(2 * ALARM).settle().method == RoundedAllReduce()
    assert job.said[-1].endswith("It avoids coarse quantization, since they are coarse.")


@pytest.mark.parametrize("cause", ["skew", "a faster link"])
def test_the_last_step_of_gossip_merges_weights_and_optimizer_state(cause):
    job = job_with(SLOW, SHUFFLED, cluster=UNEVEN).settle()
    assert job.method == Crossover()
    if cause == "skew":
        job.engines[0].tuner.take_finding(SKEW)
    else:
        job.set_transfer(0.001)
    job.drain().simulation.fill(np.random.default_rng(1).normal(size=job.simulation.nodes().shape))
    mean = job.simulation.nodes().mean(axis=0)
    assert not any(one.has_equal_replicas for one in job.engines)
    weights = until_all_reduce(job).simulation.nodes()
    assert all(one.has_equal_replicas for one in job.engines)
    assert (weights == weights[0]).all()
    np.testing.assert_allclose(weights[0], mean, atol=1e-6)
    for state in job.states:
        (group,) = state.groups
        assert (group["momentum"].tolist(), group["step"]) == ([1.0] * 5, 2.0)


def test_a_merge_sends_no_weights_if_the_quantized_all_reduce_has_kept_them_equal():
    job = job_with(SLOW, SKEW).train(TRIAL)
    sent = []
    for _ in range(2):
        before = job.engines[0].record.bytes_sent
        job._run([engine.average() for engine in job.engines])
        sent.append(job.engines[0].record.bytes_sent - before)
    assert sent[0] > LAYOUT.nbytes, "this job has begun with different weights"
    assert sent[1] == 0


def test_a_state_that_only_some_nodes_have_is_deleted_on_all():
    job = job_with(SLOW, SHUFFLED).settle()
    job.states[1].groups = [{}]
    job.engines[0].tuner.take_finding(SKEW)
    until_all_reduce(job).train(1)
    assert [state.groups for state in job.states] == [[None]] * 4


def test_late_machines_make_it_gossip_on_a_fast_link():
    job = job_with(0.001, SHUFFLED, cluster=8)
    job.multiples = np.where(np.random.default_rng(0).random((200, 8)) < 0.1, 5.0, 1.0)
    assert job.settle().method == Crossover()
    assert job.has_one_peer or job.choice[0] == "delayed"


def test_a_checkpoint_keeps_gossip_and_its_values():
    first = job_with(SLOW, SHUFFLED).settle()
    second = resumed(first, SLOW)
    assert first.train(4).choice == second.train(4).choice == ("delayed", "int4")
    assert np.array_equal(first.simulation.nodes(), second.simulation.nodes())


def test_a_checkpoint_keeps_a_finding():
    first = job_with(SLOW, SHUFFLED).settle()
    first.engines[0].tuner.take_finding(SKEW)
    second = resumed(until_all_reduce(first), SLOW)
    second.engines[0].tuner.take_finding(SHUFFLED)
    assert second.settle().method == FIVE_LEVELS


@pytest.mark.parametrize(
    ("method", "asked"), [("crossover", RECIPE), ("allreduce", RECIPE._replace(timing="backward"))]
)
def test_it_continues_the_state_of_a_named_method(method, asked):
    first = TunedJob(SLOW, method=method, asked=asked).train(2)
    assert resumed(first, SLOW).train(1).method == first.method


def test_a_damaged_choice_is_refused():
    engine = job_with(SLOW).engines[0]
    with pytest.raises(CheckpointError, match="method='auto' is damaged"):
        checked({**plain_state(engine), "auto": [1, 2]}, engine)


def test_two_optimizers_have_one_method_and_the_findings_of_both():
    first = job_with(SLOW / 2, SHUFFLED)
    first.engines[0].tuner.evidence.rule_out(frozenset(["five-levels"]), "they are coarse")
    second = job_with(SLOW / 2, SHUFFLED, beside=first)
    assert first.train(3 * TRIAL).method == second.method == Crossover()
    second.engines[0].tuner.take_finding(SKEW)
    assert until_all_reduce(first).train(2 * ALARM).method == second.method == RoundedAllReduce(4)
    assert first.said[-1].endswith("since the nodes' data differ.")
