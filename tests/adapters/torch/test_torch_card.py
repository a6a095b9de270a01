"""Rounds on a card give the values of the CPU; a machine without one has ``gpu.stand_in``."""

from __future__ import annotations

import json
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from gpu.stand_in import a_card
from installed import needs
from launch import launch
from rows import CASES, ROWS, SLOTS, cases_on
from torch.utils._python_dispatch import TorchDispatchMode

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.engine.choice import Choice
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.on_card import suits_a_card
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.tuner import AutoTuner
from gossip_hvd.errors import NotFiniteError, PlanError
from gossip_hvd.methods import METHODS, Crossover, Gossip, Method, Sparse, method_of
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.torch.training.card import CardMemory, memory_for
from gossip_hvd.torch.training.tensor_memory import field_of

SIZES = (3, 16, 0, 17_000, 5)
CPU = torch.device("cpu")
COVERING = sorted({*cases_on(4, 0), *(case for case in CASES if case[0] in METHODS)})
"""Every row, and every method with every timing."""


class Nodes:
    """Simulated ranks whose slots are tensors; the last weight has gaps."""

    def __init__(
        self,
        device: torch.device,
        method: Method,
        timing: str,
        *,
        dtype: torch.dtype = torch.float32,
        node_size: int = 2,
        staleness: int = 0,
        **options: Any,
    ) -> None:
        cluster = Cluster.grouped(3 * node_size + 1, node_size)
        fields = [field_of(f"p{n}", torch.empty(n, dtype=dtype)) for n in SIZES]
        self.sim = sim = Simulation(cluster, method, Layout.equal(fields, 2), timing=timing)
        sim.board.slowest = 1
        self.slots: list[dict[str, list[torch.Tensor]]] = []
        for rank, engine in enumerate(sim.engines):
            slots = {
                slot: [torch.zeros(n, dtype=dtype, device=device) for n in SIZES]
                for slot in (WEIGHTS, *SLOTS)
            }
            slots[WEIGHTS][-1] = slots[WEIGHTS][-1].repeat(2)[::2]
            for weight, gradient in zip(slots[WEIGHTS], slots[GRADIENTS], strict=True):
                weight.grad = gradient

            def history(slot: str, weight: torch.Tensor, slots: Any = slots) -> torch.Tensor:
                return slots[slot][SIZES.index(len(weight))]

            memory = memory_for(method, sim.layout, slots[WEIGHTS], SLOTS, history)
            ctx = RankContext(cluster, rank, sim.layout, engine.ctx.wire, memory, **options)
            sim.engines[rank] = Engine(ctx, method, timing=timing, staleness=staleness)
            self.slots.append(slots)

    def train(self, steps: int = 5, skipped: int = -1) -> torch.Tensor:
        """Move all slots at random in each step; node 0 leaves one out."""
        engines = self.sim.engines
        for step in range(steps):
            for engine in engines:
                engine.learn(0.1)
                engine.loss = 1.0
            self.sim.run([ops for engine in engines if (ops := engine.reduced()) is not None])
            for engine, slots in zip(engines, self.slots, strict=True):
                if (step, engine.ctx.node) == (skipped, 0):
                    engine.defer()
                    continue
                engine.commit()
                engine.before_step()
                random = torch.Generator().manual_seed(100 * step + engine.ctx.node)
                for tensor in (tensor for slot in slots.values() for tensor in slot):
                    tensor += torch.rand(len(tensor), generator=random).to(tensor)
            self.sim.run([engine.after_step() for engine in engines])
        self.sim.drain()
        rows = [torch.cat([t for slot in slots.values() for t in slot]) for slots in self.slots]
        return torch.stack(rows).cpu()


def assert_as_on_the_cpu(method: Method, timing: str, within: float = 1e-6, **how: Any) -> None:
    expected = Nodes(CPU, method, timing, **how).train(skipped=2)
    with a_card() as device:
        nodes = Nodes(device, method, timing, **how)
    assert nodes.sim.engines[0].ctx.values.card is not None
    found = nodes.train(skipped=2)
    assert torch.equal(found[0], found[1]), "the ranks of a node differ"
    torch.testing.assert_close(found, expected, rtol=within, atol=within)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
def test_sparse_sums_have_the_bits_of_the_cpu(dtype: torch.dtype) -> None:
    assert_as_on_the_cpu(Sparse(100), "awc", 0, dtype=dtype)


def test_only_sparse_messages_reach_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    with a_card() as device:
        nodes = Nodes(device, Sparse(100), "awc", node_size=1)
    nodes.train(1)
    for name in ("read", "write", "fetch", "upload", "download"):
        monkeypatch.setattr(CardMemory, name, None)
    nodes.train(3)
    monkeypatch.undo()
    first, *others = (engine.ctx.values.arrays["shared"] for engine in nodes.sim.engines)
    assert first.any()
    assert all(np.array_equal(first, other) for other in others)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "timing"), [c for c in COVERING if suits_a_card(ROWS[c[0]].method)]
)
def test_every_method_that_suits_a_card(name: str, timing: str) -> None:
    assert_as_on_the_cpu(ROWS[name].method, timing)


