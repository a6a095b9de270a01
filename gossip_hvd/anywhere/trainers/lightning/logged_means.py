"""Under ``same_batch``, lets Lightning log its training metrics for the rows of all machines."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from gossip_hvd.anywhere.loop.job_logs import JobLogs, Row
from gossip_hvd.anywhere.trainers.lightning.patches import Patches
from gossip_hvd.job import session

WEIGHT = "gossip/part"
"""In a machine's row of metrics: how much it counts in a mean."""

REDUCTIONS: dict[Any, Callable[[Sequence[float]], float]] = {
    torch.sum: sum,
    torch.max: max,
    torch.min: min,
}
"""By the argument ``reduce_fx`` of ``log``; all other metrics of an epoch are means."""


class LoggedMeans:
    """Combines what the machines give their loggers after a step and after an epoch.

    Args:
        trainer: this rank's; all machines log after the same steps.
        patches: those of this ``fit``.
    """

    def __init__(self, trainer: Any, patches: Patches) -> None:
        self._trainer = trainer
        self._job = JobLogs(session.current(), on_all_machines=True)
        self._part_of_step = 0.0
        self._part_of_epoch = 0.0
        self._connector = trainer._logger_connector
        patches.wrap(self._connector, "update_train_step_metrics", self._log_step)
        patches.wrap(self._connector, "update_train_epoch_metrics", self._log_epoch)

    def begin_step(self, part: float) -> None:
        """This machine computes this fraction of the next step's rows."""
        self._part_of_step = part
        self._part_of_epoch += part

    def _log_step(self, log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        trainer = self._trainer
        step = trainer.fit_loop.epoch_loop._batches_that_stepped + 1
        is_scheduled = trainer.log_every_n_steps and step % trainer.log_every_n_steps == 0
        with Patches() as patches:
            if is_scheduled:  # Lightning also logs on a machine that wants to stop.
                self._combine(patches, step, self._part_of_step, {})
            log(*args, **kwargs)

    def _log_epoch(self, log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        trainer = self._trainer
        reductions = {}
        for result in trainer._results.values():
            if reduction := REDUCTIONS.get(result.meta.reduce_fx):
                reductions[result.meta.forked_name(on_step=False)] = reduction
        # The numbers must rise, and Lightning lowers its count by one for this log.
        step = trainer.fit_loop.epoch_loop._batches_that_stepped + 1.5
        with Patches() as patches:
            self._combine(patches, step, self._part_of_epoch, reductions)
            log(*args, **kwargs)
        self._part_of_epoch = 0.0

    def _combine(
        self,
        patches: Patches,
        step: float,
        weight: float,
        reductions: Mapping[str, Callable[[Sequence[float]], float]],
    ) -> None:
        """Let the connector's next log have the numbers of all machines."""

        def log_metrics(log: Callable[..., None], metrics: Any, *args: Any, **kwargs: Any) -> None:
            mine = {name: float(value) for name, value in metrics.items() if _is_number(value)}
            own_row = {WEIGHT: weight} | mine
            rows = [own_row, *self._job.exchange(step, own_row)]
            combined = {name: _combined(name, rows, reductions.get(name)) for name in mine}
            log({**metrics, **combined}, *args, **kwargs)

        patches.wrap(self._connector, "log_metrics", log_metrics)


@contextmanager
def counting_logs(trainer: Any, share: float) -> Iterator[None]:
    """Let what is logged within it count by this share in the epoch's means and sums."""

    def totals() -> Iterator[tuple[Any, str]]:
        for result in trainer._results.values() if share != 1 else ():
            if result.is_tensor and result.meta.on_epoch:
                if result.meta.is_mean_reduction:
                    yield result, "cumulated_batch_size"
                if result.meta.is_mean_reduction or result.meta.is_sum_reduction:
                    yield result, "value"

    before = {(id(result), name): getattr(result, name).clone() for result, name in totals()}
    yield
    for result, name in totals():
        old = before.get((id(result), name), 0)
        setattr(result, name, old + share * (getattr(result, name) - old))


def _combined(
    name: str, rows: Sequence[Row], reduction: Callable[[Sequence[float]], float] | None
) -> float:
    found = [row for row in rows if name in row]
    values = [row[name] for row in found]
    if reduction is not None:
        return reduction(values)
    total = sum(row[WEIGHT] for row in found)
    if len(set(values)) == 1 or not total:
        return values[0]
    return sum(row[name] * row[WEIGHT] for row in found) / total


def _is_number(value: object) -> bool:
    return isinstance(value, float) or (isinstance(value, torch.Tensor) and value.numel() == 1)
