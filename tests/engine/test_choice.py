"""timing="auto" and wire_dtype="auto": what is chosen for given times."""

from __future__ import annotations

import pytest

from gossip_hvd.engine.choice import Choice, Times, choose, possible
from gossip_hvd.engine.tuner import AutoTuner
from gossip_hvd.methods import Crossover

BOTH = Choice("auto", "auto")


@pytest.mark.parametrize(
    ("asked", "exchange", "values", "expected"),
    [
        (BOTH, 0.04, 1e6, ("atc", None)),
        (BOTH, 0.15, 1e6, ("atc", "int8")),
        (BOTH, 0.15, 1e8, ("awc", None)),  # The processor is slower than the link.
        (BOTH, 0.3, 1e6, ("atc", "int4")),
        (BOTH, 0.9, 1e6, ("awc", None)),
        (BOTH, 3.0, 1e6, ("awc", "int8")),
        (BOTH, 5.0, 1e6, ("awc", "int4")),
        (BOTH, 50.0, 1e6, ("awc", "int4")),
        (Choice("auto", None), 50.0, 1e6, ("atc", None)),
        (Choice("auto", "bfloat16"), 3.0, 1e6, ("awc", "bfloat16")),
        (Choice("awc", "auto"), 0.9, 1e6, ("awc", None)),
        (Choice("atc", "auto"), 3.0, 1e6, ("atc", "int4")),
    ],
)
def test_the_smallest_change_that_hides_the_exchange_is_chosen(asked, exchange, values, expected):
    times = Times(1.0, exchange, 1.0, values, 32)
    assert choose(possible(asked, ("atc", "awc")), times) == Choice(*expected)


def test_a_small_model_on_a_fast_link_keeps_its_width():
    times = Times(0.002, 0.005, 1.0, 1e4, 32)
    assert choose(possible(Choice("atc", "auto"), ("atc",)), times) == Choice("atc", None)


def test_only_timings_of_the_method_are_possible():
    assert {choice.timing for choice in possible(BOTH, ("atc",))} == {"atc"}


def test_a_delay_must_pay_for_its_further_steps():
    choices, times = possible(Choice("auto", None), ("atc", "awc")), Times(1.0, 0.12, 1.0, 1e6, 32)
    assert choose(choices, times._replace(nodes=2)) == Choice("awc", None)
    assert choose(choices, times._replace(nodes=4)) == Choice("atc", None)


def test_a_job_that_once_chose_six_bits_keeps_them():
    tuner, fixed = (AutoTuner(Crossover(), one, print) for one in (BOTH, Choice("auto", None)))
    for timing in ("atc", "backward"):
        saved = {"chosen": {"timing": timing, "wire_dtype": "int6"}}
        assert (tuner.saved_in(saved), fixed.saved_in(saved)) == (Choice("atc", "int6"), None)
