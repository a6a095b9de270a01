"""Rounds on a GPU give the values of the CPU; a machine without one has ``gpu.stand_in``."""

from __future__ import annotations

import itertools
import json
import weakref
from collections import deque
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from gpu.stand_in import a_card, device_runs, offloading
from installed import needs
from launch import launch
from rows import CASES, ROWS, SLOTS, cases_on
from torch.utils._python_dispatch import TorchDispatchMode

from gossip_hvd.anywhere.ddp import torchrun
from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.tuner import AutoOptions, Tuner
from gossip_hvd.buffer import device as devices
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.sparse import TopK
from gossip_hvd.engine.arithmetic.device_stage import runs_on_device
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flights.flight_state import FlightState
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.update import Update
from gossip_hvd.errors import NotFiniteError, PlanError
from gossip_hvd.methods import (
    METHODS,
    SGP,
    Crossover,
    Gossip,
    GossipPGA,
    Method,
    RoundedAllReduce,
    Sparse,
    method_of,
)
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.device.device_memory import DeviceMemory, memory_for
from gossip_hvd.torch.core.device.tensor_memory import field_of
from gossip_hvd.torch.core.device.top_k import DeviceTopK
from gossip_hvd.torch.core.groups import subgroups
from gossip_hvd.torch.core.reduction import gradients
from gossip_hvd.torch.core.reduction.reduction import NodeReduction

SIZES = (3, 16, 0, 17_000, 5)
CPU = torch.device("cpu")
COVERING = sorted({*cases_on(4, 0), *(case for case in CASES if case[0] in METHODS)})
"""Every row, and every method with every timing."""

MIXES = {"atc": ("fetch", "mix"), "awc": ("fetch", "difference", "add")}
"""What a GPU does in a round of gossip, by timing."""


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
        fields[3] = replace(fields[3], shape=(170, 100))  # An all-reduce quantizes no vector.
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


def assert_as_on_the_cpu(method: Method, timing: str, within: float = 0, **how: Any) -> None:
    expected = Nodes(CPU, method, timing, **how).train(skipped=2)
    with a_card() as device:
        nodes = Nodes(device, method, timing, **how)
    assert nodes.sim.engines[0].ctx.values.device is not None
    found = nodes.train(skipped=2)
    assert torch.equal(found[0], found[1]), "the ranks of a node differ"
    torch.testing.assert_close(found, expected, rtol=within, atol=within)


@pytest.mark.extended
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
def test_sparse_sums_have_the_bits_of_the_cpu(dtype: torch.dtype) -> None:
    with device_runs("encode", "summed", of=DeviceTopK):
        assert_as_on_the_cpu(Sparse(100), "awc", 0, dtype=dtype)


@pytest.mark.extended
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_no_bit_depends_on_where_the_arrays_are(dtype: torch.dtype, monkeypatch: Any) -> None:
    """With a lead, a skipped step and a merge; the ranks of a node differ in their room."""

    def trained(rooms: list[int]) -> tuple[list[bytes], int]:
        with a_card() as device:
            nodes = Nodes(device, Sparse(100, lead=2.0), "awc", dtype=dtype)
        engines, size = nodes.sim.engines, nodes.sim.layout.nbytes
        copies = itertools.cycle(rooms)
        monkeypatch.setattr(DeviceMemory, "spare_bytes", lambda *_: next(copies) * size)
        nodes.train(4, skipped=2)
        nodes.sim.run([engine.average() for engine in engines])
        found = [nodes.train(2).view(torch.uint8).numpy()]
        values = [engine.ctx.values for engine in engines]
        on_gpu = sum(one._bytes_placed > 0 for one in values)
        found += [array for one in values for array in (one.arrays | one.replicas).values()]
        assert all(array.any() for array in found)
        return [array.tobytes() for array in found], on_gpu

    monkeypatch.setattr(devices, "BATCH", 5000)
    expected, on_gpu = trained([3])
    assert on_gpu == 7
    assert trained([0]) == (expected, 0)
    assert trained([0, 3, 1])[0] == expected


