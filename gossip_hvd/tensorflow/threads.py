"""TensorFlow's inter-op threads: one must send a bucket while another goes on with backward.

By default there is one for each core that the process may use, and MPI often binds a rank to one.
"""

from __future__ import annotations

import os
from contextlib import suppress

import tensorflow as tf

FOR_OVERLAP = 2


def provide_threads_for_overlap() -> None:
    """Raise TensorFlow's default to what the overlap needs; a number of the user's stays."""
    if not _chosen_threads() and _usable_cores() < FOR_OVERLAP:
        with suppress(RuntimeError):  # TensorFlow has made its threads already.
            tf.config.threading.set_inter_op_parallelism_threads(FOR_OVERLAP)


def has_threads_for_overlap() -> bool:
    """Return whether TensorFlow can run two operations of a graph at once."""
    return (_chosen_threads() or _usable_cores()) >= FOR_OVERLAP


def _chosen_threads() -> int:
    """Return the number that is set; 0 for the default, negative for the caller's thread only."""
    variable = os.environ.get("TF_NUM_INTEROP_THREADS", "").strip()
    of_variable = int(variable) if variable.isdecimal() else 0
    return int(tf.config.threading.get_inter_op_parallelism_threads()) or of_variable


def _usable_cores() -> int:
    return len(os.sched_getaffinity(0))
