"""The budgets of the recipes, and of nodes with several GPUs; ``gpu/counts.py`` counts them."""

from __future__ import annotations

import json
import os
from collections import Counter
from pathlib import Path

import pytest
import torch
from launch import ROOT, launch
from machines import Machines, warm_torchrun

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="the stand-in does the counting"),
    pytest.mark.release,
]

SHRINK = 16
BUDGETED = ("sparse", "default", "accurate")
CASES = [
    *(f"1:1:{option}" for option in ("sparse", "accurate", "sparse+skip")),
    *(f"1:8:{option}" for option in BUDGETED),
    *(f"2:1:{option}" for option in (*BUDGETED, "sparse+bf16", "sparse+skip", "default+skip")),
    "2:1:five-levels+nccl",
    "3:1:sparse",  # Unequal nodes weigh every gradient.
]
PROGRAM = ROOT / "tests" / "gpu" / "counts.py"

COPIED = {"default": (1, 1)}
"""Shards that go to the host, and that come back."""


def test_the_budgets_of_a_step() -> None:
    environ = {"GLOO_SOCKET_IFNAME": "lo"}
    done = launch(PROGRAM, 4, f"{SHRINK}", *CASES, launcher="torchrun", limit=400, environ=environ)
    assert done.code == 0, done.text
    check_cases(CASES, done.out, 4)


def test_machines_that_meet_by_address_have_the_same_budgets(tmp_path: Path) -> None:
    """They are fault tolerant, so they also keep copies with which a round can be undone."""
    cases = [f"0:1:{option}" for option in BUDGETED]
    environ = {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}"}
    with Machines(tmp_path) as machines:
        both = [
            machines.start(
                f"{ranks}", *warm_torchrun(ranks), PROGRAM, SHRINK, *cases, environ=environ
            )
            for ranks in (2, 1)
        ]
        check_cases(cases, "".join(one.ends().text for one in both), 3)


def check_cases(cases: list[str], output: str, size: int) -> None:
    rows = [Counter(json.loads(line)) for line in output.splitlines() if line.startswith("{")]
    assert Counter(row["case"] for row in rows) == dict.fromkeys(cases, size), output
    checksums: dict[tuple[str, int], int] = {}
    for rank in rows:
        _, times, option = rank["case"].split(":")
        option, _, variant = option.partition("+")
        if variant == "nccl":  # Kernels that are only counted leave the ranks apart.
            check_reduce_scatter(rank)
            continue
        # The ranks of a node have equal weights, also after a round on a copy.
        node = rank["case"], rank["node"]
        assert checksums.setdefault(node, rank["checksum"]) == rank["checksum"], rank
        if option == "accurate":  # See test_torch_default_budget.py for nodes of one rank.
            check_all_reduce(rank, int(times))
            continue
        if rank["node_size"] > 1:  # Only votes, also in the step after a skipped one.
            assert 0 < rank["in_node"] <= 32 * (rank["node_size"] - 1), rank
        if variant == "skip":
            continue
        assert 0 < rank["kernels"] <= int(times) * 600, rank
        assert rank["waits"] <= 10, rank
        check_copies(rank, option, rank["model"] / rank["node_size"])
        if rank["node_size"] > 1:
            check_node(rank, option)


def check_all_reduce(rank: Counter, times: int) -> None:
    """The ranks of a node pass their means on as messages, and broadcast nothing."""
    weighed = 148 * rank["case"].startswith("0:")  # These nodes are unequal; one for each tensor.
    assert 0 < rank["kernels"] - weighed <= times * 250, rank  # with the mean inside the node
    assert rank["on_host"] == 0, rank
    assert rank["in_node"] <= 1.1 * rank["messages"] * (1 - 1 / rank["node_size"]), rank
    assert rank["collective"] <= rank["model"], rank


def check_reduce_scatter(rank: Counter) -> None:
    """The shrunk embedding, a third of the model, has no even slices, and is all-reduced."""
    assert 0 < rank["kernels"] <= 250, rank
    assert rank["scattered"] + rank["collective"] == rank["model"], rank
    assert rank["scattered"] > 0.65 * rank["model"], rank
    assert rank["in_node"] <= 0.55 * rank["messages"], rank


def check_copies(rank: Counter, option: str, shard: float) -> None:
    sample = 4 * 256 * 148  # Its 256 values of each tensor do not shrink with the model.
    if option == "sparse":
        assert 0 < rank["down"] <= 3 * sample + 0.02 * shard, rank
        assert 0 < rank["up"] <= 0.1 * shard, rank
        return
    down, up = (1.01 * shards * shard for shards in COPIED[option])
    assert 0 < rank["down"] <= down, rank
    assert 0 < rank["up"] <= up, rank


def check_node(rank: Counter, option: str) -> None:
    """DDP would all-reduce the model's bytes in about 14 calls; the shards are broadcast."""
    changed = 0.25 if option == "sparse" else 1
    # DDP's own reducer, which is not counted, is kept where the process group is the node.
    reduced = 0 if rank["case"] == "0:1:sparse" else rank["model"]
    assert 0 < rank["collective"] - reduced <= 1.02 * changed * rank["model"], rank
    assert rank["calls"] <= 30, rank