def test_only_sparse_messages_reach_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    with a_card() as device:
        nodes = Nodes(device, Sparse(100), "awc", node_size=1)
    nodes.train(2)  # The arrays move to the GPU in the second step.
    for name in ("read", "write", "fetch", "upload", "download"):
        monkeypatch.setattr(DeviceMemory, name, None)
    with device_runs("encode", "summed", of=DeviceTopK):
        nodes.train(3)
    monkeypatch.undo()
    for name in ("upload", "download"):  # A skipped step copies the weights, but not the arrays.
        monkeypatch.setattr(DeviceMemory, name, None)
    nodes.train(3, skipped=1)
    monkeypatch.undo()
    first, *others = (engine.ctx.values.arrays["shared"] for engine in nodes.sim.engines)
    assert first.any()
    assert all(np.array_equal(first, other) for other in others)


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "timing"), [c for c in COVERING if runs_on_device(ROWS[c[0]].method)]
)
def test_every_method_that_runs_on_device(name: str, timing: str) -> None:
    assert_as_on_the_cpu(ROWS[name].method, timing)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize(
    "how",
    [
        {"wire_dtype": "bfloat16"},
        {"wire_dtype": "float16"},
        {"wire_dtype": "int8"},
        {"dtype": torch.bfloat16},
        {"dtype": torch.float64},
        {"dtype": torch.complex64},
        {"nan_policy": "skip"},
    ],
    ids=lambda how: f"{next(iter(how.values()))}",
)
def test_every_wire_and_dtype(how: dict[str, Any], timing: str) -> None:
    on_the_host = "nan_policy" in how  # It mixes where a node may have to be left out.
    with device_runs(*["fetch"] if on_the_host else MIXES[timing]):
        assert_as_on_the_cpu(Gossip("ring"), timing, **how)


@needs("triton", "3.6", "a kernel")
@pytest.mark.parametrize(("timing", "wire"), [("awc", None), ("atc", "bfloat16")])
@pytest.mark.parametrize("has_room", [True, False])
def test_what_was_sent_stays_on_a_gpu_with_room(timing: str, wire: Any, has_room: bool) -> None:
    how = {"node_size": 1, "wire_dtype": wire}
    on_cpu = Nodes(CPU, Crossover(), timing, **how)
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, **how)
    assert torch.equal(nodes.train(2), on_cpu.train(2))
    joined, kept = DeviceMemory._joined, []

    def noting(memory: DeviceMemory, sent: Any) -> torch.Tensor:
        kept.extend(weakref.ref(one) for one in sent if torch.is_tensor(one))
        assert {*map(torch.is_tensor, sent)} == {has_room}
        return joined(memory, sent)

    with offloading(not has_room), mock.patch.object(DeviceMemory, "_joined", noting):
        assert torch.equal(nodes.train(2), on_cpu.train(2))
    assert bool(kept) == has_room
    assert not any(one() is not None for one in kept)


def test_stale_rounds() -> None:
    with device_runs(*MIXES["awc"]):
        assert_as_on_the_cpu(Crossover(), "awc", staleness=1)


