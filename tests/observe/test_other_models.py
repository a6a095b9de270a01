"""A step of one model counts the waits of the job's other models."""

from __future__ import annotations

from gossip_hvd.observe.account import COMPUTE, NODE, ROUNDS, StepTaken
from gossip_hvd.observe.other_models import OtherModels

THEIRS = StepTaken(
    1, [(COMPUTE, 0.0, 2.0), (NODE, 2.0, 2.5), (ROUNDS, 2.5, 4.0)], {1: 1.0, 2: 0.25}, 0.25, 1.5
)
OWN = StepTaken(2, [(COMPUTE, 2.0, 5.0), (ROUNDS, 5.0, 6.0)], {1: 0.75}, 0.25, 0.25)


def test_their_rounds_replace_computation_and_the_parts_still_add_up():
    others = OtherModels()
    others.add([THEIRS])
    step = others.counted_in(OWN)
    assert step.parts == [(NODE, 2.0, 2.5), (ROUNDS, 2.5, 4.0), (COMPUTE, 4.0, 5.0), OWN.parts[1]]
    assert (step.waits, step.work, step.hidden) == ({1: 1.75, 2: 0.25}, 0.5, 0.5)
    assert sum(step.waits.values()) + step.work == step.seconds(ROUNDS)


def test_a_step_of_another_model_counts_once():
    others = OtherModels()
    others.add([THEIRS])
    others.counted_in(OWN)
    assert others.counted_in(OWN) == OWN
