"""What the papers' gossip asks of a GPU in a step of GPT-2; ``gpu/counts.py`` counts it."""

from __future__ import annotations

import json
from collections import Counter

import pytest
import torch
from installed import needs
from launch import ROOT, launch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="the stand-in does the counting"),
    needs("triton", "3.6", "a kernel"),
]

OPERATIONS, WAITS = 250, 2

EVERY_METHOD = {
    "crossover": 8,
    "crossover+int4": 1.3,
    "gossip_pga": 8,
    "gossip_pga+int4": 1.3,
    "gossip_pga+mean": 8,
    "gossip_aga": 8,
    "gossip_aga+int4": 1.3,
    "gossip_aga+mean": 8,
    "gossipgrad": 24,
    "gossipgrad+int4": 9.3,
    "sgp": 8,
    "sgp+int4": 1.3,
    "gossip": 8,
    "gossip+int4+delayed": 1.3,
    "local_sgd": 0,
    "local_sgd+mean": 8,
}
"""The bytes of a weight's messages, in both directions. GossipGraD also sends Adam's state, beside
4 bits in 16. A global mean is always exact."""

VARIANTS = {
    "crossover+delayed": 8,
    "crossover+int4+delayed": 1.3,
    "gossip_pga+int4+delayed": 1.3,
    "gossip_pga+int4+mean": 8,
    "gossipgrad+delayed": 24,
    "gossipgrad+int4+delayed": 9.3,
    "gossipgrad+int4+int8": 7,  # Some rows of the variance are sent again in full.
    "sgp+uneven+delayed": 8,
    "sgp+uneven+int4+delayed": 1.3,
}

SAMPLE = 4 * 256 * 148
"""Bytes of the weights that show a load; they do not shrink with the model."""


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(EVERY_METHOD, marks=pytest.mark.extended, id="every method"),
        pytest.param(VARIANTS, marks=pytest.mark.release, id="variants"),
    ],
)
def test_a_step_stays_within_its_budget_and_gives_the_weights_of_the_cpu(names):
    cases = [f"1:1:{name}{where}" for name in names for where in ("", "+cpu")]
    program, environ = ROOT / "tests" / "gpu" / "counts.py", {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(program, 2, "16", *cases, launcher="torchrun", limit=300, environ=environ)
    assert done.code == 0, done.text
    rows = [Counter(json.loads(line)) for line in done.out.splitlines() if line.startswith("{")]
    found = {(row["case"].removeprefix("1:1:"), row["rank"]): row for row in rows}
    for name, nbytes in names.items():
        for rank in range(2):
            row = found[name, rank]
            assert row["checksum"] == found[f"{name}+cpu", rank]["checksum"], row
            assert row["kernels"] <= OPERATIONS, row
            assert row["waits"] <= WAITS * bool(nbytes), row
            moved = row["down"] + row["up"]
            samples = SAMPLE * ("int4" in name or "delayed" in name)
            assert 0.8 * nbytes <= 4 * moved / row["model"], row
            assert moved - samples <= 1.01 * nbytes * row["model"] / 4, row
