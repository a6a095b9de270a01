"""Gossip's kernels have the bits of the C loops in Triton's interpreter, and compile for GPUs."""

from __future__ import annotations

import re
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from gpu.interpreter import gossip_kernels, interpret_gossip
from gpu.stand_in import a_card
from hypothesis import given, settings
from hypothesis import strategies as st
from installed import has, needs
from test_torch_device import CPU, Allocations, Nodes

from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.compression.rows import ROW, Rows
from gossip_hvd.engine.weights.edits import places_in
from gossip_hvd.methods import Crossover, GossipGraD
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import VARIANCE
from gossip_hvd.torch.core.device import kernel_check
from gossip_hvd.torch.core.device.device_memory import DeviceMemory, memory_for
from gossip_hvd.torch.core.device.tensor_memory import field_of

pytestmark = [
    needs("triton", "3.6", "a kernel"),
    pytest.mark.skipif(torch.cuda.is_available(), reason="a GPU runs the kernels' self-tests"),
]

if has("triton", "3.6"):
    import triton
    from triton.backends.compiler import GPUTarget

    from gossip_hvd.torch.core.device import kernels, mixing_check, modulo, modulo_check, sampling

DTYPES = "float32", "bfloat16", "float16"


def upload(arrays):
    data = torch.from_numpy(np.concatenate([array.view(np.uint8) for array in arrays]))
    return data.view(getattr(torch, f"{arrays[0].dtype}"))


def at_once(work):
    interpret_gossip()
    return Event(lambda: True, lambda: None, [work()])


@pytest.mark.parametrize("form", ["blocking", "predicted", "mean", "rounded", "delayed"])
@settings(max_examples=15, deadline=None, derandomize=True)
@given(
    dtype=st.sampled_from([*DTYPES, "float64"]),
    wire=st.sampled_from([None, *DTYPES]),
    weights=st.lists(st.sampled_from([0.5, 1 / 3, 0.1, 1.0]), min_size=1, max_size=3),
    sizes=st.lists(st.integers(1, 9000) | st.just(4096), min_size=1, max_size=5),
    awkward=st.sampled_from([0, 0.001, 0.3]),
    seed=st.integers(0, 2**32 - 1),
    step=st.sampled_from([0, -1 / 3, 0.7]),
)
def test_any_tensors_are_mixed_as_by_the_c_loops(
    form, dtype, wire, weights, sizes, awkward, seed, step
):
    wire, step = (wire or dtype, step) if form in ("rounded", "delayed") else (dtype, 0)
    sample = mixing_check.Sample(form, dtype, wire, weights, sizes, awkward, seed, step)
    assert not sample.differs(upload, at_once)


@pytest.mark.parametrize(("timing", "wire"), [("atc", "bfloat16"), ("awc", None)])
def test_the_kernel_keeps_a_variance_at_zero_or_above(timing, wire, monkeypatch):
    def trained(nodes):
        for slots in nodes.slots:
            slots[VARIANCE][1] -= 100
        return nodes.train(1)

    made, how = (GossipGraD().fitted("Adam"), timing), {"node_size": 1, "wire_dtype": wire}
    expected = trained(Nodes(CPU, *made, **how))
    monkeypatch.setattr(DeviceMemory, "write", None)  # The host mixes nothing.
    with a_card() as device:
        assert torch.equal(trained(Nodes(device, *made, **how)), expected)
    assert expected.min() == 0


def quantized_difference(wire, dtype, sample=None):
    quantizer = modulo.Quantizer(WIDTHS[wire], dtype, upload)
    return modulo_check.first_difference(
        quantizer, sample or modulo_check.sample_of(dtype), at_once
    )


