"""An all-reduce on a GPU has the host's bits, and only its messages reach the host."""

from __future__ import annotations

import sys
from contextlib import contextmanager

import pytest
import torch
from gpu.stand_in import a_card, offloading
from installed import needs
from test_torch_device import CPU, Nodes

from gossip_hvd import messages
from gossip_hvd.allreduce import buckets, host
from gossip_hvd.allreduce.stages import CopyingStages
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.methods import AllReduce, RotatedAllReduce, RoundedAllReduce
from gossip_hvd.torch.core.device import kernel_check
from gossip_hvd.torch.core.device.device_memory import DeviceMemory

FOUR_BITS, FIVE_LEVELS = RoundedAllReduce(4), RoundedAllReduce(levels=5)
WITH_TRITON = needs("triton", "3.0", "the kernels of the all-reduce")


@contextmanager
def both(method=FOUR_BITS, **how):
    """Yields the values after four steps on the CPU, and nodes on a GPU that have taken two.

    Until then it is not known how much memory the program needs, and the host computes.
    """
    on_cpu = Nodes(CPU, method, "atc", **how)
    on_cpu.train(2)
    expected = on_cpu.train(2)
    messages.forget("no kernels that average gradients")
    with a_card() as device:
        on_gpu = Nodes(device, method, "atc", **how)
        on_gpu.train(2)
        yield expected, on_gpu


def use_the_c_loops(nodes):
    return {isinstance(one.ctx.all_reducer.stages, CopyingStages) for one in nodes.sim.engines}


@WITH_TRITON
@pytest.mark.slow
@pytest.mark.extended(except_rows="five")
@pytest.mark.parametrize(
    ("method", "how"),
    [
        pytest.param(FIVE_LEVELS, {}, id="five"),
        pytest.param(RoundedAllReduce(7), {"dtype": torch.bfloat16, "node_size": 1}, id="bf16"),
        pytest.param(FOUR_BITS, {"dtype": torch.float16, "node_size": 1}, id="fp16"),
        pytest.param(AllReduce(), {"node_size": 1}, id="exact"),
        pytest.param(AllReduce(), {"node_size": 1, "fp16": True}, id="halves"),
    ],
)
def test_rounds_have_the_bits_of_the_cpu_and_copy_no_gradients(method, how, monkeypatch):
    monkeypatch.setattr(buckets, "BUCKET", 40_000)
    with both(method, **how) as (expected, nodes):
        for name in ("fetch", "store"):
            monkeypatch.setattr(DeviceMemory, name, None)
        monkeypatch.setattr(host, "find_peaks", None)
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {False}


@WITH_TRITON
@pytest.mark.parametrize("room", ["for all means", "for one bucket", "in fragments"])
def test_means_go_to_the_gpu_ahead_of_decoding_if_it_has_room(room, monkeypatch):
    from gossip_hvd.allreduce import gpu

    def noting(target, source, start, stop):
        if source.numel() and start < stop:
            copies_in_decoding.append(bool(decoding))
        copy(target, source, start, stop)

    def decode_now(self, batch):
        self.gpu.join()
        decoding.append(batch)
        return decode(self, decoding[-1]), decoding.pop()

    def refusing(self, nbytes):
        if any(getattr(one.ctx.all_reducer.stages, "gpu", None) is self for one in engines):
            raise torch.cuda.OutOfMemoryError("CUDA out of memory.")
        return allocate(self, nbytes)

    copy, decode, allocate = gpu._copy, gpu.GpuStages.decode, DeviceMemory.allocate
    copies_in_decoding, decoding = [], []
    monkeypatch.setattr(buckets, "BUCKET", 40_000)
    monkeypatch.setattr(kernel_check, "_fault", lambda *_: "")
    monkeypatch.setattr(gpu, "_copy", noting)
    monkeypatch.setattr(gpu.GpuStages, "decode", lambda *given: decode_now(*given)[0])
    if room == "for one bucket":
        monkeypatch.setattr(buckets.Buckets, "bytes_of_means", 1 << 60)
    with both(AllReduce(), node_size=1) as (expected, nodes):
        engines = nodes.sim.engines
        if room == "in fragments":
            monkeypatch.setattr(DeviceMemory, "allocate", refusing)
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {False}
    assert any(copies_in_decoding) == (room != "for all means")


@WITH_TRITON
@pytest.mark.slow
def test_the_running_rms_is_saved_and_loaded_where_the_gpu_keeps_it():
    on_cpu = Nodes(CPU, FIVE_LEVELS, "atc", node_size=1)
    expected = [on_cpu.train(steps) for steps in (3, 1)][-1]
    with a_card() as device:
        nodes = Nodes(device, FIVE_LEVELS, "atc", node_size=1)
        nodes.train(3)
        for engine in nodes.sim.engines:
            saved = plain_state(engine)
            assert engine.ctx.rms.on_device
            set_state(engine, checked(saved, engine))
        assert torch.equal(nodes.train(1), expected)
    assert all(engine.ctx.rms.on_device for engine in nodes.sim.engines)


def test_without_triton_the_c_loops_take_over_and_one_line_says_so(monkeypatch, caplog):
    monkeypatch.setattr(kernel_check, "find_spec", lambda _: None)
    with both(FIVE_LEVELS) as (expected, nodes):
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {True}
    assert len([text for text in caplog.messages if "Triton is not installed" in text]) == 1


def test_so_they_do_if_triton_cannot_be_imported(monkeypatch, caplog):
    monkeypatch.setattr(kernel_check, "find_spec", lambda _: True)
    monkeypatch.setattr(kernel_check, "_faults", {})
    monkeypatch.setitem(sys.modules, "gossip_hvd.allreduce.launches", None)
    with both(node_size=1) as (expected, nodes):
        assert torch.equal(nodes.train(2), expected)
    assert len([text for text in caplog.messages if "ModuleNotFoundError" in text]) == 1


@WITH_TRITON
@pytest.mark.slow
def test_kernels_that_fail_their_self_test_are_not_used(monkeypatch, caplog):
    monkeypatch.setattr(kernel_check, "_faults", {})
    monkeypatch.setattr("gossip_hvd.allreduce.launches._int32", lambda key: 0)
    with both(node_size=1) as (expected, nodes):
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {True}
    assert len([text for text in caplog.messages if "self-test differs" in text]) == 1


@pytest.mark.parametrize("method", [FIVE_LEVELS, AllReduce()], ids=str)
def test_a_gpu_without_room_leaves_the_work_to_the_host(method):
    with both(method) as (expected, nodes), offloading(always=True):
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {True}


@WITH_TRITON
def test_so_does_one_that_runs_out_of_memory_when_the_round_begins(monkeypatch):
    def refuse(*_):
        raise torch.cuda.OutOfMemoryError("CUDA out of memory.")

    monkeypatch.setattr(kernel_check, "_fault", lambda *_: "")
    with both(FIVE_LEVELS, node_size=1) as (expected, nodes):
        monkeypatch.setattr(DeviceMemory, "allocate", refuse)
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {True}


@WITH_TRITON
@pytest.mark.parametrize(
    ("method", "dtype"), [(RotatedAllReduce(), torch.float32), (FOUR_BITS, torch.float64)], ids=str
)
def test_what_has_no_kernels_is_left_to_the_host_in_silence(method, dtype, caplog):
    with both(method, dtype=dtype, node_size=1) as (expected, nodes):
        assert torch.equal(nodes.train(2), expected)
    assert use_the_c_loops(nodes) == {True}
    assert not [text for text in caplog.messages if "kernels" in text]
