"""The all-reduce's use of NCCL under ``attach``; the checks are in ``programs/nccl_checks.py``."""

from __future__ import annotations

import pytest
import torch
from installed import needs
from launch import ROOT, launch

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(torch.cuda.is_available(), reason="make test-gpu runs NCCL itself"),
    needs("triton", "3.0", "the kernels of the all-reduce"),
]

HABITS = "a_backward_that_raises_is_repeated", "a_resume_is_exact"


def checked(folder, ranks, node_size, *names):
    environ = {"GLOO_SOCKET_IFNAME": "lo", "GOSSIP_HVD_NODE_SIZE": f"{node_size}"}
    program = ROOT / "tests" / "programs" / "nccl_checks.py"
    done = launch(
        program, ranks, f"{folder}", *names, launcher="torchrun", limit=400, environ=environ
    )
    assert done.code == 0, done.text
    assert [line for line in done.out.splitlines() if line.endswith(": ok")] == [
        f"{name}: ok" for name in names
    ]


def test_collectives_give_the_bits_of_the_wire(tmp_path):
    names = "collectives_overlap_with_backward", "a_spike_is_repeated_exactly"
    checked(tmp_path, 2, 1, *names, "one_full_gpu_takes_all_to_the_wire", HABITS[0])


@pytest.mark.release
def test_three_nodes_change_between_collectives_and_the_wire(tmp_path):
    checked(tmp_path, 3, 1, "candidates_change", "empty_blocks_keep_the_wire", HABITS[1])


def test_nodes_of_two_ranks_reduce_scatter(tmp_path):
    checked(tmp_path, 4, 2, "nodes_reduce_scatter", "a_tensor_in_another_order_is_all_reduced")


@pytest.mark.release
def test_a_reduce_scatter_bears_the_habits_of_scripts(tmp_path):
    checked(tmp_path, 4, 2, *HABITS, "a_backward_that_raises_leaves_nothing_behind")
