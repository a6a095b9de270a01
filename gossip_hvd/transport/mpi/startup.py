"""Starts MPI with thread support and our settings, and finalizes it when the program ends."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import os
import sys
from typing import Any

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.children import in_child
from gossip_hvd.transport.mpi import tuning, wheel
from gossip_hvd.transport.mpi.implementations import SONAMES


def start() -> Any:
    """Import and so initialise MPI with full thread support; returns the MPI module.

    Raises:
        ConfigError: if MPI runs without thread support.
    """
    try:
        import mpi4py
    except ModuleNotFoundError:
        raise ConfigError("a job with Horovod or mpirun needs mpi4py: pip install mpi4py") from None

    mpi4py.rc.thread_level = "multiple"
    ours = "mpi4py.MPI" not in sys.modules
    if ours:
        # mpi4py would end MPI in forked children too, where that waits for ever.
        mpi4py.rc.finalize = False
        wheel.let_mpi4py_find_library()
    with tuning.applied():
        from mpi4py import MPI

        if ours:
            atexit.register(_finalize, MPI)
        _prefer_own_symbols()
        if not MPI.Is_initialized():
            MPI.Init_thread(MPI.THREAD_MULTIPLE)
    _warn_of_order(MPI)
    if MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        raise ConfigError(
            "MPI runs without MPI_THREAD_MULTIPLE, which Horovod's and our own threads need: "
            "call init() before anything else starts MPI, and use an MPI built with threads."
        )
    return MPI


def _prefer_own_symbols() -> None:
    """Keep MPI from calling TensorFlow's copy of the library hwloc, which crashes when MPI ends.

    MPI looks a function up at its first call, in some installations. TensorFlow and Horovod make
    TensorFlow's functions visible to all libraries, so MPI's own must be visible before.
    """
    for library in SONAMES:
        with contextlib.suppress(OSError):  # another MPI, or one that is part of the program
            ctypes.CDLL(library, mode=os.RTLD_GLOBAL | os.RTLD_NOLOAD)


@functools.cache
def _warn_of_order(MPI: Any) -> None:
    """Warn if MPI was imported before TensorFlow, when nothing can be done any more.

    This is only asked at the first start: TensorFlow may be imported after it.
    """
    imported = list(sys.modules)
    if "tensorflow" not in imported or MPI.COMM_WORLD.Get_rank():
        return
    if imported.index("mpi4py.MPI") < imported.index("tensorflow"):
        messages.warn(
            "order of imports",
            "mpi4py.MPI was imported before tensorflow. Then MPI may crash when the program ends, "
            "because both contain the library hwloc: import tensorflow first.",
        )


def _finalize(MPI: Any) -> None:
    """End MPI when the rank's program ends."""
    if not in_child() and MPI.Is_initialized() and not MPI.Is_finalized():
        MPI.Finalize()
