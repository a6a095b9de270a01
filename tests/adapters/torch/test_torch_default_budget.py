"""What the default's all-reduces ask of a GPU in a step of GPT-2; ``gpu/counts.py`` counts it."""

from __future__ import annotations

import json
from collections import Counter

import pytest
import torch
from gpu.gpt2 import Gpt2
from installed import needs
from launch import ROOT, launch

from gossip_hvd.auto.candidates import ALL_REDUCES, EXACT, FIVE_LEVELS, HOST, HOST_FP16

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="the stand-in does the counting"),
]

SHRINK = 16


@needs("triton", "3.0", "the kernels of the all-reduce")
@pytest.mark.extended(except_rows="2")
@pytest.mark.parametrize("nodes", [2, 8])
def test_each_candidate_of_the_default_stays_within_its_budget(nodes):
    cases = [f"1:1:{name}" for name in ALL_REDUCES] + [
        f"1:1:{FIVE_LEVELS}+nccl",
        f"1:1:{HOST}+nccl",
        f"1:1:{HOST_FP16}+nccl",
    ]
    program, environ = ROOT / "tests" / "gpu" / "counts.py", {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(
        program, nodes, f"{SHRINK}", *cases, launcher="torchrun", limit=300, environ=environ
    )
    assert done.code == 0, done.text
    ranks = [Counter(json.loads(line)) for line in done.out.splitlines() if line.startswith("{")]
    assert Counter(rank["case"] for rank in ranks) == dict.fromkeys(cases, nodes), done.text
    vectors = [p.nbytes for p in Gpt2(SHRINK).parameters() if p.ndim == 1]
    tables = 30_000  # The sums and the tensors' addresses do not shrink with the model.
    for rank in ranks:
        name, model = rank["case"].removeprefix("1:1:"), rank["model"]
        assert rank["kernels"] <= 250, rank
        assert rank["waits"] <= 1, rank
        assert rank["on_host"] == 0, rank
        assert rank["kept"] <= model + 300e6 / SHRINK**2, rank
        if name.endswith("+nccl"):  # No message crosses PCIe to the host.
            assert rank["calls"] > 0, rank
            assert rank["down"] + rank["up"] <= tables, rank
            continue
        bits = 32 if name == EXACT else ALL_REDUCES[name].method.bits_per_value
        assert rank["messages"] <= 1.01 * model * bits / 32 + sum(vectors), rank
        assert 0 < rank["down"] <= rank["messages"] + tables, rank
        assert 0 < rank["up"] <= rank["messages"] + (nodes - 1) * rank["terms"] + tables, rank
