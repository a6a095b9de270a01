"""A merge that also copies for the next round leaves the bits of one that does not."""

from __future__ import annotations

import numpy as np
import pytest
from test_engine import UNEVEN, until_arrived

from gossip_hvd.buffer import loops
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import Crossover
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
    run, names = loops.run, set()
    monkeypatch.setattr(loops, "run", lambda name, *rest: names.add(name) or run(name, *rest))
    compiled = trained(wire_dtype, stream)
    assert "add_twice" in names
    monkeypatch.setattr(loops, "_library", lambda: None)
    assert compiled == trained(wire_dtype, stream)
