"""MPI and TensorFlow both contain the library hwloc, so the order of their imports matters."""

from __future__ import annotations

import pytest
from launch import launch

pytestmark = [pytest.mark.slow, pytest.mark.release]

WARNING = "mpi4py.MPI was imported before tensorflow"


@pytest.mark.parametrize("first", ["from mpi4py import MPI", "import gossip_hvd.tensorflow"])
def test_mpi_before_tensorflow_is_named(first: str) -> None:
    program = f"""
{first}
from mpi4py import MPI
import tensorflow
import gossip_hvd.tensorflow as hvd
hvd.init()
"""
    assert WARNING in launch(program, 1, limit=120.0, cold=True).err


@pytest.mark.parametrize(
    "first",
    [
        "import tensorflow; from mpi4py import MPI",
        "import gossip_hvd.torch as hvd; hvd.init(); hvd.shutdown(); import tensorflow",
    ],
)
def test_other_orders_end_normally(first: str) -> None:
    program = f"""
{first}
import gossip_hvd.tensorflow as hvd
hvd.init()
"""
    outcome = launch(program, 1, limit=120.0, cold=True)
    assert outcome.code == 0, outcome.text
    assert WARNING not in outcome.err
