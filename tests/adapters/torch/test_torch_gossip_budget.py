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

BUDGETS = {
    "crossover": (250, 2, 8),
    "crossover+int4+delayed": (250, 2, 1.3),
    "gossipgrad": (250, 2, 24),
    "crossover+delayed": (250, 2, 8),
    "crossover+int4": (350, 2, 1.3),
    "gossip_pga": (250, 2, 8),
    "gossip_pga+int4+delayed": (250, 2, 1.3),
    "gossip_aga": (250, 2, 8),
    "gossip_aga+int4": (250, 2, 1.3),
    "gossipgrad+int4": (460, 2, 9.3),
    "gossip": (250, 2, 8),
    "gossip+int4+delayed": (250, 2, 1.3),
    "local_sgd": (250, 0, 0),
}
"""Operations, waits, and PCIe bytes a weight. GossipGraD also sends Adam's state."""

SAMPLE = 4 * 256 * 148
"""Bytes of the weights that show a load; they do not shrink with the model."""

FIRST, *OTHERS = [*BUDGETS][:3], [*BUDGETS][3:9], [*BUDGETS][9:]


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(FIRST, marks=pytest.mark.extended),
        *(pytest.param(names, marks=pytest.mark.release) for names in OTHERS),
    ],
    ids=lambda names: names[0],
)
def test_a_step_stays_within_its_budget_and_gives_the_weights_of_the_cpu(names):
    cases = [f"1:1:{name}{where}" for name in names for where in ("", "+cpu")]
    program, environ = ROOT / "tests" / "gpu" / "counts.py", {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(program, 2, "16", *cases, launcher="torchrun", limit=300, environ=environ)
    assert done.code == 0, done.text
    rows = [Counter(json.loads(line)) for line in done.out.splitlines() if line.startswith("{")]
    found = {(row["case"].removeprefix("1:1:"), row["rank"]): row for row in rows}
    for name in names:
        operations, waits, nbytes = BUDGETS[name]
        for rank in range(2):
            row = found[name, rank]
            assert row["checksum"] == found[f"{name}+cpu", rank]["checksum"], row
            assert row["kernels"] <= operations, row
            assert row["waits"] <= waits, row
            moved, samples = row["down"] + row["up"], SAMPLE * ("+" in name)
            assert 0.8 * nbytes <= 4 * moved / row["model"], row
            assert moved - samples <= 1.01 * nbytes * row["model"] / 4, row
