"""Measures before the first step whether a trainer under ``run`` needs the sparse recipe.

``auto/last_resort.py`` has the rule. The job cannot try all-reduces first, as the default does:
on such a link one exact all-reduce takes as long as many steps.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd import messages
from gossip_hvd.anywhere.data.division_test import Loss, in_evaluation_and_unchanged
from gossip_hvd.anywhere.data.random_state import seeded
from gossip_hvd.anywhere.data.row_sample import Reading, some_rows
from gossip_hvd.anywhere.rendezvous.run_folder import current_task
from gossip_hvd.auto.last_resort import QUANTIZED_BYTES, SHORTEST_TRANSFER, needs_sparse_recipe
from gossip_hvd.job import session
from gossip_hvd.quantities import in_words
from gossip_hvd.settings import given
from gossip_hvd.transport.world import World

NO_EXCHANGE = {"same_batch", "on_node_loss", "node_size", "sites"}
"""The options of ``attach`` that do not say what the machines exchange."""

FIRST_PROBE, LARGEST_PROBE, PROBE_SECONDS = 1 << 16, 1 << 26, 0.3
"""The all-reduces that time the link grow from the first size, until one takes so long."""

FORWARDS_IN_PASS = 3
"""A forward and a backward pass take about as long as so many forward passes."""


class WholeStep(NamedTuple):
    """A rank's step if its machine trained alone: so many passes, each over so many rows."""

    loss: Loss | None
    loader: Any
    rows: int | None
    passes: int


def names_no_exchange(options: Mapping[str, Any]) -> bool:
    """Return whether neither these options of ``attach`` nor a variable choose the exchange."""
    return options.keys() <= NO_EXCHANGE and not any(map(given, ("METHOD", "RECIPE", "CHOICE")))


def with_last_resort(
    options: Mapping[str, Any], optimizers: Iterable[Any], whole_step: Callable[[], WholeStep]
) -> Mapping[str, Any]:
    """Return the options of ``attach``, with the sparse recipe if it is needed; all ranks call.

    A machine that returns measures nothing, and gets the times of the running job.
    """
    if not (options["same_batch"] and current_task() and names_no_exchange(options)):
        return options
    current = session.current()
    machines, transfer, compute = len(current.cluster.nodes), 0.0, None
    with current.patient():
        if machines > 1 and not current.roster.is_joining:
            groups = (group for one in optimizers for group in one.param_groups)
            values = sum(p.numel() for group in groups for p in group["params"] if p.requires_grad)
            transfer = _time_all_reduce(current.world, QUANTIZED_BYTES * values)
        if transfer > SHORTEST_TRANSFER:
            compute = _time_step(whole_step())
        every = current.collectives.gather_for_job("the last resort", [transfer, compute, machines])
    transfer, _, machines = every[0]
    computes = [seconds for _, seconds, _ in every]
    if None in computes or not needs_sparse_recipe(transfer, max(computes) / machines, machines):
        return options
    messages.inform(
        "last resort",
        f"the job takes the sparse recipe, since even gradients in 4 bits would travel for "
        f"{in_words(transfer)}, and a step computes for {in_words(max(computes) / machines)}. It "
        "may need more steps than one machine. For exact gradients, add --method allreduce.",
        where="machine",
    )
    return {**options, "recipe": "sparse"}


def _time_all_reduce(world: World, nbytes: float) -> float:
    """Return the seconds for which so many bytes would occupy the link; equal on all ranks."""

    def seconds_of(size: int) -> float:
        values, began = np.zeros(size // 4 + 1, np.float32), time.monotonic()
        world.reduce(values, "SUM", "the speed of the link")
        seconds = np.array([time.monotonic() - began])
        world.reduce(seconds, "MIN", "the speed of the link")  # Others may have come late.
        return float(seconds[0])

    latency, size = min(seconds_of(0), seconds_of(0)), FIRST_PROBE
    while (seconds := seconds_of(size) - latency) < PROBE_SECONDS:
        if size >= min(nbytes, LARGEST_PROBE):
            break
        size *= 4
    return seconds * nbytes / size


def _time_step(step: WholeStep) -> float | None:
    """Return about how long it computes; None if the program cannot do so before its training."""
    loss, seconds = step.loss, []
    if loss is None or not step.rows:
        return None
    try:
        with in_evaluation_and_unchanged(loss.model), seeded(), torch.no_grad():
            batch = step.loader.collate_fn(some_rows(Reading.of_loader(step.loader), step.rows))
            for _ in range(2):  # The first one warms the device up.
                began, value = time.monotonic(), loss.of_batch(batch, batch, 1.0)
                assert value is not None, "the program skips this batch"
                value.sum().item()
                seconds.append(time.monotonic() - began)
    except Exception as error:
        messages.debug(f"a step cannot be timed before the training: {error!r}")
        return None
    return FORWARDS_IN_PASS * step.passes * min(seconds)
