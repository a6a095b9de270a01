"""Every fault of ``faults.py`` on real ranks: the job reports it, ends soon and leaves nothing."""

from __future__ import annotations

import subprocess

import pytest
from fault import Fault, Seen, leaked_since, run_all, torch_memory
from faults import ALL
from launch import mpi_name

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def seen(request: pytest.FixtureRequest) -> dict[str, Seen]:
    """The results of all selected faults. Several launches run at the same time."""
    wanted = [
        item.callspec.params["fault"]
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.function is test_fault
    ]
    return {
        fault.what: found
        for fault, found in run_all([one for one in wanted if mpi_name() not in one.not_under])
    }


@pytest.mark.release
@pytest.mark.parametrize("fault", ALL, ids=lambda fault: fault.what.replace(" ", "-"))
def test_fault(fault: Fault, seen: dict[str, Seen]) -> None:
    if mpi_name() in fault.not_under:
        pytest.skip(f"the launcher of {mpi_name()} behaves otherwise")
    found = seen[fault.what]
    assert not found.wrong(fault), found.outcome.text


def test_only_new_shared_memory_of_an_ended_process_is_a_leak(tmp_path):
    command = ["sh", "-c", "echo; read line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()  # Until it runs, it may have no command line.
        # Another program left this file long ago, and the process has inherited its number.
        (tmp_path / f"torch_{process.pid}_1_0").touch()
        before = torch_memory(tmp_path)
        (new := tmp_path / f"torch_{process.pid}_2_0").touch()
        assert not leaked_since(before, tmp_path)
    assert leaked_since(before, tmp_path) == {new}
