"""Every option of every method either changes something that can be observed, or is named."""

from __future__ import annotations

from functools import cache
from typing import Any

import numpy as np
import pytest
from rows import OPTIMIZERS, ROWS, SEED, SLOTS, losses_at

from gossip_hvd.adapter.effects import Arguments, of_horovod, of_rounds
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.errors import ConfigError, NotFiniteError
from gossip_hvd.methods import (
    METHODS,
    AveragedMomentum,
    Gossip,
    GossipPGA,
    Method,
    Schedule,
)
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology import OnePeerExponential
from gossip_hvd.topology.nodes import Cluster

NODES, STEPS = 4, 6
OTHERS = ("gossip in turns", "gossipgrad gradients", "slowmo over gossip", "schedule of graphs")
EVERY: dict[str, Method] = {name: ROWS[name].method for name in (*METHODS, *OTHERS)} | {
    "staggered": Gossip(OnePeerExponential(stagger=True)),
    "always averaged": GossipPGA("crossover", 1),
    "momentum of local steps": AveragedMomentum(GossipPGA("none", 2)),
    "schedule of means": Schedule({0: "rounded_allreduce", 3: "allreduce"}),
}
AWC = {"timing": "awc"}
OPTIONS = {
    "timing": (AWC, {}),
    "wire_dtype": ({"wire_dtype": "bfloat16"}, {}),
    "wire_dtype 'int8'": ({"wire_dtype": "int8"}, {"wire_dtype": "bfloat16"}),
    "wire_dtype 'int4+int8'": ({"wire_dtype": "int4+int8"}, {"wire_dtype": "int4"}),
    "segments": ({"segments": 1}, {}),
}
"""By the beginning of its warning: the options, and those of the run to compare with."""

every_method = pytest.mark.parametrize("name", EVERY)


def made(kind: Any, name: str, segments: int = 4, dtype: str = "float32", **options: Any) -> Any:
    layout = Layout.equal(
        [Field("w", dtype, 1280, dtype_of(dtype).itemsize, "", (32, 40))], segments
    )
    cluster, method = Cluster.grouped(NODES, 1), EVERY[name].fitted("SGD")
    return kind(cluster, method, layout, seed=SEED, slots=SLOTS, **options)


def gradients(step: int) -> Any:
    return np.random.default_rng(step).normal(size=(NODES, 1280))


@cache
def outcome(name: str, **options: Any) -> tuple[bytes, int]:
    """The weights after some steps, and the bytes that were sent."""
    sim = made(VectorSimulation, name, **options)
    for step in range(STEPS):
        sim.train(
            lambda _, t=step: gradients(t), OPTIMIZERS["SGD"](0.1), 0.1, losses_at(step, NODES)
        )
    return sim.values().tobytes(), int(sim.sent.sum())


def warnings(
    name: str, segments: Any = "blocks", dtype: str = "float32", **options: Any
) -> list[str]:
    return list(of_rounds(EVERY[name], EngineOptions(**options), segments, {dtype}))


def named(word: str, sentences: list[str]) -> int:
    return sum(sentence.startswith(word) for sentence in sentences)


@every_method
def test_defaults_are_quiet(name: str) -> None:
    assert not warnings(name)
    for siblings in (False, True):
        assert not list(of_horovod(EVERY[name], EngineOptions(), Arguments(), siblings=siblings))


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@every_method
@pytest.mark.parametrize("word", OPTIONS)
def test_an_option_changes_weights_or_bytes_or_is_named_once(name: str, word: str) -> None:
    asked, other = OPTIONS[word]
    if word == "timing" and "awc" not in EVERY[name].timings:
        with pytest.raises(ConfigError, match="timing"):
            outcome(name, **asked)
        return
    acts = outcome(name, **asked) != outcome(name, **other)
    assert named(word, warnings(name, **asked)) == (not acts)


@pytest.mark.parametrize("wire", ["bfloat16", "float16", "int8"])
def test_a_model_of_16_bits_is_not_rounded_to_16(wire: str) -> None:
    model = {"name": "crossover", "dtype": "bfloat16"}
    acts = outcome(**model, wire_dtype=wire) != outcome(**model)
    assert named("wire_dtype", warnings(**model, wire_dtype=wire)) == (not acts) == (wire != "int8")


