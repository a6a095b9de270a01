"""Training problems for the simulator whose models are PyTorch modules."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from gossip_hvd.tools.simulation.optimizers import AdamW  # noqa: E402
from gossip_hvd.tools.simulation.problems.perceptron import Perceptron  # noqa: E402
from gossip_hvd.tools.simulation.problems.problem import Weights  # noqa: E402
from gossip_hvd.tools.simulation.problems.samples import Shards  # noqa: E402
from gossip_hvd.tools.simulation.problems.teacher import teacher_samples  # noqa: E402
from gossip_hvd.tools.torch_problems.convolutional import convolutional  # noqa: E402
from gossip_hvd.tools.torch_problems.modules import ModuleProblem  # noqa: E402
from gossip_hvd.tools.torch_problems.transformer import Transformer  # noqa: E402


def test_a_linear_module_is_the_network_without_hidden_layers() -> None:
    """PyTorch and our own backpropagation compute the same losses, gradients and scores."""
    nodes, samples = 3, teacher_samples(samples=300, tests=700)
    shards = Shards(samples, nodes, 8)
    ours = Perceptron(samples, shards, hidden=())
    theirs = ModuleProblem(lambda: torch.nn.Linear(32, 10), samples, shards)
    random = np.random.default_rng(0)
    weight = random.normal(size=(nodes, 32, 10)).astype(np.float32)
    bias = random.normal(size=(nodes, 10)).astype(np.float32)
    plain: Weights = {"layers.0.weight": weight, "layers.0.bias": bias}
    module: Weights = {"weight": weight.transpose(0, 2, 1).copy(), "bias": bias}
    found = {name: np.empty_like(values) for name, values in plain.items()}
    expected = {name: np.empty_like(values) for name, values in module.items()}
    np.testing.assert_allclose(
        ours.gradients(plain, 3, found), theirs.gradients(module, 3, expected), rtol=1e-5
    )
    np.testing.assert_allclose(
        found["layers.0.weight"], expected["weight"].transpose(0, 2, 1), atol=1e-5
    )
    np.testing.assert_allclose(found["layers.0.bias"], expected["bias"], atol=1e-5)
    mine, other = ours.score(plain), theirs.score(module)
    np.testing.assert_allclose(mine.losses, other.losses, rtol=1e-5)
    assert mine.accuracies is not None
    assert other.accuracies is not None
    assert mine.accuracies.tolist() == other.accuracies.tolist()


def test_the_transformer_predicts_from_earlier_characters_only() -> None:
    module = Transformer(characters=50, context=12)
    text = torch.randint(0, 50, (2, 12))
    changed = text.clone()
    changed[:, 7:] = (changed[:, 7:] + 1) % 50
    before, after = (module(one).reshape(2, 12, 50) for one in (text, changed))
    assert torch.allclose(before[:, :7], after[:, :7], atol=1e-5)
    assert not torch.allclose(before[:, 7], after[:, 7], atol=1e-2)


def test_the_convolutional_network_has_the_documented_size() -> None:
    module = convolutional()
    assert module(torch.zeros(2, 28, 28)).shape == (2, 10)
    assert sum(parameter.numel() for parameter in module.parameters()) == 20_490


def test_the_simulators_adamw_is_that_of_pytorch() -> None:
    arrays = {slot: np.zeros((2, 8), np.float32) for slot in AdamW.slots}
    arrays["weights"], weights = np.ones((2, 8), np.float32), torch.ones(2, 8)
    ours, theirs = AdamW(0.8, 0.95), torch.optim.AdamW([weights], 0.1, (0.8, 0.95))
    for gradients in np.random.default_rng(0).standard_normal((5, 2, 8), np.float32):
        arrays["gradients"], weights.grad = gradients, torch.from_numpy(gradients)
        ours.step(arrays, 0.1)
        theirs.step()
    np.testing.assert_allclose(arrays["weights"], weights.numpy(), atol=1e-6)
