"""The job's last line states its saving, also against Horovod in fp16 if it has timed that."""

from __future__ import annotations

from unittest import mock

import pytest
from policy_run import SHUFFLED, Run, link

from gossip_hvd.auto.announcer import Announcer
from gossip_hvd.auto.candidates import HOST_FP16
from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.auto.messages import MeasuredChoice
from gossip_hvd.auto.policy import Review
from gossip_hvd.auto.savings import Savings
from gossip_hvd.auto.step_times.optimizer_steps import OptimizerSteps
from gossip_hvd.methods import Crossover


@pytest.mark.parametrize(
    ("fp16_step", "rounds", "end"),
    [
        (None, 20, "they took 4 s. It has saved about 30 s."),
        (3.0, 20, "they took 4 s, and 3 s in fp16. It has saved about 30 s, or 10 s against fp16."),
        (3.0, 8, "It has saved about 6 s; fp16 from the start would have saved 2 s more."),
    ],
)
def test_the_saving_counts_the_steps_before_the_choice(fp16_step, rounds, end) -> None:
    words = "the 4-bit all-reduce", False, "", 10, 1.0, "Horovod's all-reduce"
    savings, before = Savings(), 10 if rounds > 10 else 6
    for _ in range(before):
        savings.count_round()
    savings.note(MeasuredChoice(*words, 4.0, 0.0, "int4", fp16_step), 1)
    for _ in range(rounds - before):
        savings.count_round()
    assert savings.sentences().endswith(end)


@pytest.mark.parametrize(("transfer", "is_known"), [(0.2, False), (0.3, True), (1.0, False)])
def test_a_choice_has_the_step_in_fp16_if_that_was_timed_and_has_lost(transfer, is_known) -> None:
    run = Run(link(0.2, transfer)).train(300)
    state, record = run.state, EvidenceRecord(SHUFFLED)
    (fp16,) = (one for one in state.candidates if one.method == HOST_FP16)
    review = Review(state.timings[state.kept], run.model, SHUFFLED, 300)
    announcer = Announcer(Crossover(), "", "Horovod", len, OptimizerSteps(), record)
    announcer.announce(state, review, mock.Mock(), 0, overlaps=True)
    expected = pytest.approx(run.model.step(fp16), rel=0.05) if is_known else None
    assert announcer.choice.fp16_step == expected, run.order
