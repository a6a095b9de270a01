"""``observe``: see what the running job spends its time on."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.job.session import current
from gossip_hvd.observe.observation import Observation, Wanted
from gossip_hvd.observe.tensorboard import missing


def observe(
    folder: str | os.PathLike[str] | None = None,
    *,
    every: int = 50,
    callback: Callable[[dict[str, float], int], object] | None = None,
    tensorboard: bool = False,
    segments: bool = False,
) -> Observation:
    """Observe what this job spends its time on, from now on; all ranks must call, after ``init``.

    Each rank writes a file of JSON lines. ``python -m gossip_hvd report FOLDER`` makes a page and a
    trace of them. ``GOSSIP_HVD_OBSERVE=FOLDER`` does the same without a change of the program. A
    second call ends the first observation.

    If the disk is full or the callback raises an exception, training continues after one warning.

    Args:
        folder: where ranks write; files of an earlier run are replaced. None for no files.
        every: steps between two calls of ``callback``, and between two samples from which the
            consensus distance is estimated; the files get more samples of the first steps.
        callback: is given a dictionary of numbers and the number of steps so far, such as
            ``wandb.log`` or ``mlflow.log_metrics``; ranks may differ, and most programs pass it on
            rank 0 only.
        tensorboard: whether this rank writes the same numbers for TensorBoard, below ``folder``.
        segments: whether rank 0's numbers have the consensus distance of every segment too; the
            files always have it.

    Returns:
        The observation, with ``log(loss=…)``, ``values()``, ``reset()`` and ``close()``.

    Raises:
        ConfigError: on every rank, if ranks differ in ``folder`` or ``every``; and for arguments
            that cannot work.

    Example:
        >>> seen = []
        >>> observation = hvd.observe(every=10, callback=lambda values, step: seen.append(values))
        >>> observation.close()
    """
    place = None if folder is None else Path(folder).expanduser()
    wanted = Wanted(place, every, callback, tensorboard, segments)
    session = current()
    run_all_pending()
    lacks = missing() if tensorboard else ""
    facts = {"folder": folder, "every": every, "what it lacks": lacks}
    require_agreement(session.world, "observe", facts)
    if lacks:
        raise ConfigError(f"observe(tensorboard=True) needs {lacks}")
    return session.observe(wanted)
