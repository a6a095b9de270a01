"""Finds the line of the script that adds an operation to a graph, where no stack shows it later."""

from __future__ import annotations

import sys

from gossip_hvd.collectives.script_calls import script_line


def traced_line() -> str | None:
    """Return the argument for ``ScriptCalls.timed``: None unless a graph is being traced."""
    tf = sys.modules.get("tensorflow")
    if tf is None or not tf.inside_function():
        return None
    # Unlike Python's stack, an operation's traceback has the lines from before AutoGraph.
    frames = [(one.filename, one.lineno, one.name) for one in tf.constant(0).op.traceback]
    return script_line(reversed(frames))


vars(traced_line)["autograph_info__"] = None  # ``do_not_convert``, without importing TensorFlow
