"""A flight passes through named states, and only by the transitions that ARCHITECTURE.md draws."""

from __future__ import annotations

import re
from collections import defaultdict
from itertools import pairwise, product
from pathlib import Path

import numpy as np
import pytest

import gossip_hvd.engine
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.flights.flight_state import TRANSITIONS, FlightState
from gossip_hvd.methods import method_of
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

LAYOUT = Layout.blocks([Field(f"p{i}", "float32", 64, 4, f"b{i}") for i in range(4)])


def simulation(name, timing):
    made = Simulation(Cluster.grouped(6, 2), method_of(name), LAYOUT, timing=timing)
    made.fill(np.arange(3.0)[:, None])
    return made


def test_rounds_take_every_transition_and_change_no_weight_before_they_merge(monkeypatch):
    paths, weights, poll = defaultdict(list), {}, Flight.poll

    def set_attribute(flight, name, value):
        vars(flight)[name] = value
        if name == "state":
            paths[flight].append(value)

    def checked_poll(flight):
        weights[flight] = flight.spec.ctx.values.memory["weights"].copy()
        done = poll(flight)
        if flight.state < FlightState.APPLYING:
            assert np.array_equal(weights[flight], flight.spec.ctx.values.memory["weights"])
        return done

    monkeypatch.setattr(Flight, "__setattr__", set_attribute)
    monkeypatch.setattr(Flight, "poll", checked_poll)
    cases = product(["crossover", "gossip_pga"], ["blocking", "backward", "delayed"])
    for name, timing in [*cases, ("allreduce", "backward")]:
        job = simulation(name, timing)
        for polls in (0, 100, 0):
            job.train(lambda node, values: values, lambda arrays: None)
            for engine in job.engines * polls:
                engine.poll()
        job.drain()
    assert {step for path in paths.values() for step in pairwise(path)} == TRANSITIONS
    assert {path[-1] for path in paths.values()} == {FlightState.DONE}


def test_a_flight_refuses_to_merge_before_all_is_admitted_or_twice():
    job = simulation("crossover", "backward")
    job.engines[0].ready([], job._backwards[0])
    flight = job.engines[0].rounds.early
    with pytest.raises(AssertionError, match="from ADMITTING to APPLYING"):
        flight.start_applying()
    flight.admit_remaining()
    flight.start_applying()
    with pytest.raises(AssertionError, match="from APPLYING to APPLYING"):
        flight.start_applying()
    flight.unpin_wire()


@pytest.mark.parametrize("name", ["flight.py", "stage.py"])
def test_the_timings_differ_by_their_rules_only(name):
    source = Path(gossip_hvd.engine.__file__).with_name("flights").joinpath(name).read_text()
    assert not re.findall(r"\b(?:BLOCKING|BACKWARD|DELAYED)\b|\.timing\b", source)
