"""Ordinary scripts on machines that meet by address, of which some are lost."""

from __future__ import annotations

import re

import pytest
from launch import PROGRAMS, launch

pytestmark = pytest.mark.slow

PROGRAM = PROGRAMS / "tolerant_scripts.py"
CASES = re.findall(r"^def (case_\w+)", PROGRAM.read_text(), re.MULTILINE)
GROUPS = {
    "means": ("dies",),
    "features": ("optimizers", "unfreezing", "needs_all"),
    "sharded": ("sharded",),
    "stops": ("sigterm", "request", "trainer"),
    "waits": ("busy", "fewer"),
}
"""The cases that share a launch, by words of their names."""


def cases_of(group):
    return [case for case in CASES if any(word in case for word in GROUPS[group])]


@pytest.mark.extended
def test_survivors_do_not_train_on_without_a_lost_machines_rows():
    program = PROGRAMS / "lost_rows_cases.py"
    outcome = launch(program, 1, launcher="python", cold=True, limit=300)
    assert outcome.out.count("passed: ") == program.read_text().count("def case_"), outcome.text


@pytest.mark.release
@pytest.mark.parametrize("group", GROUPS)
def test_scripts_on_forked_machines(group):
    assert sorted(case for one in GROUPS for case in cases_of(one)) == sorted(CASES)
    if group == "sharded":
        from gossip_hvd.torch.core.operations.compat import HAS_FSDP2

        if not HAS_FSDP2:
            pytest.skip("this PyTorch has no fully_shard")
    outcome = launch(PROGRAM, 1, *cases_of(group), launcher="python", cold=True, limit=600)
    assert outcome.out.split()[1::2] == cases_of(group), outcome.text