@needs("triton", "3.6", "a kernel")
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize("name", ["crossover", "gossip", "sgp"])
def test_the_host_mixes_nothing(name: str, timing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for call in ("read", "write"):
        monkeypatch.setattr(DeviceMemory, call, lambda *_: pytest.fail("the host took a cell"))
    with a_card() as device, device_runs(*MIXES[timing]):
        Nodes(device, method_of(name), timing, node_size=1).train(2)


@needs("triton", "3.6", "a kernel")
@pytest.mark.extended(except_rows="None")
@pytest.mark.parametrize(
    ("timing", "wire", "dtype"),
    [
        ("awc", None, "float16"),
        ("atc", "bfloat16", "float32"),
        ("awc", "int4", "bfloat16"),
    ],
)
def test_unequal_masses_and_their_mean_stay_on_the_gpu(
    timing: str, wire: str | None, dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some nodes receive nothing in a round, and some from several peers."""
    made = GossipPGA(SGP("random_push"), 4), timing
    how = {"node_size": 1, "wire_dtype": wire, "dtype": getattr(torch, dtype)}
    expected = Nodes(CPU, *made, **how).train(4)
    for call in ("read", "write"):
        monkeypatch.setattr(DeviceMemory, call, None)
    with a_card() as device, device_runs("scale", "extend_step", "mean", "store"):
        assert torch.equal(Nodes(device, *made, **how).train(4), expected)


def test_a_subclass_of_sgp_with_its_own_hook_gets_arrays_of_the_host() -> None:
    class Clipped(SGP):
        def after_step(self, state: Any, number: int, parts: Any) -> None:
            np.clip(parts[0][WEIGHTS], -1, 1, out=parts[0][WEIGHTS])

    assert runs_on_device(GossipPGA(SGP()))
    assert not any(map(runs_on_device, (Clipped(), GossipPGA(Clipped()))))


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
    finds_it = "fetch" if error is PlanError else MIXES[timing][1]
    with device_runs(finds_it), pytest.raises(error, match=words):
        nodes.train(1)


@pytest.mark.parametrize(("timing", "wire"), [("awc", None), ("atc", "bfloat16")])
def test_an_infinity_that_all_nodes_have_stays(timing: str, wire: str | None) -> None:
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, wire_dtype=wire, nan_policy="ignore")
    for slots in nodes.slots:
        slots[WEIGHTS][0][0] = -torch.inf
    with device_runs(*MIXES[timing]):
        assert nodes.train(2)[:, 0].isneginf().all()


@pytest.mark.skipif(torch.cuda.is_available(), reason="only the stand-in's work can move a clock")
def test_auto_counts_queued_work_as_computation() -> None:
    with a_card() as device:
        nodes = Nodes(device, Crossover(), "atc", node_size=1)
    ctx, seconds = nodes.sim.engines[0].ctx, []
    auto = AutoOptions(Crossover(), ExchangeConfig("auto", "auto"), print)
    tuner = Tuner(auto, timer=RoundTimer(lambda: sum(seconds)))
    engine = Engine(ctx, Crossover(), tuner=tuner)
    nodes.sim.engines[0] = engine
    tuner._rounds_to_review = 2
    ctx.values.device.streams.here(lambda: seconds.append(1.0))
    nodes.train(1)
    assert tuner.timer.times[-1][:2] == (1.0, 0.0)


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


@pytest.mark.release
@needs("torch", "2.2", "a weak reference to a storage")
@pytest.mark.parametrize(
    ("method", "timing", "how", "per_value"),
    [
        (Crossover(), "atc", {}, 12),
        (Gossip("ring"), "atc", {"wire_dtype": "bfloat16"}, 20),
        (Sparse(), "awc", {}, 40),
    ],
)
def test_scratch_memory_is_bounded_by_a_batch(
    method: Method, timing: str, how: dict[str, Any], per_value: int, monkeypatch: Any
) -> None:
    monkeypatch.setattr(devices, "BATCH", 1 << 14)
    monkeypatch.setitem(globals(), "SIZES", (3, 16, 1 << 18, 17_000, 5))
    monkeypatch.setenv("GOSSIP_HVD_OFFLOAD", "auto" if method.needs.shared else "always")
    with a_card() as device:
        nodes = Nodes(device, method, timing, node_size=1, largest=1 << 13, **how)
    nodes.train(2)
    streams, allocations = nodes.sim.engines[0].ctx.values.device.streams, Allocations()
    queue = streams.here

    def counted(work: Any) -> Any:
        with allocations:
            return work()

    streams.here = lambda work: queue(lambda: counted(work))
    nodes.train(1)
    assert 2 * devices.BATCH <= allocations.most <= per_value * devices.BATCH


@pytest.mark.parametrize("kept", [1, 120, 700, 4096])
def test_a_gpu_writes_and_reads_the_hosts_sparse_messages(kept: int) -> None:
    codec, sizes = TopK(kept), (2 * 4096 + 48, 16, 4 * 4096)
    chunks = [np.random.default_rng(n).normal(size=n).astype(np.float32) for n in sizes]
    blocks = chunks[2].reshape(4, -1)
    blocks[0], blocks[1, 7:], blocks[2] = 0, 0, np.sign(blocks[2])
    blocks[3, 5] = np.inf
    expected = [np.empty(codec.nbytes(n), np.uint8) for n in sizes]
    for chunk, message in zip(chunks, expected, strict=True):
        codec.encode(chunk, message, Side())

    def flat(parts: list[Any]) -> Any:
        return np.concatenate([parts[0][:8192], parts[2], parts[0][8192:], parts[1]])

    with a_card(holds_a_model=False) as device:
        there = DeviceTopK(codec, sizes, lambda a: torch.tensor(np.concatenate(a), device=device))
    encoded = there.encode(torch.tensor(flat(chunks), device=device))
    values = there.decode(expected).cpu()  # It also waits for the copy.
    found = [np.empty_like(message) for message in expected]
    assert there.write(encoded, found) == (np.inf, 8192 + 3 * 4096 + 5)
    assert all(map(np.array_equal, found[:2], expected))
    sides = [Side(out=np.empty_like(chunk)) for chunk in chunks]
    for messages in (expected, found):  # The codes of a block that is not finite may differ.
        np.testing.assert_array_equal(values, flat([*map(codec.decode, messages, sides)]))


def test_a_gpu_names_the_weights_that_have_diverged() -> None:
    with a_card() as device:
        nodes = Nodes(device, Sparse(100, turns=1), "awc", node_size=1)
    nodes.train(1)
    nodes.slots[2][WEIGHTS][3][9000] = 1e13  # The sample that looks for edits misses it.
    with (
        device_runs("codec"),
        pytest.raises(NotFiniteError, match=r"node 2.*'p17000' of this node"),
    ):
        nodes.train(1)


def test_nodes_with_and_without_a_gpu_share_one_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "BATCH", 5000)
    with a_card() as device:
        streams = [cuda.streams_of(device), None] * 2
        with mock.patch.object(cuda, "streams_of", side_effect=streams):
            nodes = Nodes(device, Sparse(100), "awc", node_size=1)
    with device_runs("encode", "summed", of=DeviceTopK):
        nodes.train(7, skipped=3)
    values = [engine.ctx.values for engine in nodes.sim.engines]
    assert [one.device is None for one in values] == [False, True] * 2
    assert values[0].arrays["shared"].any()
    assert len({one.arrays["shared"].tobytes() for one in values}) == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "timing"), [(Crossover(), "atc"), (Crossover(), "awc"), (RoundedAllReduce(), "atc")]
)
def test_several_batches(method: Method, timing: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(devices, "BATCH", 3000)
    with device_runs(*MIXES[timing] if isinstance(method, Crossover) else ()):
        assert_as_on_the_cpu(method, timing, largest=1 << 12)


def test_whole_replicas_are_computed_as_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    def work(slots: Any) -> None:
        slots["kept"] += slots[WEIGHTS]
        slots[WEIGHTS] += 1

    def computed(nodes: Nodes) -> tuple[bytes, list[float]]:
        values = nodes.sim.engines[0].ctx.values
        values.replicas["kept"] = np.zeros(nodes.sim.layout.nbytes, np.uint8)
        for _ in range(3):
            values.compute_whole(work)
        return values.replicas["kept"].tobytes(), torch.cat(nodes.slots[0][WEIGHTS]).tolist()

    monkeypatch.setattr(devices, "BATCH", 3000)
    expected = computed(Nodes(CPU, Crossover(), "atc"))
    with a_card() as device:
        assert computed(Nodes(device, Crossover(), "atc")) == expected
    assert set(expected[1]) == {3.0}
    assert np.frombuffer(expected[0], np.float32).sum() == 3 * sum(SIZES)


def test_a_copy_of_the_gradients_stays_on_the_gpu_until_it_is_read(monkeypatch: Any) -> None:
    monkeypatch.setattr(devices, "BATCH", 3000)
    with a_card() as device:
        nodes = Nodes(device, METHODS["allreduce"](), "atc")
    nodes.train(2)
    engine = nodes.sim.engines[0]
    values, nbytes = engine.ctx.values, engine.layout.nbytes
    before, copied, after = (np.zeros(nbytes, np.uint8) for _ in range(3))
    values.memory.read(GRADIENTS, 0, nbytes, before)
    with mock.patch.object(DeviceMemory, "fetch", None):
        snapshot = values.snapshot_in_place(GRADIENTS)
    values.memory.write(GRADIENTS, 0, nbytes, np.zeros_like(before))
    snapshot.read(copied)
    values.memory.read(GRADIENTS, 0, nbytes, after)
    assert (before.any(), after.any()) == (True, False)
    snapshot.restore()
    values.memory.read(GRADIENTS, 0, nbytes, after)
    assert before.tobytes() == copied.tobytes() == after.tobytes()


def test_a_sparse_round_is_completed_on_the_gpu_with_the_result_of_another_node() -> None:
    def trained(*, supplied: bool) -> torch.Tensor:
        with a_card() as device:
            nodes = Nodes(device, Sparse(100, turns=1), "awc", node_size=1)
        engines = nodes.sim.engines
        nodes.sim.drain, drain = lambda: None, nodes.sim.drain
        nodes.train(1)
        lacking, *others = (Update(e.rounds.flying[0], e.rounds.progress) for e in engines)
        if supplied:
            nodes.sim.run([one.wait_for_messages() for one in (lacking, *others)])
            flight, result = engines[0].rounds.flying[0], others[0].copy_result()(0)
            for state in flight.stages[-1].states:
                for _, message in state.received:
                    message[...], state.missing = 0, 1
            flight.state = FlightState.IN_TRANSIT
            assert lacking.sizes_from(1) == {1: result.nbytes}
            lacking.supply({1: result})
        with device_runs("summed", of=DeviceTopK):
            drain()
        return torch.cat(nodes.slots[0][WEIGHTS]).cpu()

    assert torch.equal(trained(supplied=True), trained(supplied=False))


@pytest.mark.parametrize("method", [Crossover(), Sparse(100)], ids=["crossover", "sparse"])
def test_training_goes_on_after_rounds_in_inference_mode(method: Method) -> None:
    with a_card() as device:
        nodes, plain = (Nodes(device, method, "awc", node_size=1) for _ in range(2))
    with torch.inference_mode():
        nodes.train(1)
    plain.train(1)
    assert torch.equal(nodes.train(1), plain.train(1))


SKIPS_BEFORE_A_COLLECTIVE = """
from unittest import mock
import torch, torch.distributed as dist
from gossip_hvd.torch import ddp
from gpu import values
from gpu.stand_in import a_card

dist.init_process_group("gloo")
# Ranks that use NCCL may not reach each other by gloo, so their addresses go through the store.
with mock.patch.multiple(dist, new_group=None, all_gather=None, all_gather_object=None):
    ddp.init(node_size=1)
api, rank = values.Attach(), dist.get_rank()

def trained(options, blocks):
    model, optimizer = values.made(values.Case(options), values.CPU, api)
    torch.manual_seed(rank)
    for step in range(4):
        model(torch.randn(8, 3, 8, 8)).square().mean().backward()
        if (step, rank) != (2, 0):
            optimizer.step()
        elif blocks:
            made[-1].compute.blocked = True
        optimizer.zero_grad()
        if blocks:
            made[-1].compute.blocked = False
    optimizer.gossip.drain()
    return torch.cat([p.detach().flatten() for p in model.parameters()])

for options in ({}, {"timing": "blocking"}, {"timing": "delayed"}, {"recipe": "sparse"}):
    expected = trained(options, False)
    with a_card():
        from gossip_hvd.torch.core.device import cuda
        made, streams = [], cuda.streams_of
        cuda.streams_of = lambda device: made.append(streams(device)) or made[-1]
        torch.testing.assert_close(trained(options, True), expected, rtol=0, atol=1e-4)
ddp.shutdown()
"""


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.skipif(torch.cuda.is_available(), reason="make test-gpu has this case with NCCL")
def test_a_skipped_step_does_not_wait_for_the_compute_stream() -> None:
    outcome = launch(SKIPS_BEFORE_A_COLLECTIVE, 2, launcher="torchrun", limit=200)
    assert outcome.code == 0, outcome.text


@pytest.mark.skipif(torch.cuda.is_available(), reason="only the stand-in's work is lazy")
@pytest.mark.parametrize("edited", [False, True])
def test_a_skipped_step_sees_earlier_work_and_later_edits(edited: bool) -> None:
    with a_card() as device:
        nodes = Nodes(device, Crossover(), "atc", node_size=1)
    memory, weight = nodes.sim.engines[0].ctx.values.device, nodes.slots[0][WEIGHTS][0]
    memory.streams.here(lambda: weight.data.fill_(1))
    memory.reduced()
    memory.streams.here(lambda: weight.data.fill_(2))
    if edited:
        weight.add_(0)  # On a GPU the version changes at once, and the values later.
    with memory.skipped_step():
        memory.read(WEIGHTS, 0, 4, out := np.empty(4, np.uint8))
    assert out.view(np.float32) == 1 + edited


@pytest.mark.parametrize("nccl", [True, False])
def test_nccl_buckets_are_collected_without_the_host(nccl: bool, monkeypatch: Any) -> None:
    ordered, collected = [], []
    backend = SimpleNamespace(
        poll=lambda _: False, synchronize=ordered.append, orders_streams=lambda _: nccl
    )
    monkeypatch.setattr(gradients, "horovod", backend)
    monkeypatch.setattr("gossip_hvd.torch.core.operations.backend.horovod", backend)
    monkeypatch.setattr(gradients, "watched", mock.Mock(side_effect=TimeoutError("rank 1")))
    operations = mock.Mock(under_way=deque(), is_in_place=lambda _: False, host=None)
    operations.collect = lambda one: collected.append(one.wait(None))
    reduction = mock.Mock(_operations=operations)
    for bucket in range(3):
        operations.under_way.append(gradients.Launched(bucket, [], [(torch.ones(1), None)]))
        NodeReduction._announce(reduction, wait=False)
        assert ordered == [*range(bucket * nccl)]
        assert len(collected) == reduction._listener().ready.call_count == bucket * nccl
    with pytest.raises(TimeoutError, match="rank 1"):  # The last wait has a time limit.
        NodeReduction._announce(reduction, wait=True)


@pytest.mark.parametrize(
    ("named", "chosen", "backend"),
    [
        ("nccl", None, "cpu:gloo,cuda:nccl"),
        ("undefined", None, "cpu:gloo,cuda:nccl"),
        ("undefined", "cuda:nccl", "cpu:gloo,cuda:nccl"),
        ("cpu:gloo,cuda:nccl", None, "cpu:gloo,cuda:nccl"),
        ("gloo", None, "gloo"),
        ("xccl", None, "cpu:gloo,xpu:xccl"),
        ("undefined", "xpu:xccl", "cpu:gloo,xpu:xccl"),
    ],
)
def test_a_node_of_gpus_can_also_reduce_tensors_of_the_cpu(
    named: str, chosen: str | None, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After ``init_process_group()`` PyTorch has chosen a backend; old versions do not tell it."""
    if named == "xccl" and not hasattr(torch.distributed.Backend, "XCCL"):
        pytest.skip("this PyTorch has no backend for Intel's GPUs")
    dist = mock.Mock(get_backend=lambda: named, get_rank=lambda: 0)
    dist.group.WORLD = SimpleNamespace()  # It tells no timeout.
    dist.get_backend_config = chosen and (lambda: chosen)
    monkeypatch.setattr(torchrun, "dist", dist)
    monkeypatch.setattr(subgroups, "dist", dist)
    monkeypatch.setattr(subgroups, "group_is_node", lambda: False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    torchrun.own_set([(0, 1)])
    dist.new_group.assert_called_once_with([0, 1], backend=backend)


INHERITS_THE_TIMEOUT = """
from datetime import timedelta
import torch, torch.distributed as dist
from gossip_hvd.job import session
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.operations import compat

dist.init_process_group("gloo", timeout=timedelta(hours=3))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
ddp.attach(model, torch.optim.SGD(model.parameters(), 0.01))
groups = [session.current().process_sets["torch"].group]
groups += [ddp.node_mesh("cpu").get_group()] if compat.HAS_FSDP2 else []
for group in groups:
    assert group is not dist.group.WORLD
    assert group._get_backend(torch.device("cpu")).options._timeout == timedelta(hours=3)
ddp.shutdown()
"""


@pytest.mark.release
@pytest.mark.slow
def test_the_groups_of_a_node_have_the_timeout_of_the_programs_group() -> None:
    outcome = launch(INHERITS_THE_TIMEOUT, 2, launcher="torchrun", limit=120)
    assert outcome.code == 0, outcome.text


def test_a_gpu_has_a_name_before_it_has_a_uuid(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(name="A"))

    def name(visible: str, index: int) -> str:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        return cuda.name_of(torch.device("cuda", index))

    assert name("", 1) == name("3,1", 1) == name("1", 0) != name("3,1", 0)


@pytest.mark.release
@pytest.mark.slow
@needs("torch", "2.4", "torch.amp.GradScaler on the CPU, and Module.compile")
def test_the_program_of_make_test_gpu(tmp_path: Path) -> None:
    parts = "attach", "times", "values", "nodes", "compiler", "skips"  # "settings" has its own test
    given = "--ranks", "2", "--out", f"{tmp_path}", "--only", *parts
    outcome = launch("import gpu.__main__", 1, *given, launcher="python", limit=300)
    assert outcome.code == 0, outcome.text
    assert "62 passed, 0 failed" in outcome.out or torch.cuda.is_available()
    assert ": sparse " in (tmp_path / "results.txt").read_text().splitlines()[2]
    events = json.loads((tmp_path / "trace-sparse.json").read_text())["traceEvents"]
    # The tiny model may have no whole block for topk in the step that is traced.
    assert "aten::_foreach_copy_" in {event["name"] for event in events}, "not a GPU's path"
