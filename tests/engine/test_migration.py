"""States of earlier releases become today's. Real ones are in ``test_torch_released.py``."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

import numpy as np
import pytest

from gossip_hvd import messages
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods import Sparse, method_of
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

A, B, C = (
    Field(name, "float32", size, 4, name) for name, size in (("a", 32), ("b", 48), ("c", 16))
)
TODAY, REORDERED = Layout.blocks([A, B, C]), Layout.blocks([C, A, B])
ONE_SEGMENT, WITHOUT_C = Layout.equal([A, B, C], 1), Layout.blocks([A, B])
EARLIER = REORDERED, ONE_SEGMENT, WITHOUT_C
PAIR, UNEQUAL = Cluster(((0,), (1,))), Cluster(((0, 1), (2,)))


def job(method, layout=TODAY, cluster=PAIR, **options):
    method = method_of(method) if isinstance(method, str) else method
    return Simulation(cluster, method.fitted("SGD"), layout, slots=[GRADIENTS, MOMENTUM], **options)


def by_name(layout, values):
    values = values.view(np.float32)
    places = zip(layout.fields, layout.offsets, strict=True)
    return {field.name: values[start // 4 :][: field.size] for field, start in places}


def train(sim, steps):
    """Every node pulls each field to a place of its own."""
    fields = sim.engines[0].layout.fields
    goal = np.concatenate([np.linspace(0, ord(f.name) - 96, f.size, dtype="f4") for f in fields])

    def descend(slots):
        slots[WEIGHTS][...] -= slots[GRADIENTS] / 4

    for _ in range(steps):
        sim.train(lambda node, x: x - goal * (node + 1), descend, rate=0.25)
    return sim


def resumed(old, new, change=lambda state: state):
    """Load the weights and the states of ``old`` into ``new``."""
    pairs = list(zip(old.engines, new.engines, strict=True))
    for rank, (was, now) in enumerate(pairs):
        for name, values in by_name(was.layout, old.values(rank)).items():
            by_name(now.layout, new.values(rank))[name][...] = values
    for was, now in pairs:
        set_state(now, checked(change(plain_state(was)), now, EARLIER))
    return new


def assert_same_weights(old, new):
    for rank, (was, now) in enumerate(zip(old.engines, new.engines, strict=True)):
        for name, values in by_name(was.layout, old.values(rank)).items():
            np.testing.assert_array_equal(by_name(now.layout, new.values(rank))[name], values)


def of_version_1(state):
    state = {key: value for key, value in state.items() if key not in ("distances", "deferred")}
    if entry := state["in_flight"]:
        values = np.concatenate(list(entry.pop("values").values()))
        del entry["cells"], entry["written"]
        entry |= {"values": values, "chunk_bytes": 64}
    return state | {"version": 1}


@pytest.mark.parametrize("cluster", [UNEQUAL, Cluster.grouped(5, 1)])
@pytest.mark.parametrize("name", ["crossover", "sgp", "ceca", "averaged_momentum"])
def test_an_exchange_in_flight_of_version_1_is_sent_again_from_the_weights(name, cluster):
    old, new = (job(name, cluster=cluster, timing="delayed") for _ in range(2))
    resumed(train(old, 4), new, of_version_1)
    assert all(engine.in_flight for engine in new.engines)
    assert_same_weights(train(old, 3), train(new, 3))


@pytest.mark.parametrize("cluster", [PAIR, UNEQUAL])
@pytest.mark.parametrize("timing", ["blocking", "delayed"])
def test_a_method_keeps_its_arrays_in_todays_segments(cluster, timing):
    method = method_of("slowmo", base="crossover", period=3)
    old, new = (job(method, one, cluster, timing=timing) for one in (ONE_SEGMENT, TODAY))
    resumed(train(old, 5), new)
    assert_same_weights(train(old, 5), train(new, 5))


@pytest.mark.parametrize(("layout", "cluster"), [(WITHOUT_C, PAIR), (REORDERED, UNEQUAL)])
def test_arrays_that_cannot_be_moved_start_again_with_a_warning(layout, cluster):
    old, new = (job(method_of("slowmo", period=3), one, cluster) for one in (layout, TODAY))
    with patch.object(messages, "warn") as warning:
        resumed(train(old, 3), new)
    assert "starts its arrays (slow, velocity) again" in warning.call_args[0][1]
    assert_same_weights(old, new)
    assert np.abs(train(new, 60).nodes()[:, 31] - 1.5).max() < 0.01


def test_the_momentum_of_the_first_quasi_global_reaches_todays_addresses():
    old, new = train(job("quasi_global", REORDERED), 3), job("quasi_global")
    resumed(old, new, of_version_1)
    tracked = by_name(REORDERED, old.engines[0].ctx.values.replicas["qg_momentum"])
    for name, momentum in by_name(TODAY, new.values(0, MOMENTUM)).items():
        assert momentum.any()
        np.testing.assert_array_equal(momentum, tracked[name])


def test_rounds_outside_of_a_step_are_taken_over_in_todays_layout():
    old, new = train(job("crossover", WITHOUT_C), 1), job("crossover")
    new.fill(np.full_like(new.nodes(), 7))
    for engine in old.engines:
        engine.defer()
        engine.deferred.now[WEIGHTS].view(np.float32)[...] += 1
    resumed(old, new)
    for engine in (*old.engines, *new.engines):
        engine.commit()
    assert_same_weights(old, new)
    assert set(by_name(TODAY, new.values(0))["c"]) == {7}


def test_the_layout_of_another_model_is_refused():
    old = train(job("crossover", Layout.blocks([A, C])), 1)
    with pytest.raises(CheckpointError, match="differs in its layout"):
        checked(plain_state(old.engines[0]), job("crossover").engines[0], EARLIER)


def of_sparse_version_1(state):
    """As a program has saved it that asked for ``version=1``."""
    state["options"]["version"] = state["state"]["version"] = 1
    del state["state"]["share"], state["state"]["mean_share"]
    return state | {"version": 2, "replicas": {}}


@pytest.mark.parametrize("version", [2, 3])
def test_the_first_sparse_rule_goes_on_as_the_second_with_its_unsent_progress(version):
    old, new = (job(Sparse(20, version=one), timing="delayed") for one in (2, version))
    resumed(train(old, 4), new, of_sparse_version_1)
    assert new.engines[0].state.version == 2
    assert new.engines[0].ctx.values.arrays["residual"].any()
    assert_same_weights(train(old, 4), train(new, 4))


def old_states():
    for method, layout, change in (
        ("ceca", REORDERED, of_version_1),
        ("quasi_global", WITHOUT_C, of_version_1),
        (Sparse(20), TODAY, of_sparse_version_1),
    ):
        timing = "blocking" if method == "quasi_global" else "delayed"
        old = train(job(method, layout, timing=timing), 3)
        yield job(method, timing=timing).engines[0], change(plain_state(old.engines[0]))


def dictionaries(value):
    inner = [
        found for one in value.values() if isinstance(one, dict) for found in dictionaries(one)
    ]
    return [value, *inner] if value else inner


def test_any_damage_to_an_old_state_is_named_or_harmless():
    damages = [None, True, -1, 1.5, "", [], [[]], {}, {"a": 1}, np.zeros(3, np.uint8)]
    for engine, state in old_states():
        assert checked(state, engine, EARLIER).round == 3
        for inside in dictionaries(state):
            whole = dict(inside)
            for key in whole:
                del inside[key]
                for damage in ({}, *({key: one} for one in damages)):
                    inside.update(damage)
                    with suppress(CheckpointError):
                        assert checked(state, engine, EARLIER).round == 3
                inside.update(whole)
