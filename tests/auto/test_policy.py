"""What the policy of ``"auto"`` decides for given step times; no engine runs here."""

from __future__ import annotations

from random import Random

import pytest
from policy_run import BOTH, RECIPE, SHUFFLED, Run, forecast, link
from repeats import repeats

from gossip_hvd.auto.candidates import BF16, LOSSY, QUANTIZED, ExchangeConfig, candidates
from gossip_hvd.auto.evidence import Evidence
from gossip_hvd.auto.policy import TRIAL, while_out_of_data
from gossip_hvd.auto.step_times.measurements import Lateness
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.auto.steps_needed import GOSSIP_STEPS, GossipSteps, OptimizerKind
from gossip_hvd.methods import Crossover, method_of

FOUR_BITS = "accurate-4"


def test_a_job_that_hardly_waits_tries_nothing():
    assert Run(link(1.0, 0.3)).train(1000).order == ["host"]


def test_a_gain_of_a_few_milliseconds_is_worth_no_trial():
    assert Run(link(0.002, 0.005)).train(100).order == ["host"]


@pytest.mark.parametrize("slowness", [0.3, 3.0])
def test_it_returns_to_a_host_library_that_is_faster_than_all_of_ours(slowness):
    """As NCCL is, on a link that our wire cannot use."""
    run = Run(link(1.0, 0.5, nodes=8), extra=lambda one: slowness * (one.method != "host"))
    assert run.train(1000).ran[-1] == "host"
    assert len(run.order) > 1
    assert run.cost_of_trials < 0.03
    assert run.order.count("host") == 2


@pytest.mark.parametrize("nodes", [2, 8, 64])
@pytest.mark.parametrize("transfer", [0.5, 1, 2, 4, 8])
@pytest.mark.parametrize("seed", range(repeats(3)))
def test_it_ends_near_the_best_all_reduce_whatever_each_one_costs_the_processor(
    nodes, transfer, seed
):
    draw, model = Random(seed), link(1.0, transfer, nodes=nodes)
    work = {kind: draw.uniform(0.0, 0.4) for kind in ("host-fp16", True, False)} | {"host": 0.0}

    def extra(config):
        return work[config.method if config.is_host else config.is_quantized]

    run = Run(model, extra=extra, evidence=Evidence(forbids_gossip=True)).train(1000)
    all_reduces = [one for one in run.state.candidates if one.method]
    best = min(model.step(one) + extra(one) for one in all_reduces)
    assert run.seconds[-1] < 1.07 * best
    assert run.seconds[-1] <= model.step(all_reduces[0])
    assert run.cost_of_trials < 0.03


def test_it_tries_four_bits_if_seven_wait_for_longer_than_their_bytes_explain():
    def processor(config):
        return 0.005 * config.all_reduce.bits if config.is_quantized else 0.0

    run = Run(link(0.23, 0.6), extra=processor, evidence=Evidence(forbids_gossip=True)).train(200)
    assert "accurate" in run.order
    assert run.ran[-1] == FOUR_BITS


def test_on_a_slow_link_it_leaves_the_host_library_after_three_steps():
    run = Run(link(0.23, 0.82)).train(100)
    assert run.ran[:4] == ["host", "host", "host", FOUR_BITS]
    assert run.state.timings[run.state.candidates[0]].step == run.seconds[0]


@pytest.mark.parametrize("slow_steps", [4, 10])
def test_a_slow_start_does_not_count_against_the_host_library(slow_steps):
    run = Run(link(1.0, 0.8), extra=lambda one: 0.5 * (one.method != "host"))
    run.scale = lambda step: 3.0 if step < slow_steps else 1.0
    assert run.train(200).ran[-1] == "host"


@pytest.mark.parametrize("seed", range(repeats(5)))
def test_batches_of_varying_length_neither_mislead_it_nor_keep_it_trying(seed):
    draw = Random(seed)
    run = Run(link(1.0, 1.0), extra=lambda one: 0.8 * (one.method != "host"))
    run.scale = lambda step: draw.lognormvariate(0, 0.25)
    assert run.train(1000).ran[-1] == "host"
    assert 0.45 * (1000 - run.ran.count("host")) < 0.03 * sum(run.seconds)


