"""Lets the trainers of machines that meet by address log as one: once, and for all machines."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from transformers import ProgressCallback

from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.loop.job_logs import JobLogs, Row
from gossip_hvd.anywhere.trainers.hugging_face.data import JobData
from gossip_hvd.job import session

COUNTERS = ("num_input_tokens_seen", "total_flos")
"""Fields of ``TrainerState`` to which every machine adds."""

SUMMED = ("num_tokens",)
"""Logged values of derived trainers that count what one machine has seen."""

COMBINED_AT_THE_END = ("train_loss", *SUMMED)

ROLE = "is_world_process_zero"


class TrainerLogs:
    """One rank's part during one call of ``train``.

    Args:
        trainer: one whose training is about to begin.
        data: its training data. Unless all machines log alike, each logs its own loss.
    """

    def __init__(self, trainer: Any, data: JobData) -> None:
        self._trainer = trainer
        self._data = data
        self._job = JobLogs(session.current(), on_all_machines=data.is_same_batch)
        self._shared = self._counters  # what the other machines know of
        callbacks = trainer.callback_handler.callbacks
        self._bars = [one for one in callbacks if isinstance(one, ProgressCallback)]
        for bar in self._bars:
            for event in _events_of(ProgressCallback):
                setattr(bar, event, partial(_on_each_machine, getattr(bar, event)))
        trainer.state.is_world_process_zero = trainer.is_world_process_zero()

    def close(self) -> None:
        """Leave the progress bars as they were."""
        for bar in self._bars:
            for event in _events_of(ProgressCallback):
                delattr(bar, event)

    def complete(self, logs: dict[str, Any], *, is_last: bool) -> None:
        """On the main process, put the numbers of all machines into a log of the training loss."""
        state = self._trainer.state
        if not (is_last or ("loss" in logs and self._is_scheduled)):
            return
        names = COMBINED_AT_THE_END if is_last else [*logs]
        mine = {n: logs[n] for n in names if isinstance(logs.get(n), int | float)}
        row = {f"new {name}": count for name, count in self._take_new_counts().items()}
        row["samples"] = self._data.weight_in_logs
        rows = self._job.exchange(state.global_step + is_last / 2, row | mine)
        self._add_counts(rows, logs)
        for name in mine.keys() - {*COUNTERS, "epoch", "train_runtime", "train_tokens_per_second"}:
            logs[name] = _combined(name, [row | mine, *rows])
        if state.log_history:
            state.log_history[-1].update(logs)

    @property
    def _is_scheduled(self) -> bool:
        state = self._trainer.state
        strategy = self._trainer.args.logging_strategy
        by_steps = strategy == "steps" and state.global_step % state.logging_steps == 0
        is_first = state.global_step == 1 and self._trainer.args.logging_first_step
        return self._data.logs_alike and (by_steps or is_first or strategy == "epoch")

    # Tokens and floating-point operations ------------------------------------------------------

    @property
    def _counters(self) -> dict[str, float]:
        return {name: getattr(self._trainer.state, name) for name in COUNTERS}

    def _take_new_counts(self) -> dict[str, float]:
        """Return what this machine has counted since it has last told the main process."""
        before = self._shared
        self._shared = self._counters
        return {name: self._shared[name] - before[name] for name in COUNTERS}

    def _add_counts(self, rows: list[Row], logs: dict[str, Any]) -> None:
        trainer = self._trainer
        before = self._counters
        for name in COUNTERS:
            total = before[name] + sum(row[f"new {name}"] for row in rows)
            setattr(trainer.state, name, total)
            if name in logs:
                logs[name] = total
        self._shared = self._counters
        first = getattr(trainer, "_initial_num_input_tokens_seen", 0)
        if "train_tokens_per_second" in logs and (own := before[COUNTERS[0]] - first):
            logs["train_tokens_per_second"] *= (self._shared[COUNTERS[0]] - first) / own

    # Where all ranks have met ------------------------------------------------------------------

    def meet(self, gather: Callable[[object], list[Any]], *, has_new_main: bool) -> None:
        """Give all ranks the job's counters, so that every checkpoint holds them; all must call."""
        current = session.current()
        trainer = self._trainer
        trainer.store_flos()
        is_first = current.world.rank == current.node_ranks[0]
        new = self._take_new_counts()
        every = gather([self._counters, new if is_first else None])
        for name in COUNTERS:
            others = sum(counts[name] for _, counts in every[1:] if counts)
            setattr(trainer.state, name, every[0][0][name] + others)
        self._shared = self._counters
        if has_new_main:
            self._pass_role_on()

    @property
    def has_become_main(self) -> bool:
        """Whether the main process is lost, and this rank has not yet taken over its loggers."""
        return ddp.is_main_process() and not self._trainer.state.is_world_process_zero

    def _pass_role_on(self) -> None:
        """Begin training again for the callbacks that act on the main process, as on a resume."""
        trainer = self._trainer
        handler = trainer.callback_handler
        becomes_main = self.has_become_main
        trainer.state.is_world_process_zero = ddp.is_main_process()
        every = handler.callbacks
        handler.callbacks = [one for one in every if one not in self._bars and _asks_for_role(one)]
        try:
            for callback in handler.callbacks if becomes_main else ():
                if hasattr(callback, "_initialized"):  # Hugging Face's trackers start only once.
                    callback._initialized = False
            call = type(handler).call_event
            call(handler, "on_train_begin", trainer.args, trainer.state, trainer.control)
        finally:
            handler.callbacks = every


def _combined(name: str, rows: list[Row]) -> float:
    """Return a sum, or the mean over the samples of the machines that have logged this name."""
    found = [(row[name], row["samples"]) for row in rows if name in row]
    if name in SUMMED:
        return sum(value for value, _ in found)
    if len({value for value, _ in found}) == 1:
        return found[0][0]
    return sum(value * samples for value, samples in found) / sum(samples for _, samples in found)


def _events_of(kind: type) -> list[str]:
    return [name for name in vars(kind) if name.startswith("on_")]


def _on_each_machine(
    handler: Callable[..., Any], args: Any, state: Any, *more: Any, **given: Any
) -> Any:
    """Every machine has a terminal of its own, and shows its progress there."""
    local = copy.copy(state)
    local.is_world_process_zero = state.is_local_process_zero
    return handler(args, local, *more, **given)


def _asks_for_role(callback: object) -> bool:
    """Return whether a method of this callback reads ``state.is_world_process_zero``."""
    methods = (inspect.unwrap(m) for _, m in inspect.getmembers(type(callback), inspect.isfunction))
    return any(ROLE in getattr(getattr(one, "__code__", None), "co_names", ()) for one in methods)
