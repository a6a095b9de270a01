"""A prediction has the bits of the optimizer's step, by the C loops or by its own code."""

import inspect

import pytest
import torch
from torch.optim import SGD, Adam, AdamW

from gossip_hvd.torch.core.step import predicted_step
from gossip_hvd.torch.core.step.predicted_step import PredictedStep, Trained, cloned, runs_of

PLAIN = [
    (SGD, {}),
    (SGD, {"momentum": 0.9}),
    (SGD, {"momentum": 0.9, "dampening": 0.3, "weight_decay": 0.01, "maximize": True}),
    (SGD, {"momentum": 0.8, "nesterov": True, "weight_decay": 0.01}),
    (SGD, {"momentum": 0.8, "nesterov": True, "foreach": True}),
    (Adam, {}),
    (Adam, {"betas": (0.3, 0.9), "weight_decay": 0.1, "maximize": True}),
    (Adam, {"amsgrad": True, "betas": (0.9, 0.5)}),
    (AdamW, {"weight_decay": 0.1, "eps": 1e-3}),
    (AdamW, {"foreach": True}),
    (AdamW, {"eps": 1e-20}),
]
OTHERS = [
    (Adam, {"lr": torch.tensor(0.01)}),
    (Adam, {"fused": True, "weight_decay": 0.1, "amsgrad": True}),
    (AdamW, {"fused": True}),
    (SGD, {"fused": True}),
    (SGD, {"fused": True, "momentum": 0.9}),
]


def predict_steps(kind, options, scale=1.0, dtype=torch.float32, size=2311):
    """Compares five steps with their predictions; returns whether the last used the C loops."""
    torch.manual_seed(0)
    weights = torch.nn.Parameter(torch.randn(size, dtype=dtype))
    optimizer, step = kind([weights], **{"lr": 0.05, **options}), PredictedStep(kind)
    (group,) = optimizer.param_groups
    for number in range(5):
        gradient, out = torch.randn_like(weights) / 3**number, torch.empty(size, dtype=dtype)
        gradient[::7] *= 1e-19  # Their squares are subnormal.
        gradient[::11] = 0
        inputs = Trained(weights.detach(), dict(optimizer.state.get(weights, {})), group)
        before = cloned({"x": inputs.weights, "g": gradient, **inputs.state})
        step.write(runs_of({0: (0, size, 0)}, {0: inputs}), {0: gradient}, scale, out)
        cut = size // 32 * 16  # Chunks and probes end at whole vectors, as fused kernels need.
        halves = [inputs.inputs(gradient, 0, cut), inputs.inputs(gradient, cut, size)]
        probed = step.stepped([half.copied() for half in halves], scale)
        after = {"x": inputs.weights, "g": gradient, **inputs.state}
        torch.testing.assert_close(after, before, rtol=0, atol=0)
        weights.grad = gradient * scale
        optimizer.step()
        assert torch.equal(out, weights), number
        assert torch.equal(probed, weights), number
        group["lr"] = group["lr"] * 0.7
    return step.is_compiled(inputs)


@pytest.mark.extended
@pytest.mark.parametrize("scale", [1.0, 0.37109375])
@pytest.mark.parametrize(("kind", "options"), PLAIN)
def test_usual_optimizers_are_predicted_by_the_c_loops(kind, options, scale):
    compiled = predict_steps(kind, options, scale)
    assert compiled or torch.__version__ < "2.13"


@pytest.mark.parametrize(("kind", "options"), OTHERS)
def test_other_kernels_are_predicted_too(kind, options):
    if torch.__version__ < "2.4":
        pytest.skip("this PyTorch has no fused optimizers for the CPU")
    is_compiled = predict_steps(kind, options)
    assert is_compiled == ("fused" in options) or torch.__version__ < "2.13"


@pytest.mark.parametrize("size", [1, 63, 64, 65, 256])
def test_any_number_of_values(size):
    predict_steps(AdamW, {}, size=size)
    predict_steps(SGD, {"momentum": 0.9}, size=size)


def test_other_dtypes_use_the_optimizers_code():
    assert not predict_steps(Adam, {}, dtype=torch.float64)


def test_without_fused_multiply_add_the_optimizers_code_is_used(monkeypatch):
    monkeypatch.setattr(predicted_step, "_library", lambda: None)
    assert not predict_steps(SGD, {"momentum": 0.9})


def test_a_pytorch_that_rounds_otherwise_is_noticed(monkeypatch):
    own = inspect.unwrap(SGD.step)

    def step(self):
        for weights in self.param_groups[0]["params"]:
            weights.grad = torch.nextafter(weights.grad, torch.ones(()))
        with torch.no_grad():
            own(self)

    monkeypatch.setattr(SGD, "step", step)
    assert not predict_steps(SGD, {"momentum": 0.9})
