"""A GPU quantizes and mixes with the bits of the host, to which it copies only messages."""

from __future__ import annotations

import tracemalloc
from unittest import mock

import numpy as np
import pytest
import torch
from gpu.stand_in import a_card, device_runs, offloading
from installed import has, needs
from test_torch_device import CPU, Nodes

from gossip_hvd.buffer import device as devices
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.compression.rows import ROW, Rows
from gossip_hvd.engine.arithmetic.device_coder import DeviceCoder
from gossip_hvd.errors import NotFiniteError
from gossip_hvd.methods import SGP, Crossover, Gossip, GossipGraD, GossipPGA
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import VARIANCE, WEIGHTS
from gossip_hvd.torch.core.device.device_memory import DeviceMemory, Scattered
from gossip_hvd.transport import exchange

pytestmark = needs("triton", "3.6", "a kernel")

if has("triton", "3.6"):
    from gossip_hvd.torch.core.device.modulo import DeviceModulo, Quantizer

ON_DEVICE = "encode", "decode", "own_rows", "difference", "take_change"


def test_the_host_copies_a_message_once_at_each_end():
    """NumPy's memory shows every further copy; PyTorch's, which is pinned, is not traced."""
    with a_card() as device:
        memory = Nodes(device, Crossover(), "atc").sim.engines[0].ctx.values.device
    codec, rows = WIDTHS["int8"], Rows(500 * ROW, 32, 500 * ROW + 64)
    batch = memory.quantizer(codec, "float32").batch(7, [rows, rows])
    messages = np.empty((2, codec.nbytes(rows.size, rows)), np.uint8)
    values = torch.zeros(2 * rows.count * ROW, device=device)
    encoded = memory.aside(lambda: batch.encode(values, np.ones(2 * rows.count, "f4"))).wait()
    tracemalloc.start()
    try:
        batch.write(encoded, messages)
        received = batch.received(messages)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < messages.nbytes / 5
    with mock.patch.object(memory.streams, "pinned", None):  # The upload needs no staging.
        decoded = memory.aside(lambda: batch.decode(received)).wait()
    assert not batch.distances(decoded, received).any()


def both(method, timing, skipped=-1, **how):
    """The values after some steps on the CPU, and the nodes that are to repeat them on a GPU."""
    how = {"node_size": 1, "wire_dtype": "int4", "largest": 1 << 11, **how}
    expected = Nodes(CPU, method, timing, **how).train(5, skipped)
    with a_card() as device:
        return expected, Nodes(device, method, timing, **how)


@pytest.mark.extended(except_rows="crossover")
@pytest.mark.parametrize("timing", ["atc", "awc"])
@pytest.mark.parametrize(
    ("method", "how"),
    [
        (Crossover(), {}),
        (Gossip("ring"), {"wire_dtype": "int6", "node_size": 2}),
        (GossipGraD().fitted("Adam"), {"wire_dtype": "int8+int8"}),
        (Crossover(), {"dtype": torch.bfloat16}),
        (SGP("random_push"), {}),
        (GossipPGA("none", 2, quantized_means=True), {}),
    ],
    ids=["crossover", "two peers", "optimizer state", "bfloat16", "sgp", "quantized means"],
)
def test_rounds_have_the_bits_of_the_cpu(method, how, timing, monkeypatch):
    """Node 0 skips a step, and so mixes a copy on the host."""
    monkeypatch.setattr(devices, "BATCH", 9000)
    expected, nodes = both(method, timing, 3, **how)
    with device_runs(*ON_DEVICE, of=DeviceModulo):
        assert torch.equal(nodes.train(5, 3), expected)


@pytest.mark.parametrize(
    ("how", "offloads"),
    [
        ({"node_size": 2}, False),
        ({"wire_dtype": None}, False),
        ({"dtype": torch.bfloat16}, False),
        ({"dtype": torch.bfloat16}, True),
    ],
    ids=["int4", "float32", "bfloat16", "offloaded"],
)
def test_drift_correction_has_the_bits_of_the_cpu(how, offloads, monkeypatch):
    monkeypatch.setattr(devices, "BATCH", 9000)
    drift = DriftCorrection(0.75, shares_second_moment=True)
    expected, nodes = both(Crossover(), "awc", 3, drift_correction=drift, **how)
    with offloading(offloads), device_runs("for_aside"):
        assert torch.equal(nodes.train(5, 3), expected)


