"""Lets ``method="auto"`` change its method in given rounds, whatever its steps take."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from gossip_hvd.engine.autotune.method_tuner import MethodTuner
from gossip_hvd.tuning.config import ExchangeConfig
from gossip_hvd.tuning.link_policy import LinkState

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
    """Run ``schedule[n]`` from round n on, for n ≥ 1. No trial or finding changes the method."""

    def after_round(tuner, number):
        tuner.awaits_review, tuner._may_gossip = False, True
        if name := schedule.get(number + 1):
            yield from tuner._enter(LinkState(tuner.state.candidates, config_named(name)))

    with mock.patch.object(MethodTuner, "_after_round", after_round):
        yield
