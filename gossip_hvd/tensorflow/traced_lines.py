"""Counts an operation that the script runs or adds to a graph; see ``ScriptCalls``."""

from __future__ import annotations

import sys

from gossip_hvd.collectives.script_calls import ScriptCalls, is_called_by_script
from gossip_hvd.job import session


def count_script_call() -> None:
    """Count the operation that begins or is being traced, if the script has called it."""
    tf, calls = sys.modules.get("tensorflow"), session.current().service(ScriptCalls)
    if tf is None or not tf.inside_function():
        calls.count()
        return
    # Unlike Python's stack, an operation's traceback has the lines from before AutoGraph.
    frames = [(one.filename, one.name) for one in tf.constant(0).op.traceback]
    calls.begun += is_called_by_script(reversed(frames))


vars(count_script_call)["autograph_info__"] = None  # ``do_not_convert``, without TensorFlow
