"""A step of Keras on TensorFlow copies flat tensors between a GPU and the host, not variables."""

import json

import pytest
from launch import ROOT, launch

from gossip_hvd.tensorflow.announcing import AWAITED

COPIES = {
    "blocking": (1 + AWAITED, 0, 1),
    "backward": (1, 1, 1),
    "delayed": (1 + AWAITED, 0, 1),
    "predicted": (1, 2, 1),
    "gossipgrad": (2 + AWAITED, 0, 2),
    "allreduce": (1, 1, 1),
}
"""Tensors to the host in a step and for each bucket, and tensors back.

Some of the first are single numbers: those for which the step's announcement waits, the expected
clipping factor, and the norm of each predicted bucket. GossipGraD also sends the momentum.
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        pytest.param([*COPIES][:2], marks=pytest.mark.extended),
        pytest.param([*COPIES][2:], marks=pytest.mark.release),
    ],
    ids=lambda names: names[0],
)
def test_a_step_copies_one_tensor_each_way_and_gives_the_weights_of_the_host(names):
    program = ROOT / "tests" / "programs" / "keras_on_second_device.py"
    environ = {"KERAS_BACKEND": "tensorflow", "GOSSIP_HVD_CHECKS": "0"}
    done = launch(program, 2, *names, environ=environ, limit=200)
    assert done.code == 0, done.text
    rows = [json.loads(line) for line in done.out.splitlines() if line.startswith("{")]
    assert [row["case"] for row in rows] == names
    for row in rows:
        whole, each, up = COPIES[row["case"]]
        assert row["is_equal"], row
        assert (row["down"], row["up"]) == (whole + each * row["buckets"], up), row
        assert not each or 1 < row["buckets"] <= 8, row
