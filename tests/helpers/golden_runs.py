"""Short simulated training runs of every method, timing and wire, and digests of their results.

``golden/training.json`` is what this program prints with commit 0f77ad4 on PYTHONPATH, except for
gossip in 8 bits or fewer, whose rounding has changed after release 0.7.0, and for 16-bit weights
after 0.8.0. The program uses only the public ``Simulation``, so it runs with every release. Inputs
are made from integers and the optimizer uses IEEE operations only, so nothing here depends on
NumPy's version or libm.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import METHODS, method_of
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

STEPS, RANKS = 7, ((0, 1), (2,), (3,), (4,))
SLOTS = ("gradients", "momentum", "variance")
WIRES = (None, "bfloat16", "float16", "int8", "int6", "int4", "int4+int8")
TENSORS = (((32, 24), "a"), ((21,), "a"), ((5, 7), "b"))

OPTIONS = {
    **{name: {"period": 3} for name in ("diloco", "gasloc", "gossip_diloco", "gossip_pga")},
    **{name: {"period": 3} for name in ("local_sgd", "noloco", "slowmo")},
    "averaged_momentum": {"optimizer": "Adam"},
    "gossip_aga": {"initial": 2, "warm_up": 2},
    "post_local_sgd": {"period": 2, "switch": 2},
    "schedule": {"phases": {0: "allreduce", 2: "crossover"}},
}
"""So that outer rounds and later phases happen within ``STEPS``."""


class Case(NamedTuple):
    method: str
    timing: str
    wire: str | None
    dtype: str = "float32"
    staleness: int = 0

    def __str__(self):
        return " ".join(map(str, self))


def cases(name: str) -> Iterator[Case]:
    for timing in method_of(name, **OPTIONS.get(name, {})).timings:
        yield from (Case(name, timing, wire) for wire in WIRES)
    if name in ("crossover", "gossip") or name.endswith("allreduce"):
        yield from (Case(name, "backward", wire) for wire in (None, "bfloat16", "int8"))
    if name == "crossover":
        yield from (Case(name, "awc", wire, staleness=1) for wire in (None, "int8"))
    for dtype in ("float64", "bfloat16"):
        if name == "crossover":
            yield from (Case(name, t, w, dtype) for t in ("atc", "awc") for w in WIRES[:4])
        elif name.endswith("allreduce"):
            yield Case(name, "atc", None, dtype)


def noise(size, seed):
    """Multiples of 2⁻¹⁵ in [−1, 1)."""
    words = np.frombuffer(hashlib.shake_128(repr(seed).encode()).digest(2 * size), "<i2")
    return words.astype(np.float32) / np.float32(2**15)


def trained(case: Case) -> Simulation:
    itemsize = {"float32": 4, "float64": 8, "bfloat16": 2}[case.dtype]
    layout = Layout.blocks(
        [
            Field(f"p{i}", case.dtype, int(np.prod(shape)), itemsize, block, shape)
            for i, (shape, block) in enumerate(TENSORS)
        ]
    )
    size = layout.nbytes // itemsize
    used = np.zeros(size, np.float32)
    for field, offset in zip(layout.fields, layout.offsets, strict=True):
        used[offset // itemsize :][: field.size] = 1
    simulation = Simulation(
        Cluster(RANKS),
        method_of(case.method, **OPTIONS.get(case.method, {})),
        layout,
        seed=7,
        slots=SLOTS,
        timing=case.timing,
        staleness=case.staleness,
        wire_dtype=case.wire,
    )
    simulation.fill([used * noise(size, "start")] * len(RANKS))
    for step in range(STEPS):
        rate = 2.0 ** -(2 + step // 4)

        def gradient(node, x, step=step):
            target = noise(size, node) + noise(size, (node, step)) * np.float32(0.25)
            return used * (x.astype(np.float32) - target)

        def optimizer(arrays, rate=rate):
            x, g, m, v = (arrays[slot].astype(np.float32) for slot in ("weights", *SLOTS))
            m, v = np.float32(0.5) * m + g, np.float32(0.75) * v + np.float32(0.25) * g * g
            arrays["momentum"][...], arrays["variance"][...] = m, v
            arrays["weights"][...] = x - np.float32(rate) * m / (np.float32(1) + np.abs(v))

        losses = [(9 + n) / (3 + step) for n in range(4)]
        # Every second prediction is wrong, as after clipping.
        predict = partial(optimizer, rate=rate / (1 + step % 2))
        simulation.train(gradient, optimizer, rate, losses, predict)
    simulation.drain()
    return simulation


def result(case: Case) -> str:
    """A digest of all ranks' values and the bytes that they sent."""
    simulation = trained(case)
    contexts = [getattr(engine, "ctx", None) or engine.seat for engine in simulation.engines]
    sent = [ctx.record.bytes_sent for ctx in contexts]
    digest = hashlib.sha256(repr(sent).encode())
    for rank in range(len(sent)):
        for slot in ("weights", *SLOTS):
            digest.update(simulation.values(rank, slot).tobytes())
    return digest.hexdigest()[:12]


if __name__ == "__main__":
    rows = (f'"{case}": {json.dumps(result(case))}' for name in METHODS for case in cases(name))
    print("{\n" + ",\n".join(rows) + "\n}")
