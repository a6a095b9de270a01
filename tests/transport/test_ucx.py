"""Under ``make test-ucx``, the ranks really talk through UCX's TCP transport."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from ranks import Job, on_ranks

from gossip_hvd.transport.backlog import tcp_sockets

pytestmark = [pytest.mark.ucx, pytest.mark.slow]


@on_ranks([Job(2)])
def test_the_ranks_use_ucx_and_one_mpi(me):
    # With this setting Open MPI does not start unless it can use UCX.
    assert {"OMPI_MCA_pml": "ucx", "UCX_TLS": "tcp,self"}.items() <= os.environ.items()
    mapped = {line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines()}
    for name in ("libmpi.so", "libucp.so"):
        (library,) = (Path(path) for path in mapped if f"/{name}" in path)
        assert library.is_relative_to(Path(sys.prefix).resolve())
    assert len(tcp_sockets()) > 1  # One leads to mpirun.
