"""A quantized all-reduce on a GPU has the host's bits, and only its messages reach the host."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from gpu.stand_in import a_card, device_runs, offloading
from installed import needs
from test_torch_device import CPU, Allocations, Nodes

from gossip_hvd.buffer import device as devices
from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.compression.codec import CODECS, Side
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.five_levels import FiveLevelsQuantizer
from gossip_hvd.torch.core.device.host_fallback import _concatenate_on_host
from gossip_hvd.torch.core.device.scaled import DeviceScaled, ScaledQuantizer, first_difference


def quantizer_of(name, dtype="float32"):
    kind = FiveLevelsQuantizer if name == "five_levels" else ScaledQuantizer
    return kind(CODECS[name].fitted([Chunk(0, 0, 0, 64, dtype)]), dtype, _concatenate_on_host)


def difference(name, dtype="float32"):
    return first_difference(quantizer_of(name, dtype), lambda work: Event(bool, bool, [work()]))


def both(bits=4, options=(), **how):
    """The values after four steps on the CPU, and nodes on a GPU that have taken the first two.

    Until then it is not known how much memory the program needs, and the host quantizes.
    """
    method = RoundedAllReduce(bits, **dict(options))
    on_cpu = Nodes(CPU, method, "atc", **how)
    with a_card() as device:
        on_gpu = Nodes(device, method, "atc", **how)
    on_cpu.train(2)
    on_gpu.train(2)
    return on_cpu.train(2), on_gpu


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_tensors_get_the_bits_of_the_c_loops(dtype):
    names = [*(f"scaled{bits}" for bits in range(2, 9)), "normalized4", "five_levels"]
    assert [difference(name, dtype) for name in names] == [""] * 9


@needs("torch", "2.2", "a weak reference to a storage")
@pytest.mark.parametrize("name", ["scaled7", "normalized4", "normalized7", "five_levels"])
@pytest.mark.parametrize("nodes", [1, 2, 16])
def test_a_mean_takes_at_most_24_bytes_a_value_of_scratch_memory(name, nodes):
    """That is 400 MB for a whole batch, on any number of nodes."""
    size, codec = 1 << 14, CODECS[name]
    batch, own = quantizer_of(name).batch([size]), torch.randn(size)
    side = Side(squares=None if name == "scaled7" else np.zeros(size, np.uint16))
    codec.encode(own.numpy(), message := np.empty(codec.nbytes(size), np.uint8), side)
    with Allocations() as allocations:
        batch.encode(own, [[message]] * (nodes - 1), [side])
    assert 8 <= allocations.most / size <= 24


@pytest.mark.parametrize(
    ("method", "fault"),
    [("_chances", "its message"), ("decode", "its decoded values"), ("_decoded", "its decoded")],
)
def test_the_comparison_finds_a_fault_of_each_step(method, fault, monkeypatch):
    right = getattr(DeviceScaled, method)
    monkeypatch.setattr(DeviceScaled, method, lambda *given: right(*given) * 2)
    assert difference("scaled4").startswith(fault)


@pytest.mark.parametrize(
    ("bits", "how"),
    [
        (4, {"node_size": 1}),
        (8, {}),
        (7, {"dtype": torch.bfloat16}),
        (4, {"options": {"normalize": True}}),
        (7, {"options": {"levels": 5}, "node_size": 1}),
    ],
    ids=str,
)
def test_rounds_have_the_bits_of_the_cpu_and_copy_no_gradients(bits, how, monkeypatch):
    monkeypatch.setattr(devices, "BATCH", 3000)
    expected, nodes = both(bits, **how)
    for name in ("fetch", "store") if how.get("node_size") == 1 else ("store",):
        monkeypatch.setattr(DeviceMemory, name, None)  # Without NCCL, siblings need ``fetch``.
    with device_runs("encode", "decode", of=DeviceScaled):
        assert torch.equal(nodes.train(2), expected)


def test_a_gpu_that_rounds_otherwise_leaves_the_work_to_the_host(monkeypatch, caplog):
    expected, nodes = both(node_size=1)
    right = DeviceScaled._chances
    monkeypatch.setattr(DeviceScaled, "_chances", lambda *given: right(*given) // 2)
    monkeypatch.setattr(DeviceMemory, "read_rows", None)
    assert torch.equal(nodes.train(2), expected)
    warnings = [text for text in caplog.messages if "cannot quantize float32 gradients" in text]
    assert len(warnings) == len(nodes.slots)


@pytest.mark.parametrize(("dtype", "is_full"), [(torch.float32, True), (torch.float16, False)])
def test_a_full_gpu_and_float16_leave_the_work_to_the_host(dtype, is_full, monkeypatch):
    expected, nodes = both(node_size=1, dtype=dtype)
    monkeypatch.setattr(DeviceMemory, "read_rows", None)
    with offloading(always=is_full):
        assert torch.equal(nodes.train(2), expected)
