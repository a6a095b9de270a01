"""Saves a trainer's checkpoint on a machine that is cut off from the job, before its program ends.

A machine that cannot tell a dead peer from a cut link must stop (``elastic/view.py``), and it may
have the only copy of the progress. The error comes in the middle of a step, and nobody is left to
merge with. So the checkpoint holds this machine's replica, and a resumed job repeats that step.
"""

from __future__ import annotations

from collections.abc import Callable

from gossip_hvd import messages


def save_before_ending(step: int, save: Callable[[], object]) -> None:
    """Call ``save``, which returns the checkpoint's path; all ranks of this machine must call."""
    if not step:
        return
    try:
        path = save()
    except Exception as error:  # The loss of the job stays the error that ends the program.
        messages.warn(
            "last checkpoint",
            f"this machine is cut off from the job, and cannot save a checkpoint: {error}",
        )
        return
    messages.show(
        f"this machine is cut off from the job. It has saved step {step} in {path}", where="machine"
    )
