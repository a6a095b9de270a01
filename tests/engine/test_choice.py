"""timing="auto" and wire_dtype="auto": what is chosen, by all ranks alike, and that it is kept."""

from __future__ import annotations

import itertools

import numpy as np
import pytest
from test_engine import UNEVEN, all_ranks_equal, descend, descended, simulation, total

from gossip_hvd.engine.choice import Choice, Times, choose, possible
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.state import checked, plain_state, set_state
from gossip_hvd.engine.tuner import TRIAL, AutoTuner
from gossip_hvd.methods import LocalSGD, Schedule
from gossip_hvd.topology.nodes import Cluster

BOTH = Choice("auto", "auto")


@pytest.mark.parametrize(
    ("asked", "exchange", "values", "expected"),
    [
        (BOTH, 0.04, 1e6, ("atc", None)),
        (BOTH, 0.15, 1e6, ("atc", "int8")),
        (BOTH, 0.15, 1e8, ("awc", None)),  # The processor is slower than the link.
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
    assert choose(possible(asked, ("atc", "awc")), times)[0] == expected


def test_a_small_model_on_a_fast_link_keeps_its_width():
    times = Times(0.002, 0.005, 1.0, 1e4, 32)
    assert choose(possible(Choice("atc", "auto"), ("atc",)), times)[0] == ("atc", None)


def test_only_timings_of_the_method_are_possible():
    assert {choice.timing for choice in possible(BOTH, ("atc",))} == {"atc"}


class Timed(AutoTuner):
    """Only the last rank has a link whose exchanges take time."""

    exchange = 0.0

    def _measured(self, engine):
        return super()._measured(engine)._replace(compute=1.0, exchange=self.exchange)


def job(exchange, asked=BOTH, method=None):
    made, said = simulation(UNEVEN, method), []
    made.engines = [
        Engine(one.ctx, one.method, tuner=Timed(one.method, asked, said.append))
        for one in made.engines
    ]
    made.engines[-1].tuner.exchange = exchange
    return made, said


def train(made, steps):
    for _ in range(steps):
        made.step(descend)
    return made


def test_without_a_slow_link_the_bits_are_those_of_the_default():
    made, said = job(0.01)
    assert np.array_equal(train(made, 12).nodes(), train(simulation(UNEVEN), 12).nodes())
    assert "timing='atc', wire_dtype=None from round 8 on" in said[0]


@pytest.mark.parametrize("asked", [BOTH, Choice("awc", "auto")])
def test_all_ranks_follow_the_slowest_link_and_keep_the_mean(asked):
    made, said = job(3.0, asked)
    expected = total(made) - 12 * sum(map(descended, range(3)))
    train(made, 12).drain()
    assert {(one.timing, one.ctx.wire_dtype) for one in made.engines} == {("awc", "int8")}
    assert said == [said[0]] * UNEVEN.size
    assert all_ranks_equal(made)
    np.testing.assert_allclose(total(made), expected, atol=1e-3)


def test_a_saved_job_keeps_its_choice_on_other_links():
    first, (second, said) = train(job(3.0)[0], TRIAL + 3), job(0.0)
    second.fill(first.nodes())
    for old, new in zip(first.engines, second.engines, strict=True):
        saved = checked(plain_state(old), new)
        assert new.tuner.chosen is None, "a check must change nothing"
        set_state(new, saved)
    assert np.array_equal(train(first, 12).nodes(), train(second, 12).nodes())
    assert not said


def test_a_job_that_once_chose_six_bits_keeps_them():
    tuner = job(0.0)[0].engines[0].tuner
    assert tuner.saved_in({"chosen": {"timing": "atc", "wire_dtype": "int6"}}) == ("atc", "int6")
    fixed = job(0.0, Choice("auto", None))[0].engines[0].tuner
    assert fixed.saved_in({"chosen": {"timing": "atc", "wire_dtype": "int6"}}) is None


class Bursts(AutoTuner):
    """A round takes 1 s; in a burst each rank has once had a rate of eight of its shards in 1 s."""

    def _measured(self, rounds):
        rounds.ctx.asking.link.rate = 8 * self._exchanges[0][1]
        self.times = super()._measured(rounds)
        return self.times


@pytest.mark.parametrize(("in_sites", "seconds"), [(False, 1 / 8), (True, 4 / 8)])
def test_the_ranks_of_a_site_share_the_rate_that_one_has_seen(in_sites, seconds):
    flat = Cluster.grouped(8, 4)
    made = simulation(Cluster.grouped(8, 1).in_sites(flat.nodes) if in_sites else flat)
    made.engines = [
        Engine(one.ctx, one.method, tuner=Bursts(one.method, BOTH, len, itertools.count().__next__))
        for one in made.engines
    ]
    assert train(made, TRIAL + 1).engines[0].tuner.times.exchange == pytest.approx(seconds)


def test_exact_means_leave_nothing_to_choose():
    made, said = job(3.0, method=LocalSGD(period=2))
    assert {one.tuner.chosen for one in train(made, 2 * TRIAL + 1).engines} == {None}
    assert not said


def test_a_warm_up_without_mixing_does_not_make_exchanges_seem_rare():
    made, _ = job(0.2, Choice("auto", None), Schedule({0: "none", TRIAL - 1: "crossover"}))
    assert {one.tuner.chosen for one in train(made, TRIAL + 1).engines} == {("awc", None)}
