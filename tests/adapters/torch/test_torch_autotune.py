"""Horovod's tuner does not try long cycles where the reductions of a node cannot end a trial."""

import csv

import pytest
from launch import launch

PROGRAM = """
import os, torch
import gossip_hvd.torch as hvd

hvd.init(node_size=2, horovod_scope="world")
assert "HOROVOD_CYCLE_TIME" not in os.environ
for _ in range(260):  # Three warm-ups and a trial take 200.
    hvd.allreduce(torch.ones(1), name="traffic")
hvd.shutdown()
"""


@pytest.mark.slow
@pytest.mark.extended
def test_the_cycle_is_not_tuned_beside_the_sets_of_nodes(tmp_path):
    log = tmp_path / "tuned.csv"
    environ = {"HOROVOD_AUTOTUNE": "1", "HOROVOD_AUTOTUNE_LOG": f"{log}"}
    outcome = launch(PROGRAM, 3, limit=60, environ=environ)
    assert outcome.code == 0, outcome.text
    trials = csv.DictReader(log.read_text().splitlines())
    assert {float(trial["cycle_time_ms"]) for trial in trials} == {1}
