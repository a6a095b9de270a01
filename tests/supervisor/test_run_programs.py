"""Unchanged programs from their own packages train under ``run``; see ``benchmarks/programs``."""

from __future__ import annotations

from importlib.util import find_spec

import pytest
from launch import ROOT, SLOWER

from benchmarks.programs.programs import PROGRAMS, pretrained
from benchmarks.programs.trial import BATCH, STEPS, try_program
from gossip_hvd.anywhere.trainers.automatic.training import MARKER

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize("name", ["trl", "lightning"])
def test_two_hosts_divide_the_rows_survive_a_kill_and_reach_the_loss_of_ddp(
    name, tmp_path, monkeypatch
):
    program = PROGRAMS[name]
    if missing := [one for one in program.packages if not find_spec(one)]:
        pytest.skip(f"{missing[0]} is not installed")
    pretrained(program.model)
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}")
    monkeypatch.setenv("PROBE_HIDDEN", "tensorflow keras sklearn")
    found = try_program(program, tmp_path, SLOWER)
    print(found._replace(output=""))
    assert not found.faults, found
    assert found.rows[0] == BATCH * STEPS
    assert "run adds the mean of the machines' gradients" in found.output
    assert f"A step has {2 * BATCH} samples" in found.output
    assert not [*tmp_path.rglob(MARKER)], "the training is finished"
