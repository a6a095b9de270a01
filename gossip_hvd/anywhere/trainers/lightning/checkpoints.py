"""Keeps the ``ModelCheckpoint`` callbacks of all machines alike, although each has its own disk."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.trainers.lightning.patches import Patches, callbacks_of
from gossip_hvd.errors import CheckpointError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer, gather_values

PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")
"""The attributes of a ``ModelCheckpoint`` that name one file."""

PIECE = 1 << 25
"""Bytes of a checkpoint that travel in one operation."""

WHAT = "the best checkpoint"


def savers_of(trainer: Any) -> list[Any]:
    """Return the trainer's ``ModelCheckpoint`` callbacks."""
    return callbacks_of(trainer, "ModelCheckpoint")


def monitors_of(trainer: Any) -> list[Any]:
    """Return the callbacks that save or stop by a metric."""
    return [
        one for one in callbacks_of(trainer, "EarlyStopping") + savers_of(trainer) if one.monitor
    ]


def describe_monitors(trainer: Any) -> list[str]:
    """Name the callbacks that act on a metric, with their settings."""
    return sorted(one.state_key for one in monitors_of(trainer))


def keep_own_folders(trainer: Any, patches: Patches) -> None:
    """Under a strategy that spans the job, keep rank 0's folder from replacing each machine's."""

    def in_machine(path: str) -> Any:
        return gather_values(session.current().siblings, f"{path}", "the folder of checkpoints")[0]

    def set_up(hook: Callable[..., None], *arguments: Any, **options: Any) -> None:
        with Patches() as during:
            during.set(trainer.strategy, "broadcast", in_machine)
            hook(*arguments, **options)

    for saver in savers_of(trainer):
        patches.wrap(saver, "setup", set_up)


def save_last(trainer: Any, *, is_final: bool) -> str:
    """Save the checkpoint that ``ckpt_path="last"`` finds; all ranks of the trainer must call.

    Args:
        trainer: its replicas are merged.
        is_final: whether training stops now, so that no callback may replace this checkpoint by
            one that takes the epoch for finished.

    Returns:
        The path.
    """
    savers = sorted(savers_of(trainer), key=lambda one: not one.save_last)
    if not savers:
        trainer.save_checkpoint(path := os.path.join(trainer.default_root_dir, "last.ckpt"))
        return path
    saver = savers[0]
    if trainer.is_global_zero and os.path.islink(saver.last_model_path):
        os.unlink(saver.last_model_path)
    with Patches() as patches:
        patches.set(saver, "save_last", True)
        patches.set(saver, "save_weights_only", False)
        for name in () if is_final else ("_last_global_step_saved", "_last_checkpoint_saved"):
            patches.set(saver, name, getattr(saver, name, ""))  # It still saves its own.
        saver._save_last_checkpoint(trainer, saver._monitor_candidates(trainer))
    return f"{saver.last_model_path}"


def resume_at(trainer: Any, step: int) -> None:
    """Keep the callbacks from saving this step again, which a machine that joins would do alone."""
    for saver in savers_of(trainer):
        saver._last_global_step_saved = step


def states_of(trainer: Any) -> dict[str, Any]:
    """Return what the callbacks know of the best checkpoints, by their keys in a checkpoint."""
    states = {one.state_key: one.state_dict() for one in savers_of(trainer)}
    return {key: {**state, "dirpath": ""} for key, state in states.items()}


def take_over(trainer: Any, states: dict[str, Any]) -> None:
    """Load what ``states_of`` has returned on another machine."""
    localize(trainer, states)
    for saver in savers_of(trainer):
        if saver.state_key in states:
            saver.load_state_dict(states[saver.state_key])


def localize(trainer: Any, states: dict[str, Any]) -> None:
    """Replace the paths in the callbacks' states from another machine by those of this one."""
    for saver in savers_of(trainer):
        if (state := states.get(saver.state_key)) is not None:
            state |= {name: _own_path(saver, state[name]) for name in PATHS}
            scores = state["best_k_models"].items()
            state["best_k_models"] = {_own_path(saver, path): score for path, score in scores}
            state["dirpath"] = saver.dirpath


def _own_path(saver: Any, path: str) -> str:
    name = re.split(r"[/\\]", path)[-1]
    known = [*(getattr(saver, one) for one in PATHS), *saver.best_k_models]
    same = (one for one in known if os.path.basename(one) == name)
    return name and next(same, os.path.join(saver.dirpath, name))


def copy_best(trainer: Any) -> None:
    """Give each best checkpoint to the machines that came after it was saved; all ranks call."""
    for saver in sorted(savers_of(trainer), key=lambda one: one.state_key):
        if saver.monitor:
            session.current().collectives.with_same_ranks(partial(_copy, saver.best_model_path))


def _copy(path: str, ranks: Gatherer) -> None:
    """Copy a file or a folder from the first machine that has it to those that do not."""
    current = session.current()
    own = Path(path)
    is_local = bool(path) and "://" not in path and current.world.rank == current.node_ranks[0]
    files = sorted(one.name for one in own.iterdir()) if is_local and own.is_dir() else [""]
    every = gather_values(ranks, [is_local, is_local and own.exists(), files], WHAT)
    holders = [rank for rank, (_, exists, _) in enumerate(every) if exists]
    if all(exists for wants, exists, _ in every if wants):
        return
    if not holders:
        messages.warn(
            "best checkpoint lost",
            f"no machine has the best checkpoint any more, which was {own.name}.",
            where="rank_0",
        )
        return
    for name in every[holders[0]][2]:
        if name != os.path.basename(name) or name == os.pardir:
            raise CheckpointError(f"another machine's checkpoint has a file named {name!r}.")
        _copy_file(ranks, own / name, holders[0], keeps=is_local and ranks.rank not in holders)


def _copy_file(ranks: Gatherer, path: Path, root: int, *, keeps: bool) -> None:
    unfinished = path.with_name(f"{path.name}.{os.getpid()}.part") if keeps else None
    if unfinished:
        path.parent.mkdir(parents=True, exist_ok=True)
    with (
        open(path if ranks.rank == root else os.devnull, "rb") as source,
        open(unfinished or os.devnull, "wb") as target,
        session.current().patient(),
    ):
        while piece := ranks.allgather(source.read(PIECE), WHAT)[root]:
            target.write(piece)
    if unfinished:
        unfinished.replace(path)
