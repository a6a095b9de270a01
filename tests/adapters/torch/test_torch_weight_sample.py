"""The sample by which edits are noticed has the present weights, wherever they lie in memory."""

import tracemalloc

import numpy as np
import pytest
import torch

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.weights.edits import places_in
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, field_of

FORMS = {
    "contiguous": lambda values: values,
    "transposed": lambda values: values.t(),
    "with gaps": lambda values: values[:, ::2],
    "empty": lambda values: values[:0],
}


def in_memory_order(tensor, form):
    tensor = tensor.t() if form == "transposed" else tensor
    return (torch.view_as_real(tensor) if tensor.is_complex() else tensor).flatten().float().numpy()


@pytest.mark.parametrize("dtype", ["float32", "float64", "float16", "bfloat16", "complex64"])
@pytest.mark.parametrize("form", FORMS)
def test_a_sample_follows_changes_in_place_and_new_storage(form, dtype):
    def drawn():
        return FORMS[form](torch.randn(30, 40).to(getattr(torch, dtype)))

    torch.manual_seed(0)
    tensors = [drawn(), drawn()]
    layout = Layout.blocks([field_of(f"p{i}", tensor) for i, tensor in enumerate(tensors)])
    memory, places = TorchMemory(layout, tensors), [places_in(one.size) for one in layout.fields]
    for change in (lambda: None, lambda: tensors[0].mul_(2), lambda: tensors[1].set_(drawn())):
        change()
        parts = [in_memory_order(t, form)[some] for t, some in zip(tensors, places, strict=True)]
        assert memory.sample(places).tobytes() == np.concatenate(parts).tobytes()


def test_a_sample_copies_no_weights_that_are_not_aligned():
    """Those that are mapped from a safetensors file may begin at any byte."""
    tensor = torch.frombuffer(bytearray(1 + (4 << 20)), dtype=torch.float32, offset=1)
    memory = TorchMemory(Layout.blocks([field_of("p", tensor)]), [tensor])
    tracemalloc.start()
    try:
        memory.sample([places_in(tensor.numel())])
        assert tracemalloc.get_traced_memory()[1] < tensor.numel() * tensor.element_size() / 10
    finally:
        tracemalloc.stop()