def steps_alone(name: str, **options: Any) -> int:
    """How many steps node 0 takes before it waits for the others, which are late."""
    engine = made(Simulation, name, **options).engines[0]
    engine.learn(0.1)
    engine.loss = 1.0
    for step in range(STEPS + 3):
        for operation in (engine.reduced, engine.before_step, engine.after_step):
            if next(operation() or iter(()), None) is not None:
                return step
    return STEPS + 3


@pytest.mark.parametrize("name", [name for name in EVERY if "awc" in EVERY[name].timings])
def test_staleness_lets_a_node_go_on_or_is_named_once(name: str) -> None:
    if name in ("schedule", "gossip_aga"):  # Their first rounds wait for all nodes.
        acts = outcome(name, staleness=1, **AWC) != outcome(name, **AWC) or name == "gossip_aga"
    else:
        acts = steps_alone(name, staleness=1, **AWC) > steps_alone(name, **AWC)
    assert named("staleness", warnings(name, staleness=1, **AWC)) == (not acts)


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@every_method
def test_auto_has_something_to_choose_or_is_named_once(name: str) -> None:
    """It chooses after a round of gossip, and among the options that have an effect."""
    gossips = outcome(name, wire_dtype="bfloat16") != outcome(name)
    overlaps = "awc" in EVERY[name].timings and outcome(name, **AWC) != outcome(name)
    said = warnings(name, timing="auto", wire_dtype="auto")
    assert named("wire_dtype", said) == (not gossips)
    reduces = EVERY[name].needs.replicated  # It may choose to overlap with backward.
    assert named("timing", said) == (not (reduces or (gossips and overlaps)))


def with_a_nan(name: str, policy: str) -> object:
    sim = made(Simulation, name, nan_policy=policy)
    sim.values(1)[0] = np.nan
    try:
        trained(sim)
    except (ConfigError, NotFiniteError) as error:
        return type(error)
    return sim.nodes().tobytes()


def trained(sim: Simulation, steps: int = 5) -> int:
    """Returns the bytes that rank 0 has sent."""
    sim.board.slowest = 0
    for t in range(steps):
        G = gradients(t)
        sim.train(lambda node, _, G=G: G[node], OPTIMIZERS["SGD"](0.1), 0.1, losses_at(t, NODES))
    return sim.engines[0].ctx.record.bytes_sent


@pytest.mark.parametrize("name", ["none", "allreduce", "decentlam", "local_sgd", "gossip_diloco"])
def test_skipping_nans_changes_the_outcome_or_is_named_once(name: str) -> None:
    acts = with_a_nan(name, "skip") != with_a_nan(name, "raise")
    assert named("nan_policy", warnings(name, nan_policy="skip")) == (not acts)


def compressed(name: str, **options: Any) -> Simulation:
    sim: Simulation = made(Simulation, name, **options)
    for engine in sim.engines:
        engine.rounds.ctx = engine.ctx.recut(fp16=True)
    return sim


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@every_method
def test_fp16_halves_the_bytes_or_is_named_once(name: str) -> None:
    half, whole = trained(compressed(name)), trained(made(Simulation, name))
    said = list(of_horovod(EVERY[name], EngineOptions(), Arguments("fp16"), siblings=False))
    if name == "schedule of means":  # Its first phase has fewer bits anyway.
        assert half < whole
        assert not said
        return
    assert named("compression", said) == (not 0 < 2 * half == whole)
    gossips = outcome(name, wire_dtype="bfloat16") != outcome(name)
    assert any("wire_dtype does, and method='auto'" in sentence for sentence in said) == gossips


@pytest.mark.parametrize("dtype", ["float64", "float32", "bfloat16"])
def test_a_mean_in_fp16_is_equal_on_all_nodes_and_overflows_on_all(dtype: str) -> None:
    sim, G = compressed("allreduce", dtype=dtype), gradients(0)
    G[:, :2] = 0, 1e6
    sim.train(lambda node, _: G[node], lambda _: None)
    found = sim.nodes(GRADIENTS).astype(float)
    np.testing.assert_array_equal(found, [found[0]] * NODES)
    tolerance = 2e-2 if dtype == "bfloat16" else 2e-3
    np.testing.assert_allclose(found[0, 2:], G.mean(0)[2:], atol=tolerance)
    assert found[0, 0] == 0
    assert np.isinf(found[0, 1]) == (dtype != "bfloat16")