@pytest.mark.slow
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize(
    "how",
    [
        {"wire_dtype": "bfloat16"},
        {"wire_dtype": "float16"},
        {"wire_dtype": "int8"},
        {"dtype": torch.bfloat16, "within": 2e-2},
        {"dtype": torch.float64, "within": 1e-14},
        {"dtype": torch.complex64},
        {"nan_policy": "skip"},
    ],
    ids=lambda how: f"{next(iter(how.values()))}",
)
def test_every_wire_and_dtype(how: dict[str, Any], timing: str) -> None:
    assert_as_on_the_cpu(Gossip("ring"), timing, **how)


def test_stale_rounds() -> None:
    assert_as_on_the_cpu(Crossover(), "awc", staleness=1)


@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("name", ["crossover", "gossip"])
def test_the_host_mixes_nothing(name: str, timing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for call in ("read", "write"):
        monkeypatch.setattr(CardMemory, call, lambda *_: pytest.fail("the host took a cell"))
    with a_card() as device:
        Nodes(device, method_of(name), timing, node_size=1).train(2)


@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize(
    ("value", "error", "words"),
    [
        (torch.nan, NotFiniteError, "values of node 2 are not finite"),
        (-torch.inf, NotFiniteError, "values of node 2 are not finite"),
        (-7e4, PlanError, r"\(node 2\).*too large for wire_dtype='float16'"),
    ],
)
def test_bad_values_are_named(value: float, error: Any, words: str, timing: str) -> None:
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, node_size=1, wire_dtype="float16")
    nodes.slots[2][WEIGHTS][1][7] = value
    with pytest.raises(error, match=words):
        nodes.train(1)


@pytest.mark.parametrize(("timing", "wire"), [("awc", None), ("atc", "bfloat16")])
def test_an_infinity_that_all_nodes_have_stays(timing: str, wire: str | None) -> None:
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, wire_dtype=wire, nan_policy="ignore")
    for slots in nodes.slots:
        slots[WEIGHTS][0][0] = -torch.inf
    assert nodes.train(2)[:, 0].isneginf().all()


@pytest.mark.skipif(torch.cuda.is_available(), reason="only the stand-in's work can move a clock")
def test_auto_counts_queued_work_as_computation() -> None:
    with a_card() as device:
        nodes = Nodes(device, Crossover(), "atc", node_size=1)
    ctx, seconds = nodes.sim.engines[0].ctx, []
    tuner = AutoTuner(Crossover(), Choice("auto", "auto"), print, lambda: sum(seconds))
    engine = Engine(ctx, Crossover(), tuner=tuner)
    nodes.sim.engines[0] = engine
    ctx.values.card._streams.here(lambda: seconds.append(1.0))
    nodes.train(1)
    assert tuner._measured(engine.rounds)[:2] == (1.0, 0.0)


class Allocations(TorchDispatchMode):
    """Counts the most bytes that new tensors have at the same time."""

    now = most = 0

    def __torch_dispatch__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and function._schema.returns[0].alias_info is None:
            self._count(result.nbytes)
            weakref.finalize(result.untyped_storage(), self._count, -result.nbytes)
        return result

    def _count(self, nbytes: int) -> None:
        self.now += nbytes
        self.most = max(self.most, self.now)


@needs("torch", "2.2", "a weak reference to a storage")
@pytest.mark.parametrize(
    ("dtype", "wire"),
    [("float32", None), ("float32", "bfloat16"), ("float32", "float32"), ("bfloat16", None)],
)
def test_mixing_takes_one_more_cell_at_most(dtype: str, wire: str | None) -> None:
    with a_card() as device:
        x = torch.ones(1 << 16, dtype=getattr(torch, dtype), device=device)
        memory = memory_for(Crossover(), Layout.equal([field_of("x", x)], 1), [x], (), None)
    cell, sent = Chunk(0, 0, 0, x.nbytes, dtype), np.empty(len(x), dtype_of(wire or dtype))
    with Allocations() as allocations:
        memory.fetch(WEIGHTS, cell, sent, late=False)()
        peak = memory.mix(WEIGHTS, cell, sent if wire else None, [(0.25, sent + sent)] * 3)
        assert peak() == 1.75
    assert 0 < allocations.most <= cell.nbytes


@pytest.mark.slow
@needs("torch", "2.4", "torch.get_device_module")
def test_the_program_of_make_test_gpu(tmp_path: Path) -> None:
    given = "--ranks", "2", "--out", f"{tmp_path}"
    outcome = launch("import gpu.__main__", 1, *given, launcher="python", limit=300)
    assert outcome.code == 0, outcome.text
    assert "30 passed, 0 failed" in outcome.out or torch.cuda.is_available()
    for timing in ("atc", "awc"):
        events = json.loads((tmp_path / f"trace-{timing}.json").read_text())["traceEvents"]
        assert "aten::linalg_vector_norm" in {event["name"] for event in events}, (
            "not a card's path"
        )