@pytest.mark.parametrize("wire", WIDTHS)
@settings(max_examples=12, deadline=None, derandomize=True)
@given(
    dtype=st.sampled_from(DTYPES),
    parts=st.lists(st.integers(1, 3 * ROW // 16).map(lambda n: 16 * n), min_size=1, max_size=4),
    scale=st.sampled_from([1e-42, 1e-30, 1e-6, 0.02, 1, 1e4, 1e37]),
    special=st.lists(st.sampled_from([0.0, -0.0, np.inf, -np.inf, np.nan, 3e38]), max_size=3),
    key=st.integers(0, 255),
    weight=st.sampled_from([0.5, 1 / 3]),
    seed=st.integers(0, 2**32 - 1),
)
def test_rows_are_quantized_as_by_the_c_loops(
    wire, dtype, parts, scale, special, key, weight, seed
):
    random, rows = np.random.default_rng(seed), Rows(*parts)
    apart = scale * random.choice([0, 1e-5, 1e-2, 1], rows.count)
    values = scale * random.normal(size=rows.size) * (random.random(rows.size) < 0.8)
    values = values + rows.spread(apart) * random.uniform(-0.5, 0.5, (2, rows.size)) * (values != 0)
    for value in special:
        values[random.integers(2, size=2), random.integers(rows.size)] = value
    known = (apart + scale / 1e3) * random.choice([0, 0.5, 2, 2, np.inf], (2, rows.count))
    with np.errstate(over="ignore"):
        sample = modulo_check.Sample(
            rows, values.astype(dtype_of(dtype)), known.astype("f4"), key, weight
        )
    assert not quantized_difference(wire, dtype, sample)


@pytest.mark.parametrize(
    ("function", "fault"),
    [("_quarter", "message"), ("_values", "quantized"), ("_for_mixing", "mixed")],
)
def test_the_self_test_finds_a_fault_of_each_step(function, fault, monkeypatch):
    right = getattr(kernels, function)
    monkeypatch.setattr(kernels, function, lambda *given: right(*given) * 3)
    assert fault in quantized_difference("int4", "bfloat16")


@needs("torch", "2.2", "a weak reference to a storage")
def test_a_batch_takes_little_more_than_its_own_and_its_peers_values():
    with Allocations() as allocations:
        quantized_difference("int4", "float32")
    assert 8 <= allocations.most / (ROW * modulo_check.sample_of("float32").rows.count) <= 12


def test_a_gpu_that_quantizes_otherwise_leaves_that_to_the_host(monkeypatch, caplog):
    monkeypatch.setattr(kernel_check, "_faults", {})
    monkeypatch.setattr(modulo, "TAILS", modulo.TAILS * np.uint64(3))
    monkeypatch.setattr(DeviceMemory, "read_rows", None)
    how = {"node_size": 1, "wire_dtype": "int4"}
    with a_card() as device:
        found = Nodes(device, Crossover(), "awc", **how).train(4)
    assert torch.equal(found, Nodes(CPU, Crossover(), "awc", **how).train(4))
    assert len([text for text in caplog.messages if "the kernels that quantize" in text]) == 1


@pytest.mark.parametrize(
    ("fault", "timing", "how"),
    [
        ("Triton is not installed", "atc", {"wire_dtype": "int4"}),
        ("differs from the CPU in predicted", "awc", {"drift_correction": DriftCorrection(0.75)}),
        ("self-test has failed", "awc", {"wire_dtype": "bfloat16"}),
    ],
)
def test_without_kernels_the_c_loops_mix(fault, timing, how, monkeypatch, caplog):
    monkeypatch.setattr(kernel_check, "_faults", {})
    if "installed" in fault:
        monkeypatch.setattr(kernel_check, "find_spec", lambda _: None)
    else:
        monkeypatch.setattr(kernels, "float_argument", (lambda _: 0) if "CPU" in fault else None)
    for name in ("mix", "difference", "add", "mean"):
        monkeypatch.setattr(DeviceMemory, name, None)
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, **how)
    assert len([text for text in caplog.messages if fault in text]) == 1, "at the start"
    assert torch.equal(nodes.train(5, 3), Nodes(CPU, Crossover(), timing, **how).train(5, 3))
    assert len([text for text in caplog.messages if "cannot run the kernels" in text]) == 1


@pytest.fixture
def built(arch, tmp_path, monkeypatch):
    """Let a launch only compile its kernel, and collect what it would have run."""
    driver = SimpleNamespace(
        get_current_device=lambda: "absent",
        get_current_stream=lambda device: 0,
        get_current_target=lambda: GPUTarget("cuda", arch, 32),
    )
    interpret_gossip()
    monkeypatch.setattr(triton.runtime.driver, "_active", driver)
    monkeypatch.setattr(kernels, "VALUES", kernels.STRETCH.value)
    monkeypatch.setenv("TRITON_CACHE_DIR", f"{tmp_path}")
    found = []

    def build(kernel, *arguments, **options):
        found.append(triton.JITFunction.run(kernel, *arguments, **options | {"warmup": True}))

    for kernel in gossip_kernels():
        monkeypatch.setattr(kernel, "run", partial(build, kernel))
    yield found
    for kernel in gossip_kernels():
        kernel.device_caches.pop("absent", None)


def assert_exact(built, count):
    assert len(set(map(id, built))) == count
    for kernel in built:
        assert kernel.asm["cubin"]
        assert not re.findall(
            r"\b(?:fma\.|div\.full|\w+\.approx|[\w.]+\.ftz)\S*", kernel.asm["ptx"]
        )


def builds(kinds, *covering):
    return [
        pytest.param(arch, kind, marks=() if (arch, kind) in covering else pytest.mark.release)
        for arch in (75, 80, 90)
        for kind in kinds
    ]


@pytest.mark.parametrize(("arch", "wide"), builds(["float32", "float64"], (75, "float32")))
def test_one_kernel_mixes_in_every_form_and_rounds_as_c_does(wide, built):
    for dtype in DTYPES if wide == "float32" else [wide]:
        for form, wire in ("blocking", dtype), ("predicted", dtype), ("delayed", "float16"):
            mixing_check.Sample(form, dtype, wire, [0.5, 0.5], [1]).differs(upload, at_once)
    assert_exact(built, 1)


@pytest.mark.parametrize(
    "arch", [80, *(pytest.param(n, marks=pytest.mark.release) for n in (75, 90))]
)
def test_one_kernel_averages_every_dtype_and_rounds_as_c_does(built):
    for dtype, peers in zip((*DTYPES, "float64"), (1, 2, 15, 16), strict=True):
        mixing_check.Sample("mean", dtype, dtype, [1.0] * peers, [1]).differs(upload, at_once)
    assert_exact(built, 1)


@pytest.mark.parametrize(("arch", "wire"), builds(WIDTHS, (90, "int4")))
def test_four_kernels_quantize_every_dtype_and_round_as_c_does(wire, built):
    for dtype, count, key in ("float32", 1, 1), ("bfloat16", 16, 0), ("float16", 3, 77):
        batch = modulo.Quantizer(WIDTHS[wire], dtype, upload).batch(key, [Rows(count * ROW)])
        batch.encode(upload([np.zeros(count * ROW, dtype_of(dtype))]), np.ones(count, "f4"))
        batch.decode(batch.received([np.zeros(count * (8 + 64 * WIDTHS[wire].bits), np.uint8)]))
        batch.difference([(0.5, np.arange(count // 2), np.zeros(count // 2 * ROW, "f4"))])
        batch.subtracted()
    assert_exact(built, 4)


@pytest.mark.parametrize("arch", [80])
def test_one_kernel_samples_every_dtype(built):
    for dtype in kernels.DTYPES:
        sampling.first_difference(dtype, upload, at_once)
    assert_exact(built, 1)


def test_a_kernel_samples_the_weights_wherever_they_lie():
    tensors = [torch.randn(n, 9).to(getattr(torch, d)) for d in kernels.DTYPES for n in (0, 3, 99)]
    tensors += [torch.randn(30, 40).t(), torch.randn(300, dtype=torch.complex64)]
    layout = Layout.blocks([field_of(f"{i}", tensor) for i, tensor in enumerate(tensors)])
    ordered = [tensors[int(field.name)] for field in layout.fields]
    places = [places_in(field.size) for field in layout.fields]
    with a_card():
        memory = memory_for(Crossover(), layout, ordered, (), None)

    def is_right():
        return np.array_equal(memory.start_sample(places)(), memory.sample(places))

    with mock.patch.object(sampling, "gather", wraps=sampling.gather) as gather:
        assert is_right()
        tensors[1].set_(torch.randn(3, 9))
        assert is_right()
        tensors[2].set_(torch.randn(99, 18)[:, ::2])  # PyTorch reads a tensor with gaps.
        assert is_right()
    assert gather.call_count == 2
