"""A merge that is prepared, or also copies for the next round, leaves the bits of a plain one."""

from __future__ import annotations

import numpy as np
import pytest
from test_engine import UNEVEN, until_arrived

from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import FieldMemory
from gossip_hvd.compression import modulo
from gossip_hvd.methods import AveragedMomentum, Crossover, GossipGraD, GossipPGA, Method
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE, WEIGHTS
from gossip_hvd.simulate import Simulation

LAYOUT = Layout.blocks([Field(name, "float32", 20_000, 4, name) for name in "abc"])


def trained(wire_dtype: str | None, stream: int) -> bytes:
    random = np.random.default_rng(0)
    made = Simulation(UNEVEN, Crossover(stream=stream), LAYOUT, timing="awc", wire_dtype=wire_dtype)
    made.fill(random.standard_normal((3, LAYOUT.nbytes // 4)).astype(np.float32))
    for step in range(6):
        made.step(lambda node, x: np.multiply(x, 1 + node / 100, out=x))
        if step != 3:
            made.run([until_arrived(engine) for engine in made.engines])
    return made.nodes().tobytes()


@pytest.mark.parametrize("stream", [1, 2])
@pytest.mark.parametrize("wire_dtype", [None, "int8"])
def test_the_bits_are_those_of_numpy(
    wire_dtype: str | None, stream: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, names = mixing.run, set()
    monkeypatch.setattr(mixing, "run", lambda name, *rest: names.add(name) or run(name, *rest))
    mix = modulo.Modulo.mix

    def noted(*arguments, renews):
        names.add(renews and "renews")
        return mix(*arguments, renews=renews)

    monkeypatch.setattr(modulo.Modulo, "mix", noted)
    compiled = trained(wire_dtype, stream)
    assert ("renews" if wire_dtype else "add_twice") in names
    monkeypatch.setattr(mixing, "FEWEST", 1 << 30)  # NumPy takes all shorter arrays.
    monkeypatch.setattr(mixing, "scattered", lambda *_: None)
    monkeypatch.setattr(modulo.Modulo, "can_mix", False)
    assert compiled == trained(wire_dtype, stream)


class Scattered(FieldMemory):
    def load(self, slots): ...

    def save(self, slots): ...


class Asked(Crossover):
    def apply(self, state, arrival, slots):
        super().apply(state, arrival, slots)


@pytest.mark.extended
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("wire_dtype", [None, "int4", "bfloat16"])
def test_padded_fields_have_the_bits_that_a_method_gives_to_their_copies(timing, wire_dtype):
    sizes = [20_001, 301, 7, 0, 20_000, 333]
    layout = Layout.blocks(
        [Field(f"{i}", "float32", n, 4, f"{i // 3}") for i, n in enumerate(sizes)]
    )
    results = []
    for method in (Crossover(), Asked()):
        made = Simulation(UNEVEN, method, layout, timing=timing, wire_dtype=wire_dtype)
        random, fields = np.random.default_rng(0), []
        for engine in made.engines:
            memory = engine.ctx.values.memory = Scattered(layout)
            memory.fields[WEIGHTS] = [np.zeros(4 * n, np.uint8) for n in sizes]
            fields += [field.view(np.float32) for field in memory.fields[WEIGHTS]]
        for _ in range(4):
            for field in fields:
                field += random.random(field.size, np.float32)
            made.step()
            made.run([until_arrived(engine) for engine in made.engines])
        results.append(np.concatenate(fields).tobytes())
    assert results[0] == results[1]


class Positive(Crossover):
    def apply(self, state, arrival, slots):
        super().apply(state, arrival, slots)
        np.maximum(slots[WEIGHTS], 0, out=slots[WEIGHTS])


def test_a_method_that_mixes_by_itself_is_asked_whatever_it_inherits() -> None:
    class Inheriting(Positive):
        needs = Crossover.needs

    made = Simulation.of_vector(2, Inheriting())
    made.fill([[-8], [2]])
    made.step()
    assert made.nodes()[:, 0].tolist() == [0, 0]


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize(
    ("method", "slot"),
    [
        (GossipGraD(optimizer="Adam"), VARIANCE),
        (AveragedMomentum("crossover", optimizer="Adam"), VARIANCE),
        (GossipPGA(Positive(), period=9), WEIGHTS),
    ],
)
def test_a_bound_holds_whenever_the_message_arrives(method: Method, slot: str, early: bool) -> None:
    made = Simulation.of_vector(2, method, timing="awc", slots=(MOMENTUM, VARIANCE))
    made.fill([[8], [0]], slot)
    made.step()
    if early:
        made.run([until_arrived(engine) for engine in made.engines])
    made.fill([[1], [1]], slot)
    made.drain()
    assert made.nodes(slot)[:, 0].tolist() == [0, 5]
