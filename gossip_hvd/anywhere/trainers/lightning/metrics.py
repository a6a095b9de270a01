"""Gives the callbacks and schedulers of all machines the same metrics to act on."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch

from gossip_hvd import messages
from gossip_hvd.anywhere.loop.training_loop import TrainingLoop
from gossip_hvd.anywhere.trainers.lightning.patches import Patches
from gossip_hvd.job import session

TOLERANCE = 0.01
"""Validation metrics that differ by less than this part count as equal; samplers pad the data."""


class JobMetrics:
    """Replaces ``trainer.callback_metrics`` by their means over all ranks; loggers are unaffected.

    Args:
        trainer: this rank's.
        patches: those of this ``fit``.
        loop: gathers from all ranks.
    """

    def __init__(self, trainer: Any, patches: Patches, loop: TrainingLoop) -> None:
        self._trainer = trainer
        self._loop = loop
        self._means: dict[str, torch.Tensor] = {}
        self._has_checked_sums = False
        epoch_loop = trainer.fit_loop.epoch_loop
        for results in (epoch_loop._results, epoch_loop.val_loop._results):
            patches.wrap(results, "metrics", self._with_means)  # Each look at a metric calls it.

    def _with_means(self, collect: Callable[[bool], Any], on_step: bool) -> Any:
        metrics = collect(on_step)
        found = metrics["callback"]
        found.update({name: mean for name, mean in self._means.items() if name in found})
        return metrics

    def forget(self) -> None:
        """Show this rank's own values again, since new ones are being logged."""
        self._means = {}

    def agree(self) -> None:
        """Take the means, which hold until ``forget``; all ranks must call."""
        self.forget()
        trainer = self._trainer
        own = self._trainer.callback_metrics
        numbers = {n: float(v) for n, v in own.items() if not torch.is_tensor(v) or v.numel() == 1}
        found: dict[str, dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
        # As texts, since JSON has no NaN.
        mine = [session.current().node, {name: repr(value) for name, value in numbers.items()}]
        for node, theirs in self._loop.gather(mine):
            for name, text in theirs.items():
                found[name][node].append(float(text))
        for name, by_node in found.items():
            values = [value for one in by_node.values() for value in one]
            if name not in own or len(set(values)) > 1:
                self._means[name] = torch.tensor(_mean(values), device=trainer.strategy.root_device)
        own.update(self._means)
        if trainer.validating:
            for name in sorted(trainer._results.metrics(False)["callback"].keys() & found.keys()):
                self._warn_if_differing(name, [*map(_mean, found[name].values())])

    def _warn_if_differing(self, name: str, values: list[float]) -> None:
        if not math.isclose(min(values), max(values), rel_tol=TOLERANCE):
            messages.warn(
                "different metrics",
                f"the validation metric {name!r} differs between the machines, from "
                f"{min(values):.4g} to {max(values):.4g}: they validate on different data or with "
                "a moving average of their own replica, or the metric is random. Checkpoints, "
                "early stopping and schedulers go by the mean, and each machine logs its own "
                "value. Give every machine all the validation data.",
                where="rank_0",
                once_for=self,
            )

    def warn_of_sums(self) -> None:
        """After the first step, name the logged sums that cover one machine only."""
        if self._has_checked_sums:
            return
        self._has_checked_sums = True
        logged = [one.meta for one in self._trainer._results.values()]
        if names := [one.name for one in logged if one.sync.should and one.reduce_fx is torch.sum]:
            messages.warn(
                "local sums",
                f"sync_dist=True sums {', '.join(names)} over the ranks of one machine only. For "
                "the sum of the whole job, log ddp.all_reduce(value) now and then.",
                where="rank_0",
            )


def _mean(values: list[float]) -> float:
    return sum(values) / len(values)
