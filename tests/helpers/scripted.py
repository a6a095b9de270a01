"""Lets ``method="auto"`` change its method in given rounds, whatever its steps take."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.policy import PolicyState
from gossip_hvd.auto.tuner import Tuner

GOSSIP = {
    "gossip": ExchangeConfig("backward", None),
    "gossip-int4": ExchangeConfig("backward", "int4"),
    "gossip-delayed": ExchangeConfig("delayed", None),
    "gossip-delayed-int4": ExchangeConfig("delayed", "int4"),
}


def config_named(name):
    """Return a key of ``GOSSIP``, or an all-reduce such as "host", "allreduce" or "accurate-4"."""
    return GOSSIP.get(name) or ExchangeConfig("backward", None, method=name)


@contextmanager
def scripted(schedule):
    """Run ``schedule[n]`` from round n on. No trial or finding changes the method.

    A job begins with our exact all-reduce, unless the schedule has round 0.
    """
    restart, own_after_round = Tuner.restart, Tuner._after_round

    def begin(tuner, rounds, chosen=None):
        restart(tuner, rounds, chosen)
        if tuner._chooses_method and not tuner.chosen:
            tuner.state = PolicyState.start(tuner.state.candidates, config_named(first))
            tuner._reconfigure(tuner.state.present)

    def after_round(tuner, number):
        yield from own_after_round(tuner, number)
        if name := schedule.get(number + 1):
            yield from tuner._enter(PolicyState.start(tuner.state.candidates, config_named(name)))

    first = schedule.get(0, "allreduce")
    changes = {"restart": begin, "_after_round": after_round, "_review": lambda _: iter(())}
    with mock.patch.multiple(Tuner, **changes, awaits_review=False):
        yield