@pytest.mark.parametrize("wire", [None, "int4"])
def test_drift_correction_keeps_its_array_on_the_gpu(wire, monkeypatch):
    how = {"node_size": 1, "wire_dtype": wire, "drift_correction": DriftCorrection(0.75)}
    with a_card() as device:
        nodes = Nodes(device, Crossover(), "awc", **how)
    nodes.sim.drain = lambda: None
    nodes.train(4)
    for name in ("read", "write", "download"):
        monkeypatch.setattr(DeviceMemory, name, None)
    nodes.train(2)
    assert all(engine.ctx.values._bytes_placed for engine in nodes.sim.engines)


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_only_messages_reach_the_host_and_the_gpu_keeps_nothing(timing, monkeypatch):
    made, batch = [], Quantizer.batch
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, node_size=1, wire_dtype="int4")
    nodes.train(2)  # Until then it is not known how much memory the program needs.
    for name in ("read", "write", "fetch", "mix", "difference"):
        monkeypatch.setattr(DeviceMemory, name, None)
    monkeypatch.setattr(Quantizer, "batch", lambda *given: made.append(batch(*given)) or made[-1])
    nodes.train(2)
    assert len(made) >= 8
    assert not any(one._own is not None or one._theirs or one._change for one in made[-8:])


def test_the_gpu_raises_a_variance_to_its_rounding(monkeypatch):
    def trained(nodes):
        for slots in nodes.slots:
            slots[VARIANCE][3][::2] -= 2.5  # About half of these end near zero.
        return nodes.train(1)

    made, how = (GossipGraD().fitted("Adam"), "atc"), {"node_size": 1, "wire_dtype": "int4+int4"}
    with a_card() as device:
        on_gpu = Nodes(device, *made, **how)
    on_cpu = Nodes(CPU, *made, **how)
    with mock.patch.object(DeviceMemory, "can_mix", return_value=False):
        assert torch.equal(on_gpu.train(3), on_cpu.train(3))
    for name in ("read", "write", "fetch"):
        monkeypatch.setattr(DeviceMemory, name, None)
    assert torch.equal(trained(on_gpu), trained(on_cpu))
    assert on_gpu.slots[0][VARIANCE][3].min() > 0


def test_a_checkpoint_has_the_values_that_the_gpu_has_sent():
    def snapshot(nodes):
        nodes.sim.drain = lambda: None
        nodes.train(3)
        sent = nodes.sim.engines[0].rounds.sent_snapshot
        return sent.values[WEIGHTS].tobytes(), sent.written.tobytes()

    how = {"node_size": 1, "wire_dtype": "int4"}
    with a_card() as device, device_runs("read_rows"):
        found = snapshot(Nodes(device, Crossover(), "awc", **how))
    assert found == snapshot(Nodes(CPU, Crossover(), "awc", **how))


def test_a_full_gpu_leaves_the_work_to_the_host(monkeypatch):
    expected, nodes = both(Crossover(), "atc")
    monkeypatch.setattr(DeviceMemory, "read_rows", None)
    with offloading(always=True):
        assert torch.equal(nodes.train(5), expected)


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_the_host_packs_a_batch_for_which_the_gpu_has_no_room(timing, monkeypatch, caplog):
    expected, nodes = both(Crossover(), timing)
    pack, errors = Scattered.pack, [torch.cuda.OutOfMemoryError("CUDA out of memory.")]

    def fails_once(values):
        if errors:
            raise errors.pop()
        return pack(values)

    monkeypatch.setattr(Scattered, "pack", fails_once)
    assert torch.equal(nodes.train(5), expected)
    assert len([text for text in caplog.messages if "GPU has run out of memory" in text]) == 1
    assert [e.ctx.values.device.spare_bytes(0) for e in nodes.sim.engines].count(0) == 1


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_the_node_whose_values_are_not_finite_is_named(timing):
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, node_size=1, wire_dtype="int4")
    nodes.train(2)
    nodes.slots[2][WEIGHTS][3][9000] = torch.nan
    with device_runs("read_rows"), pytest.raises(NotFiniteError, match="values of node 2 are not"):
        nodes.train(1)


def test_a_late_receiver_gets_its_rows_from_the_gpu_after_the_step(monkeypatch):
    def trained(nodes, *, late):
        nodes.train(2)  # In the next round no two nodes send to each other.
        engines = nodes.sim.engines
        for engine in engines:
            engine.rounds.progress.continuous = late  # The loop below stands for its thread.
        for node, (engine, slots) in enumerate(zip(engines, nodes.slots, strict=True)):
            engine.reduced()
            engine.before_step()
            slots[WEIGHTS][3][:2000] += 100 * node  # These rows cannot be decoded.
        steps = [engine.after_step() for engine in engines]
        for _ in range(100 * late):
            ended = [next(one, None) is None for one in steps[1:]]
        assert not late or any(ended), "every step waits for node 0"
        for _ in range(300):
            for one, engine in zip(steps, engines, strict=True):
                next(one, None)
                engine.rounds.poll()
        nodes.sim.drain()
        return torch.stack([slots[WEIGHTS][3].cpu() for slots in nodes.slots])

    monkeypatch.setattr(exchange, "LATE", 0)
    made = Gossip("one_peer_exponential"), "atc"
    with a_card() as device, device_runs("detach", of=DeviceCoder):
        found = trained(Nodes(device, *made, node_size=1, wire_dtype="int4"), late=True)
    assert torch.equal(
        found, trained(Nodes(CPU, *made, node_size=1, wire_dtype="int4"), late=False)
    )
