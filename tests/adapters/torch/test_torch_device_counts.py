"""What a step of GPT-2 asks of a GPU stays within its budget; ``gpu/counts.py`` counts it."""

from __future__ import annotations

import json
from collections import Counter

import pytest
import torch
from gpu.values import OPTIONS
from launch import ROOT, launch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="the stand-in does the counting"),
]

SHRINK = 16
BUDGETED = ("sparse", "default", "accurate")
CASES = [
    *(f"1:1:{option}" for option in (*OPTIONS, "sparse+skip")),
    *(f"1:8:{option}" for option in BUDGETED),
    *(f"2:1:{option}" for option in (*BUDGETED, "sparse+bf16", "sparse+skip", "default+skip")),
]

COPIED = {"default": (1, 2), "accurate": (1, 1), "int8": (1, 2), "int4": (1, 2)}
"""Shards that go to the host, and that come back."""


@pytest.fixture(scope="module")
def counts() -> dict[str, list[Counter]]:
    """By case, the counts of each of four ranks."""
    program, environ = ROOT / "tests" / "gpu" / "counts.py", {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(program, 4, f"{SHRINK}", *CASES, launcher="torchrun", limit=100, environ=environ)
    assert done.code == 0, done.text
    rows = [json.loads(line) for line in done.out.splitlines() if line.startswith("{")]
    rows.sort(key=lambda row: row["rank"])
    found = {case: [Counter(row) for row in rows if row["case"] == case] for case in CASES}
    assert {*map(len, found.values())} == {4}
    return found


def test_the_budgets_of_a_step(counts: dict[str, list[Counter]]) -> None:
    """One test, so that one worker launches the job."""
    for case, ranks in counts.items():
        size, larger, option = case.split(":")
        node_size, times, (option, _, variant) = int(size), int(larger), option.partition("+")
        # The ranks of a node have equal weights, also after a round on a copy.
        assert len({rank["checksum"] for rank in ranks[:node_size]}) == 1, case
        for rank in ranks if variant != "skip" else ():
            assert 0 < rank["kernels"] <= times * (600 if option in BUDGETED else 1000), rank
            assert rank["waits"] <= 10, rank
            check_copies(rank, option, rank["model"] / node_size)
            if node_size > 1:
                check_node(rank, option)


def check_copies(rank: Counter, option: str, shard: float) -> None:
    if option == "sparse":
        # Three samples of 256 values of each tensor do not shrink with the model.
        samples = 3 * 4 * 256 * 148
        assert 0 < rank["down"] <= samples + 0.02 * shard, rank
        assert 0 < rank["up"] <= 0.1 * shard, rank
        return
    for way, shards in zip(("down", "up"), COPIED[option], strict=True):
        assert 0 < rank[way] <= 1.01 * shards * shard, rank


def check_node(rank: Counter, option: str) -> None:
    """DDP would all-reduce the model's bytes in about 14 calls; the shards are broadcast."""
    changed = 0.25 if option == "sparse" else 1
    assert rank["model"] < rank["collective"] <= 1.01 * (1 + changed) * rank["model"], rank
    assert rank["calls"] <= 30, rank
    assert 0 < rank["in_node"] <= 8, rank
