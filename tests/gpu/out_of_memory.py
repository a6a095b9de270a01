"""Quantized gossip on the strict device has the CPU's bits wherever its memory runs out."""

from __future__ import annotations

import itertools
import math
from contextlib import contextmanager
from unittest import mock

import torch
from test_torch_device import CPU, Nodes

from gossip_hvd.buffer.device import Event
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.methods import Gossip
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.host_fallback import HostFallback, _concatenate_on_host
from gossip_hvd.torch.core.device.modulo import DeviceModulo, Quantizer
from gossip_hvd.torch.core.device.modulo_check import first_difference, sample_of
from gpu import strict_device
from gpu.stand_in import LazyStreams

memory = LazyStreams.memory


@contextmanager
def full_after(allocations):
    """The GPU refuses all memory after so many further allocations."""
    add, count = memory.add, itertools.count()

    def counted(tensor):
        is_new = id(tensor.untyped_storage()) not in memory._known
        if is_new and next(count) >= allocations:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory.")
        add(tensor)

    with mock.patch.object(memory, "add", counted):
        yield


@contextmanager
def full_within(kind, name):
    """The GPU refuses all memory within the first call of this method."""
    method, calls = getattr(kind, name), itertools.count()

    def call(*args, **kwargs):
        with full_after(math.inf if next(calls) else 0):
            return method(*args, **kwargs)

    with mock.patch.object(kind, name, call):
        yield


def check_every_allocation_of_a_batch(device, wire, dtype):
    quantizer = Quantizer(WIDTHS[wire], dtype, lambda one: _concatenate_on_host(one).to(device))
    sample = sample_of(dtype)
    for allocations in itertools.count(1):  # The first is that of the sample.
        quantizer.fallback = HostFallback(device)
        with full_after(allocations):
            fault = first_difference(quantizer, sample, lambda work: Event(bool, bool, [work()]))
        assert not fault, (wire, dtype, allocations, fault)
        if not quantizer.fallback.was_needed:
            break
    assert allocations > 20


def check_rounds(device, timing, *places):
    def after_two_steps(where):
        nodes = Nodes(where, Gossip("ring"), timing, node_size=1, wire_dtype="int4")
        nodes.train(2)  # From now on the GPU quantizes.
        for node, slots in enumerate(nodes.slots):
            slots[WEIGHTS][3][:2000] += 100 * node  # These rows must be sent again.
        return nodes

    expected = after_two_steps(CPU).train(2)
    for place in places:
        nodes = after_two_steps(device)
        with full_within(*place):
            assert torch.equal(nodes.train(2), expected), (timing, place)
        memories = [engine.ctx.values.device for engine in nodes.sim.engines]
        spare = {one.fallback.was_needed: one.spare_bytes(0) for one in memories}
        assert spare.get(True) == 0 < spare[False], (timing, place)  # for later rounds


def main():
    with strict_device.installed() as device:
        check_every_allocation_of_a_batch(device, "int6", "bfloat16")
        methods = [(DeviceModulo, name) for name in ("encode", "decode", "own_rows", "difference")]
        check_rounds(device, "atc", (DeviceMemory, "_pack"))
        check_rounds(device, "awc", (DeviceMemory, "_pack"), *methods)
    print("all cases are right")
