"""Recognizes a quantized base model that each machine has made from the same weights.

bitsandbytes quantizes while a model is loaded, and two models of GPU round differently. So the
last bits of the scales differ, and with them the length of the text that describes a layer. Such
weights are frozen, and their layers cannot load them again. Machines therefore compare a
fingerprint that tolerates rounding, and each keeps its own.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Mapping
from typing import Any

import torch

from gossip_hvd.torch.core.operations.digests import digest_to_store
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.operations.pieces import bytes_of, is_wrapper

DESCRIPTION = ".quant_state."
"""Follows the name of a 4-bit weight in the key of the text that describes it."""

SCALES = ("absmax", "quant_map", "nested_absmax", "nested_quant_map")
"""The other entries that a ``state_dict`` has below the name of a 4-bit weight."""

FINGERPRINT = "quantized weight"
"""The key by which a fingerprint is recognized in a ``state_dict``."""

SAMPLED, ROUNDED = 256, 2
"""The bytes of a weight that are compared, and how many of them rounding may have changed."""

SCALE_TOLERANCE = 1e-3


def is_quantized(tensor: torch.Tensor) -> bool:
    """Whether a parameter holds codes, whose mean would be no weight."""
    if getattr(tensor, "quant_state", None) is not None:
        return True
    return tensor.is_quantized or (is_wrapper(tensor) and not is_dtensor(tensor))


def four_bit_weights(state: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return by the name of each weight of bitsandbytes all its keys; the last is the text."""
    found = {}
    for key in state:
        name, is_description, _ = key.partition(DESCRIPTION)
        if is_description and name in state and not is_dtensor(state[name]):
            scales = [f"{name}.{one}" for one in SCALES if f"{name}.{one}" in state]
            found[name] = [name, *scales, key]
    return found


def fingerprint_of(state: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return a sample of the codes of a 4-bit weight, and the sum of its scales."""
    codes = bytes_of(state[name].detach())
    sample = codes[:: codes.numel() // SAMPLED | 1][:SAMPLED]
    scales = state.get(f"{name}.nested_absmax", state[f"{name}.absmax"])
    return {FINGERPRINT: bytes(sample.tolist()).hex(), "scale": float(scales.sum())}


def is_same_weight(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Whether two fingerprints differ by rounding at most."""
    codes = bytes.fromhex(one[FINGERPRINT])
    other_codes = bytes.fromhex(other[FINGERPRINT])
    if len(codes) != len(other_codes) or sum(map(operator.ne, codes, other_codes)) > ROUNDED:
        return False
    return math.isclose(one["scale"], other["scale"], rel_tol=SCALE_TOLERANCE)


def is_fingerprint(value: object) -> bool:
    """Whether ``with_fingerprints`` has put this value in the place of a weight."""
    return isinstance(value, dict) and FINGERPRINT in value


def with_fingerprints(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a model's ``state_dict`` with a fingerprint in the place of each quantized weight."""
    weights = four_bit_weights(state)
    replaced = {name: fingerprint_of(state, name) for name in weights}
    for name, value in state.items():
        if name not in weights and isinstance(value, torch.Tensor) and is_quantized(value):
            replaced[name] = {FINGERPRINT: digest_to_store(value), "scale": 1.0}
    if not replaced:
        return state
    left_out = {key for keys in weights.values() for key in keys}
    return {key: value for key, value in state.items() if key not in left_out} | replaced
