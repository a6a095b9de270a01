"""Whether batch norm needs two rows follows from its input, and watching it leaves no trace."""

from __future__ import annotations

import pickle

import pytest
from installed import needs

pytest.importorskip("torch")

import torch
from torch import nn

from gossip_hvd.anywhere.data.batch_norms import BatchNorms


@pytest.mark.parametrize(
    ("kind", "shape", "fails"),
    [
        (nn.BatchNorm1d, (1, 3), True),
        (nn.BatchNorm1d, (2, 3), True),
        (nn.BatchNorm1d, (1, 3, 5), False),
        (nn.BatchNorm2d, (1, 3, 1, 1), True),
        (nn.BatchNorm2d, (1, 3, 2, 2), False),
    ],
)
def test_the_input_decides_and_not_the_class(kind, shape, fails):
    layer = kind(3)
    norms = BatchNorms([layer])
    norms.watch(tolerate_one_value=True)
    try:
        assert norms.would_fail(shape[0]) is None
        assert layer(torch.randn(shape)).shape == shape
        pickle.dumps(layer)
    finally:
        norms.stop()
    assert norms.would_fail(shape[0]) == fails
    assert layer.training
    assert layer._forward_pre_hooks == layer._forward_hooks == {}


@pytest.mark.extended
@pytest.mark.slow
@needs("torch", "2.6", "set_stance")
def test_a_compiled_model_is_watched_eagerly_and_compiles_afterwards():
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    model = torch.compile(nn.Sequential(nn.BatchNorm1d(3)), backend=backend, fullgraph=True)
    norms = BatchNorms(model.modules())
    norms.watch(tolerate_one_value=True)
    try:
        model(torch.randn(1, 3))
    finally:
        norms.stop()
    assert (norms.would_fail(1), graphs) == (True, [])
    model(torch.randn(2, 3))
    assert len(graphs) == 1
