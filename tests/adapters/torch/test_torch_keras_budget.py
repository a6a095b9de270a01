"""What Keras on PyTorch asks of a GPU in a step of GPT-2; ``gpu/keras_counts.py`` counts it."""

import json

import pytest
import torch
from gpu import strict_device
from installed import needs
from launch import launch

from gossip_hvd.torch.keras_backend.kept_numbers import KeptNumbers
from gossip_hvd.torch.keras_backend.tensor_lists import _differs, are_equal

BUDGETS = {
    "crossover+spike": (250, 2, 8),
    "crossover+int4+delayed": (250, 2, 1.3),
    "crossover+int4": (250, 2, 1.3),
    "crossover+blocking": (250, 1, 8),
    "crossover+clip": (250, 2, 8),
    "gossip_pga+delayed": (250, 2, 8),
    "gossipgrad": (250, 1, 24),
    "allreduce": (250, 2, 8),
}
"""Operations, waits, and PCIe bytes a weight. GossipGraD also sends Adam's state."""

PREDICTED = "crossover+spike", "crossover+int4", "crossover+clip"

SAMPLE = 4 * 256 * 148
"""Bytes of the weights that show a load; they do not shrink with the model."""


@pytest.mark.slow
@needs("keras", "3.5", "PyTorch as its backend")
@needs("triton", "3.6", "a kernel")
@pytest.mark.skipif(not strict_device.is_supported(), reason="this PyTorch has no Python devices")
@pytest.mark.parametrize(
    "names",
    [
        pytest.param([*BUDGETS][:2], marks=pytest.mark.extended),
        pytest.param([*BUDGETS][2:], marks=pytest.mark.release),
    ],
    ids=lambda names: names[0],
)
def test_a_step_stays_within_its_budget_and_gives_the_weights_of_the_cpu(names):
    program = "from gpu.keras_counts import main\nmain()"
    environ = {"KERAS_BACKEND": "torch", "GOSSIP_HVD_CHECKS": "0"}
    environ["GOSSIP_TESTS_HIDDEN"] = "tensorflow"  # Keras on PyTorch must work without it.
    done = launch(program, 2, "1", *names, environ=environ, limit=300, cold=True)
    assert done.code == 0, done.text
    rows = [json.loads(line) for line in done.out.splitlines() if line.startswith("{")]
    assert sorted(row["case"] for row in rows) == sorted(2 * names)
    for row in rows:
        operations, waits, nbytes = BUDGETS[row["case"]]
        assert row["is_equal"], row
        assert row.get("predicted", 0) == row["weights"] * (row["case"] in PREDICTED), row
        assert row["kernels"] <= operations, row
        assert row["waits"] <= waits, row
        assert 0.8 * nbytes * row["weights"] <= row["crossing"], row
        assert row["crossing"] - SAMPLE <= 1.01 * nbytes * row["weights"], row


def test_gradients_are_equal_by_shape_dtype_and_value():
    one = torch.tensor([1.0, torch.nan, torch.inf])
    assert are_equal([[(one, one.clone())], [(one.half(), one.half())]])
    for other in (one.double(), one[None], one.nan_to_num(), -one):
        assert not are_equal([[(one, one)], [(one, one), (one, other)]])


def test_a_gpu_finds_the_same_differences():
    one = torch.tensor([1.0, torch.nan, torch.inf])
    assert not _differs([(one, one.clone()), (one[:1], one[:1])])
    for other in (one.nan_to_num(), one.nan_to_num(0, torch.inf), -one):
        assert _differs([(one, one), (one, other)])
    assert one[1].isnan()


def test_a_number_becomes_a_tensor_once_unless_that_is_changed():
    with KeptNumbers():
        first = torch.as_tensor(0.5, dtype=torch.float32)
        assert torch.as_tensor(0.5, dtype=torch.float32) is first
        assert torch.as_tensor(0.5, dtype=torch.float64).dtype == torch.float64
        first += 1
        assert torch.as_tensor(0.5, dtype=torch.float32) == 0.5
