"""The compiled loops of the lead give NumPy's bits, and weights may lie at any address."""

import numpy as np
import pytest

from gossip_hvd.engine.weights import lead
from gossip_hvd.methods.contract import StepFactors
from gossip_hvd.methods.plan import WEIGHTS

SPECIAL = [0.0, -0.0, np.inf, -np.inf, 1e-45, 3e38]


def unaligned(values):
    """Return a copy that begins at an odd address, as tensors in a safetensors file may."""
    copy = np.empty(values.nbytes + 1, np.uint8)[1:].view(values.dtype)
    copy[...] = values
    return copy


@pytest.mark.parametrize("is_in_weights", [False, True])
@pytest.mark.parametrize("factors", [StepFactors(1.0, 8.1), StepFactors(0.63, 1.9), StepFactors()])
def test_the_compiled_loops_give_the_bits_of_numpy(factors, is_in_weights, monkeypatch):
    found = []
    for run in (lead._run_compiled, lambda *_: False):
        monkeypatch.setattr(lead, "_run_compiled", run)
        x, a, move = np.random.default_rng(0).standard_normal((3, 1003)).astype(np.float32)
        x[:6], a[:6], move[:6] = SPECIAL, 0, 0
        slots, one, seen = {WEIGHTS: unaligned(x), "a": a}, lead.Lead(None, "a"), []
        one._is_in_weights = is_in_weights
        with np.errstate(invalid="ignore"):
            one._remove(slots)
            slots[WEIGHTS] += move
            one._add(factors, slots)
            seen += [values.tobytes() for values in slots.values()]
            one._swap(slots)
        found.append([*seen, a.tobytes()])
    assert found[0] == found[1]
