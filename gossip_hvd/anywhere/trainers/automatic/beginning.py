"""Decides with the other machines how a training under ``run`` begins: resumed, anew, or never.

A checkpoint belongs to the settings, the data and the weights with which its training began. A
program without a seed draws some of these from the job's seed, which is new in every start. If they
differ, ``run`` therefore starts the program again with the seed in the marker. Tensors that are
random beyond that seed also differ between the machines. So the marker keeps the hashes of those
tensors on which the machines agreed, and only these must be the same in the next start.

A later stage may also draw tensors from a seeded generator, which is elsewhere if the stages before
have not been trained again. But then their results are unchanged, so nothing needs to be compared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch

from gossip_hvd import messages
from gossip_hvd.anywhere.data.row_sample import Reading, hash_data
from gossip_hvd.anywhere.rendezvous.run_folder import (
    EARLIER_SEED,
    STOP,
    UNFINISHED,
    current_run,
    current_task,
)
from gossip_hvd.anywhere.supervisor.unattached import stop_program
from gossip_hvd.anywhere.trainers.automatic.own_folder import require_own_folders
from gossip_hvd.anywhere.trainers.automatic.training import Training, ended, is_first_local_rank
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.core.operations.digests import digest_to_store

WAYS_ON = (
    "To begin anew, give run the option --fresh, or choose another output folder. To go on from "
    "it, name it in the program's settings."
)

ROWS = "the number of a machine's rows in a step"


class Report(NamedTuple):
    """What one rank tells the others before a training.

    Attributes:
        is_stopped: whether its machine knows of a stop.
        has_trained: whether another training has come before under this ``run``.
        has_same_results: whether all trainings before have only loaded their last checkpoints.
        has_asked: whether its program names a checkpoint, whose weights it may have loaded.
        other_setting: says which setting has changed since its checkpoint was saved; or empty.
        other_weights: says the same of the weights with which the training begins.
        hashes: of these weights, from the first rank of each machine.
        last_step, seed: see ``Training``.
    """

    is_stopped: bool
    has_trained: bool
    has_same_results: bool
    has_asked: bool
    other_setting: str
    other_weights: str
    hashes: dict[str, str]
    last_step: int | None
    seed: int | None


def begin_training(
    training: Training,
    model: torch.nn.Module | None,
    find: Callable[[Path], Iterable[Path]],
    asked: Any,
    folders: Sequence[str | Path],
) -> Any:
    """Return the checkpoint that the trainer is to load, or ``asked``; all ranks must call.

    Args:
        training: the one that is about to begin, in a job whose machines have met.
        model: with the weights that the program has given it.
        find: returns the complete checkpoints in a folder.
        asked: the checkpoint that the program names, if any.
        folders: those into which the trainer saves checkpoints.

    Raises:
        SystemExit: with 0 if the job was stopped or must start again, and with 2 if the output
            folder is another machine's too, or holds an unfinished training that is not this one.
    """
    hashes = _hashes_of(model) if model is not None and is_first_local_rank() else {}
    training.look_for_checkpoint(find, asked)
    require_own_folders(folders)
    reports = _gather_reports(training, hashes)
    if any(report.is_stopped for report in reports):
        _end_stopped_program()
    other_settings = [report.other_setting for report in reports if report.other_setting]
    if other_settings:
        stop_program(f"{other_settings[0]} {WAYS_ON}")
    training.last_step = max((one.last_step for one in reports if one.last_step), default=None)
    other_weights = [report.other_weights for report in reports if report.other_weights]
    if any(report.has_same_results for report in reports):
        other_weights = []
    if other_weights:
        _start_again_if_seed_differs([report.seed for report in reports])
        training.forget_checkpoint()
    if other_weights and not any(report.has_asked for report in reports):
        if not any(report.has_trained for report in reports):
            stop_program(f"{other_weights[0]} {WAYS_ON}")
        _say(f"{other_weights[0]} So this training begins anew, from the result of the last one.")
    if training.checkpoint is not None:
        _say(
            f"this machine resumes its unfinished training from {training.checkpoint}. To begin "
            "anew instead, give run the option --fresh on all machines."
        )
    training.mark_unfinished(folders, _agreed_hashes(reports))
    return asked if training.checkpoint is None else f"{training.checkpoint}"


def require_same_data(
    training: Training,
    readings: Sequence[Reading],
    rows: int | None,
    epoch: int = 0,
    **settings: object,
) -> None:
    """Refuse to resume with other data; all ranks must call, after ``begin_training``.

    Args:
        training: the one that is about to take its first step.
        readings: its data sets.
        rows: those of this machine in a step, if they are known.
        epoch: for which the program has made its loaders.
        settings: those that were not known to ``Training``.

    Raises:
        SystemExit: as ``begin_training``.
    """
    current = session.current()
    data = settings | _of_epoch({ROWS: rows} if rows else {}, epoch)
    hashes = _of_epoch(hash_data(readings) if is_first_local_rank() else {}, epoch)
    if not (current.roster.is_joining or current.roster.joins):  # Else the running job counts.
        is_known = not is_first_local_rank() or bool(hashes.keys() & training.data.keys())
        changes = training.other_data(data), training.other_data(hashes)
        mine = [*changes, None if is_known and not changes[1] else training.seed]
        with current.patient():
            every = gather_values(current.world, mine, "the data of a training")
        of_steps, of_rows, seeds = zip(*every, strict=True)
        if not any(of_steps):
            _start_again_if_seed_differs(seeds)
        for sentence in filter(None, (*of_steps, *of_rows)):
            stop_program(f"{sentence} {WAYS_ON}")
    if is_first_local_rank():
        training.mark_data(data | hashes | training.data)


def note_reloaded_data(
    training: Training, readings: Sequence[Reading], rows: int | None, epoch: int, seconds: float
) -> None:
    """Let a later start compare the loaders of this epoch; hashing takes about so many seconds."""
    if is_first_local_rank():
        data = hash_data(readings, seconds) | ({ROWS: rows} if rows else {})
        training.mark_data(_of_epoch(data, epoch))


def _of_epoch(data: Mapping[str, object], epoch: int) -> dict[str, object]:
    return {f"{name} in epoch {epoch}" if epoch else name: one for name, one in data.items()}


def _start_again_if_seed_differs(seeds: Sequence[int | None]) -> None:
    """Let ``run`` start the program with the seed of its unfinished training, at most once."""
    folder, task = current_run(), current_task()
    seed = next((one for one in seeds if one not in (None, task.get("seed"))), None)
    if folder and seed is not None and task["data"] != "own" and "has earlier seed" not in task:
        folder.write(EARLIER_SEED, seed)
        _say("the program starts again, with the random seed of its unfinished training.")
        raise SystemExit(0)


def is_stopped() -> bool:
    """Return whether ``gossip_hvd stop`` has reached this machine."""
    folder = current_run()
    return bool(folder and folder.read(STOP))


def _hashes_of(model: torch.nn.Module) -> dict[str, str]:
    """Return the hashes of the parameters, by name and dtype.

    Another GPU may need another dtype, and quantizes a little differently. So neither counts.
    """
    hashes = {}
    for name, tensor in model.named_parameters():
        has_values = not (tensor.is_meta or torch.nn.parameter.is_lazy(tensor))
        if has_values and tensor.is_floating_point():
            hashes[f"{name} ({tensor.dtype})"] = digest_to_store(tensor)[:12]
    return hashes


def _gather_reports(training: Training, hashes: dict[str, str]) -> list[Report]:
    current = session.current()
    folder = current_run()
    mine = Report(
        is_stopped=is_stopped(),
        has_trained=bool(folder and folder.read(UNFINISHED)),
        has_same_results=bool(ended) and all(one.first_step == one.last_step for one in ended),
        has_asked=training.asked is not None,
        other_setting=training.other_setting(),
        other_weights=training.other_weights(hashes),
        hashes=hashes,
        last_step=training.last_step,
        seed=training.seed,
    )
    if (
        current.roster.is_joining
    ):  # It waits for nobody, and will get the weights of the running job.
        return [mine._replace(is_stopped=False, other_weights="", last_step=None)]
    with current.patient():  # Another machine may prepare its data for longer.
        every = gather_values(current.world, mine, "the beginning of a training")
    return [Report(*one) for one in every]


def _agreed_hashes(reports: Sequence[Report]) -> dict[str, str]:
    """Return the hashes that all machines have; one machine cannot tell which ones are random."""
    of_machines = [report.hashes for report in reports if report.hashes]
    if len(of_machines) < 2:
        return {}
    first, *others = of_machines
    return {name: own for name, own in first.items() if all(o.get(name) == own for o in others)}


def _end_stopped_program() -> NoReturn:
    if folder := current_run():
        with suppress(OSError):
            folder.write(STOP)  # Only another machine may have known of it.
    _say("the job was stopped, so the program ends here, before its next training.")
    raise SystemExit(0)


def _say(text: str) -> None:
    if is_first_local_rank():
        messages.show(text)
