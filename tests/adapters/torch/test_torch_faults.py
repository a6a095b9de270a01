"""Every fault of ``faults.py`` on real ranks: the job reports it, ends soon and leaves nothing."""

from __future__ import annotations

import pytest
from fault import Fault, Seen, run_all
from faults import ALL
from launch import mpi_name

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def seen(request: pytest.FixtureRequest) -> dict[str, Seen]:
    """The results of all selected faults. Several launches run at the same time."""
    wanted = [
        item.callspec.params["fault"]
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.path == request.path
    ]
    return {
        fault.what: found
        for fault, found in run_all([one for one in wanted if mpi_name() not in one.not_under])
    }


@pytest.mark.parametrize("fault", ALL, ids=lambda fault: fault.what.replace(" ", "-"))
def test_fault(fault: Fault, seen: dict[str, Seen]) -> None:
    if mpi_name() in fault.not_under:
        pytest.skip(f"the launcher of {mpi_name()} behaves otherwise")
    found = seen[fault.what]
    assert not found.wrong(fault), found.outcome.text