def test_it_compares_with_the_host_library_again_when_times_change():
    run = Run(link(1.0, 6.0), extra=lambda one: 0.1 * one.is_quantized).train(300)
    assert run.order.count("host") == 1
    run.model = link(10.0, 6.0)  # The batches have grown.
    assert run.train(100).ran[-1] == "host"
    run.model = link(1.0, 6.0)
    assert run.train(100).state.present.is_quantized


def test_times_that_keep_changing_do_not_spend_the_run_on_trials():
    run = Run(link(1.0, 4.0), evidence=Evidence(forbids_gossip=True))
    run.scale = lambda step: 1.0 + 0.5 * (step // 40 % 2)
    run.train(2000)
    assert run.ran.count("host") > 3
    assert 3.4 * run.ran.count("host") < 0.03 * sum(run.seconds)


@pytest.mark.parametrize(
    ("nodes", "transfer", "optimizer", "expected"),
    [
        (8, 0.02, "SGD", "host"),
        (8, 0.6, "SGD", "host-fp16"),
        (8, 1.2, "SGD", "accurate"),
        (8, 2.3, "SGD", FOUR_BITS),
        (8, 12.0, "SGD", "delayed int4"),
        (8, 5.0, "ADAPTIVE", "five-levels"),
        (16, 4.0, "CORRECTED", "five-levels"),
    ],
)
def test_gossip_must_pay_for_the_further_steps_of_the_worst_task(
    nodes, transfer, optimizer, expected
):
    run = Run(link(1.0, transfer, nodes=nodes, optimizer=OptimizerKind[optimizer]))
    assert run.train(100).ran[-1] == expected


def test_the_all_reduces_own_cost_on_a_fast_link_is_no_reason_to_try_gossip():
    run = Run(link(0.229, 0.2), extra=lambda one: 0.06 * bool(one.method) * (one.method != "host"))
    assert all(config.method for config in run.train(200).state.timings)


def test_without_a_verdict_on_the_data_it_does_not_gossip_and_forbids_nothing():
    run = Run(link(1.0, 20.0, nodes=4), evidence=Evidence()).train(500)
    assert run.state.present.method
    assert run.state.wants_gossip
    run.evidence = SHUFFLED
    assert run.train(50).ran[-1] == "delayed int4"


def test_to_get_that_verdict_it_runs_our_all_reduce_but_not_for_ever():
    late = Lateness(1.0, 1.5, 1.2, 0.6, 0.2, 1.6)
    run = Run(link(1.0, 0.01, nodes=4, late=late), evidence=Evidence())
    run.extra = lambda one: 0.5 * (one.method == "allreduce")
    assert run.train(500).order == ["host", "allreduce", "host"]
    run.evidence = SHUFFLED
    assert run.train(50).ran[-1] == "delayed one"


@pytest.mark.parametrize(
    "evidence",
    [Evidence(True, True), Evidence(True, True, frozenset({"accurate", FOUR_BITS, "host-fp16"}))],
)
def test_a_finding_ends_gossip_at_the_next_review(evidence):
    run = Run(link(1.0, 20.0, nodes=4)).train(50)
    assert run.ran[-1] == "delayed int4"
    run.evidence = evidence
    after = run.train(100).ran[50 + 10 :]
    assert all(" " not in name and name not in evidence.ruled_out for name in after)


def test_a_delay_gets_a_trial_if_backward_hides_less_than_the_model_assumes():
    """With tied embeddings most of the bytes leave only when backward ends."""
    run = Run(StepModel(0.3, 2.1, hidden=0.3, nodes=8, optimizer=OptimizerKind.CORRECTED))
    run.extra = lambda one: 0.25 * (one.is_quantized and not one.is_delayed)
    assert run.train(100).order == ["host", "five-levels", "delayed int4"]


STALLS = Lateness(0.32, 0.28, 0.13, 0.18, 0.08, 0.44)
"""Against these, gossip on 16 nodes saves a tenth of the time to the same loss."""


def test_gossip_that_escapes_late_machines_is_not_interrupted_for_a_trial_of_fp16():
    run = Run(link(0.32, 0.001, nodes=16, late=STALLS)).train(200)
    assert run.order == ["host", "backward one"]


def test_if_the_first_steps_show_few_stalls_gossip_begins_soon_after_later_ones_show_more():
    late = Lateness(STALLS.compute, *(0.6 * wait for wait in STALLS[1:]))
    run = Run(link(0.32, 0.001, nodes=16, late=late), evidence=Evidence())
    run.extra = lambda one: 0.05 * (one.method == "allreduce")
    assert run.train(24).order == ["host", "allreduce", "host"]
    run.model, run.evidence = run.model._replace(late=STALLS), SHUFFLED
    assert run.train(TRIAL + 1).ran[-1] == "backward one"


def test_gossip_that_has_lost_against_late_machines_is_not_tried_again_with_fewer_bits():
    """On a free link they save nothing, and the first trial has shown what else gossip costs."""
    run = Run(link(0.32, 0.001, nodes=16, late=STALLS), extra=lambda one: 0.1 * (not one.method))
    assert run.train(1000).order == ["host", "backward one", "host"]


def test_late_machines_count_against_gossip_that_has_not_escaped_them():
    """A barrier of the script, for example, shows in its whole steps."""
    late = Lateness(1.0, 1.5, 1.2, 0.6, 0.2, 1.6)
    run = Run(link(1.0, 0.01, nodes=4, late=late))
    run.scale = lambda step: 1.0 if run.state.present.method else 2.6
    assert run.train(200).ran[-1] == "host"


@pytest.mark.parametrize(
    ("asked", "transfer", "expected"),
    [
        (BOTH, 0.04, "backward"),
        (BOTH, 0.15, "backward int8"),
        (BOTH, 0.3, "backward int4"),
        (BOTH, 0.9, "delayed"),
        (BOTH, 3.0, "delayed int8"),
        (BOTH, 5.0, "delayed int4"),
        (BOTH, 50.0, "delayed int4"),
        (("auto", None), 50.0, "backward"),
        (("auto", "bfloat16"), 3.0, "delayed bfloat16"),
        (("delayed", "auto"), 0.9, "delayed"),
        (("blocking", "auto"), 3.0, "blocking int4"),
    ],
)
def test_a_named_method_takes_the_smallest_change_that_hides_the_exchange(
    asked, transfer, expected
):
    assert Run(StepModel(1.0, transfer), ExchangeConfig(*asked)).train(100).ran[-1] == expected


def test_it_takes_a_delay_where_the_processor_is_slower_than_the_link():
    run = Run(StepModel(1.0, 0.15), BOTH, extra=lambda one: 1.0 * one.is_quantized)
    assert run.train(100).order == ["backward", "backward int8", "delayed", "backward", "delayed"]


@pytest.mark.parametrize(("transfer", "changes"), [(0.15, False), (1.0, True)])
def test_a_busy_machine_is_no_reason_to_give_up_accuracy(transfer, changes):
    run = Run(StepModel(0.2, transfer, nodes=4), BOTH)
    run.queued = 0.16
    assert (len(run.train(200).order) > 1) == changes


@pytest.mark.parametrize(
    ("transfer", "queued", "tries"), [(0.45, 0.0, False), (0.45, 0.1, True), (0.1, 0.1, False)]
)
def test_fewer_bytes_are_tried_if_the_host_librarys_threads_take_the_core(transfer, queued, tries):
    run = Run(link(1.0, transfer, nodes=2), evidence=Evidence(forbids_gossip=True))
    run.queued = queued
    assert bool(LOSSY & {*run.train(200).ran}) == tries
    assert run.cost_of_trials < 0.03


def test_fewer_bits_are_no_remedy_for_latency():
    short, blocking = StepModel(0.1, 0.09), ExchangeConfig("blocking", "auto")
    far = short._replace(transfer=0.01, latency=0.08)
    assert Run(far, BOTH).train(100).ran[-1] == "delayed"
    assert Run(short, blocking).train(100).ran[-1] == "blocking int4"
    assert Run(far, blocking).train(100).order == ["blocking"]


def test_only_timings_of_the_method_are_candidates():
    assert {one.timing for one in candidates(BOTH, method_of("decentlam"), 4)} == {"backward"}


def test_a_delay_must_pay_for_the_further_steps_of_its_optimizer(monkeypatch):
    def chosen(model):
        return forecast(candidates(ExchangeConfig("auto", None), Crossover(), 2), model)[0]

    model = StepModel(1.0, 0.12)
    assert chosen(model) == "delayed"
    assert chosen(model._replace(nodes=16)) == "backward"
    monkeypatch.setitem(GOSSIP_STEPS, OptimizerKind.ADAPTIVE, GossipSteps({2: 1.0}, {2: 1.2}))
    assert chosen(model._replace(optimizer=OptimizerKind.ADAPTIVE)) == "backward"


@pytest.mark.parametrize("nodes", [2, 3, 16, 17, 64])
def test_one_peer_is_taken_on_3_to_16_nodes(nodes):
    model = StepModel(0.25, 0.0, late=Lateness(0.25, 0.5, 0.4, 0.2, 0.08), nodes=nodes)
    config = forecast(candidates(RECIPE, Crossover(), nodes), model)
    assert config.has_one_peer == (3 <= nodes <= 16)


def test_a_join_breaks_off_the_trial_of_an_all_reduce_but_not_gossip():
    among_all_reduces, gossiping = (Run(link(1.0, 20.0, nodes=4)).train(n).state for n in (4, 21))
    assert while_out_of_data(among_all_reduces).present.is_host
    assert while_out_of_data(gossiping).present == gossiping.present != gossiping.candidates[0]


def test_short_steps_leave_the_checks_time_for_their_verdict():
    late = Lateness(0.03, 0.06, 0.05, 0.02, 0.005, 0.06)
    run = Run(link(0.03, 0.001, nodes=4, late=late), evidence=Evidence()).train(3 * TRIAL)
    assert run.ran[TRIAL:] == ["allreduce"] * 2 * TRIAL


def test_reviews_become_rare():
    run = Run(link(0.05, 0.001)).train(10 * TRIAL + 300)
    assert run.state.rounds_to_review == 100


def test_reviews_of_very_short_steps_come_every_two_seconds():
    run = Run(link(0.004, 0.001)).train(1500)
    assert run.state.present.is_host
    assert run.state.rounds_to_review * run.state.usual.step == pytest.approx(2.0, rel=0.05)


def test_five_levels_are_tried_only_once_the_evidence_allows_them():
    waiting = Evidence(False, True, unproven=frozenset(["five-levels"]))
    run = Run(link(1.0, 20.0, nodes=4), evidence=waiting).train(50)
    assert LOSSY & {*run.ran} == {FOUR_BITS}
    run.evidence = Evidence(False, True)
    assert run.train(200).ran[-1] == "five-levels"


@pytest.mark.parametrize("transfer", [1.0, 20.0])
def test_bfloat16_is_tried_only_in_place_of_fewer_bits(transfer):
    without_host = frozenset(["host", "host-fp16"])
    for ruled_out in (without_host, without_host | QUANTIZED):
        run = Run(link(1.0, transfer, nodes=4), evidence=Evidence(False, True, ruled_out))
        assert (BF16 in run.train(200).ran) == (run.ran[-1] == BF16) == (ruled_out > QUANTIZED)


def test_without_a_verdict_on_the_data_late_machines_do_not_keep_the_job_from_fewer_bits():
    run = Run(link(0.3, 1.0, nodes=4, late=STALLS), evidence=Evidence()).train(500)
    assert run.ran[-1] in LOSSY - {"host-fp16"}
