"""The job's last line states its saving, also against Horovod in fp16 if it has timed that."""

from __future__ import annotations

import pytest

from gossip_hvd.auto.messages import MeasuredChoice
from gossip_hvd.auto.savings import Savings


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
