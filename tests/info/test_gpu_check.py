"""The self-test trains on a GPU whenever the framework has one, and says why if it has none."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from launch import launch
from ranks import Job, on_ranks

from gossip_hvd.tools.info.gpu_check import check_gpu, select_gpu
from gossip_hvd.tools.info.report import horovod_lines

NAMES = ["NVIDIA H200"]


def program(count, *, nccl=False, cuda=True, problem=""):
    """A framework with so many GPUs, which records what it is asked to do."""
    made = SimpleNamespace(node_sizes=[], selected=[], uses_nccl=lambda: nccl)
    made.steps_on_gpu = lambda node_size: made.node_sizes.append(node_size) or problem
    made.GPUS = SimpleNamespace(
        count=lambda: count,
        select=made.selected.append,
        is_built_for_cuda=lambda: cuda,
        advice=lambda: "the remedy",
    )
    return made


@pytest.mark.parametrize(
    ("ranks", "count", "nccl", "node_sizes", "words"),
    [
        (2, 1, False, [1, 2], "averaged 2 ranks in host memory"),
        (2, 1, True, [1], "NCCL needs a GPU a rank, and was not tried"),
        (2, 8, True, [1, 2], "averaged 2 ranks by NCCL"),
        (4, 3, True, [1, 2], "averaged 2 ranks by NCCL"),
    ],
)
def test_steps_are_tried_in_every_case(ranks, count, nccl, node_sizes, words):
    framework = program(count, nccl=nccl)
    verdict, said = check_gpu(framework, ranks, NAMES)
    assert (verdict, framework.node_sizes) == ("ok", node_sizes)
    assert words in said
    for rank in range(ranks):
        select_gpu(framework, rank)
    for first in range(0, ranks, node_sizes[-1]) if nccl else ():
        assert len({*framework.selected[first : first + node_sizes[-1]]}) == node_sizes[-1]


def test_a_wrong_step_fails():
    assert check_gpu(program(1, problem="weight 7"), 2, NAMES) == ("FAIL", "NVIDIA H200: weight 7")


def test_a_gpu_that_the_framework_cannot_use_is_named():
    assert check_gpu(program(0), 2, NAMES) == ("FAIL", "NVIDIA H200: the remedy")
    assert check_gpu(program(0, cuda=False), 2, NAMES) == ("none", "NVIDIA H200: the remedy")
    assert check_gpu(program(0), 2, [])[0] == "none"


def test_the_report_says_for_each_framework_where_gpu_tensors_are_averaged():
    parts = {"pytorch": True, "tensorflow": False}
    frameworks = {n: {"built": "2", "installed": "2", "nccl": nccl} for n, nccl in parts.items()}
    assert horovod_lines({"folder": "here", "frameworks": frameworks})[1:] == [
        "built for pytorch 2, with NCCL for GPU tensors",
        "built for tensorflow 2, without NCCL for GPU tensors, which are averaged in host memory",
    ]


@pytest.mark.extended(except_rows="keras-torch")
@on_ranks([Job(2, adapter="tensorflow"), Job(2, adapter="keras-torch")], bare=True)
def test_keras_takes_its_steps_and_notices_that_they_were_on_the_cpu(me):
    from unittest import mock

    from gossip_hvd.tools.info.selftests import with_keras as selftest

    if selftest.GPUS.count():
        return  # There the self-test itself is the test.
    assert selftest.steps_on_gpu(node_size=2) == "Keras has put the weights on the CPU"
    assert NAMES[0] in check_gpu(selftest, me.size, NAMES)[1]
    with mock.patch.object(selftest.GPUS, "count", return_value=1), selftest._on_the_cpu():
        assert selftest._placement()


UNDER_TORCHRUN = """
from gossip_hvd.tools.info.selftests import with_ddp
with_ddp.STEPS = 60
with with_ddp.process_group(2):
    for node_size in (1, 2):
        assert not any(problem for _, problem in with_ddp.checks(node_size))
    assert not with_ddp.uses_nccl() or with_ddp.GPUS.count() > 1
"""


@pytest.mark.release
@pytest.mark.slow
def test_under_torchrun_one_process_group_serves_both_node_sizes():
    pytest.importorskip("torch")
    environ = {"GLOO_SOCKET_IFNAME": "lo"}
    outcome = launch(UNDER_TORCHRUN, 2, launcher="torchrun", environ=environ, limit=120)
    assert outcome.code == 0, outcome.text
