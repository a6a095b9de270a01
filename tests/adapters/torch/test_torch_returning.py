"""An elastic Horovod script on machines that meet, of which one is killed and started again."""

from __future__ import annotations

import sys

import pytest
from launch import PROGRAMS
from machines import Machines
from repeats import soak_only

pytestmark = pytest.mark.slow

COMMAND = sys.executable, PROGRAMS / "returning_horovod.py"


@pytest.mark.release
@pytest.mark.parametrize("lost", ["b", *soak_only("a")])
def test_a_machine_returns_with_its_numbers_and_the_end_is_checked(lost, tmp_path):
    roles = {name: "dies" if name == lost else "stays" for name in "ab"}
    with Machines(tmp_path, ON_NODE_LOSS="continue") as machines:
        both = {"a": machines.start("a", *COMMAND, roles["a"], 2)}
        both["a"].wait_for("waiting for 1 more")
        both["b"] = machines.start("b", *COMMAND, roles["b"], 5)
        before = both.pop(lost).ends(well=False)
        (survivor,) = both.values()
        survivor.wait_for("step 11.")
        again = machines.start(lost, *COMMAND, "returns", 0)
        for one in (again, survivor):
            assert "only machine 1 has changed them" in one.ends(well=False).text, one.text
    for one in (before, survivor):  # The second machine was further.
        assert "trains: from 5 with 5" in one.text
    assert again.lines("begins: ") == before.lines("begins: ") != survivor.lines("begins: ")
    shares = "shares: {'rate': 0.02} ['name0', 'name1'] 50"
    assert again.lines("shares: ") == survivor.lines("shares: ") == [shares]
    for collective in ("broadcast", "allreduce", "allgather"):
        assert f"{collective} at returning_horovod.py" in again.text
    assert ("nobody saves until that machine returns" in survivor.text) == (lost == "a")
