"""``BalancedDataLoader``: a fixed global batch, divided among ranks by speeds that it measures.

Its batch sampler runs ahead of the program when workers prefetch. So it is the loader that says
which batch the program has, and with it the weight of the gradients.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sized
from dataclasses import replace
from typing import Any, cast

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import LOADER, Position, sample_weight_of
from gossip_hvd.job.batches.shares import Batching, Division
from gossip_hvd.job.batches.speeds import AUTO, POSITIVE, gather_settings, is_count, is_speed
from gossip_hvd.job.batches.step_division import StepDivision, StepShape
from gossip_hvd.job.batches.step_planner import PrefetchPlanner, working_seconds
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.data.epochs import epoch_order, micro_batches

WINDOW = 8
"""The fewest batches between two exchanges of speeds."""

SAME_PLACES = (
    f"All ranks must take the same batches of a {LOADER}, and call set_epoch and load_state_dict "
    "alike. Under gossip.steps, pass loader=loader, so that a returning machine learns the place."
)


class BalancedBatchSampler:
    """This rank's indices in each global batch; the batches do not depend on the shares.

    Attributes:
        epoch: its number, which decides the order of samples.
        start: the samples of the epoch that were done before this loop.
        first: the number of this loop's first batch; None unless the loader is starting a loop.
    """

    planner: PrefetchPlanner

    def __init__(self, length: int, batch_size: int, shuffle: bool, drop_last: bool, seed: int):
        self.length = length
        self.batch_size = batch_size
        self.drop_last = drop_last
        self.shuffle = shuffle
        self.seed = seed
        self.rank = session.current().roster.data_shard[0]
        self.start = 0
        self.epoch = 0
        self.first: int | None = None

    def __len__(self) -> int:
        """The number of batches in a whole epoch."""
        return self.division(self.planner.steps, 0).steps

    def division(self, number: int, start: int) -> Division:
        """How the epoch from ``start`` on is divided, by the shares of the batch of this number."""
        ranks = tuple(map(Batching, self.planner.division(number).shares.values()))
        return Division(self.length - start, ranks, self.drop_last, borrows=False)

    def __iter__(self) -> Iterator[list[int]]:
        """The batches of the loop that the loader is starting."""
        if self.first is None:
            raise ConfigError(
                f"the batch sampler of a {LOADER} was put into another loader, which weighs no "
                f"gradients. Iterate over the {LOADER} itself. With a trainer, keep its own loader "
                "and set GOSSIP_HVD_SPEED."
            )
        return self._batches(self.epoch, self.start, self.first)

    def _batches(self, epoch: int, start: int, first: int) -> Iterator[list[int]]:
        order = epoch_order(self.length, self.shuffle, self.seed, epoch)[start:]
        steps = range(self.division(first, start).steps)
        cap = self.planner.newest.caps[self.rank]
        yield from micro_batches(
            order, steps, lambda step: self.division(first + step, start), self.rank, cap
        )


class BalancedDataLoader(DataLoader[Any]):
    """A ``DataLoader`` that divides each global batch among all ranks by their speeds.

    Use it in place of a ``DistributedSampler``; all ranks must create it, and take the same
    batches. Gradients that backward computes while the program has a batch are weighted by its
    samples, so the loss must be a mean over the batch. Each loop is a new epoch, in which every
    sample counts once and all ranks have equally many batches.

    Train on each batch before you fetch the next, because the loader sets the gradient's weight
    when it hands out a batch. If the last batch is too short to give every rank a sample, a rank
    without one still takes a step, with weight 0. Measured speeds first change the division after
    12 batches, plus those that were prefetched; declared speeds keep runs repeatable.

    To resume within an epoch, save ``state_dict()`` in a checkpoint's ``extra``, and pass it to
    ``load_state_dict``. A loop that counts steps iterates over ``endless()``, and passes
    ``loader=loader`` to ``gossip.steps``.

    Args:
        dataset: the whole data set, equal on all ranks, with a length and indices.
        batch_size: the samples of all ranks together in one batch.
        shuffle: whether each epoch has another order.
        speed: this rank's speed, in any unit that all ranks use. By default it is
            ``GOSSIP_HVD_SPEED`` if a machine has set that. Otherwise it is measured while the
            program runs, without the time in which the rank waits for others.
        max_batch_size: the most samples that fit into this rank's memory.
        drop_last: whether to leave out a last global batch that is not full.
        seed: of the order of samples; equal on all ranks.
        options: those of ``DataLoader``, such as ``num_workers`` and ``collate_fn``.

    Attributes:
        shares: every rank's samples in the current batch.
        weight: the factor of this rank's gradients in the current batch.
            ``hvd.allreduce(loss * loader.weight)`` is the loss of the global batch.

    Raises:
        ConfigError: on every rank, if arguments differ that must be equal, or if the batch does
            not fit under the ranks' ``max_batch_size``.

    Example:
        >>> loader = hvd.BalancedDataLoader(range(10), batch_size=4, shuffle=False)
        >>> [batch.tolist() for batch in loader]  # with one rank
        [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        batch_size: int,
        shuffle: bool = True,
        *,
        speed: float | None = None,
        max_batch_size: int | None = None,
        drop_last: bool = False,
        seed: int = 0,
        **options: Any,
    ) -> None:
        current = session.current()
        self._session = current
        if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
            raise ConfigError(f"{LOADER} needs a data set with a length and indices.")
        if {"sampler", "batch_sampler"} & options.keys() or not options.get("in_order", True):
            raise ConfigError(f"{LOADER} orders the samples itself: no sampler, no in_order=False.")
        common = len(dataset), batch_size, bool(shuffle), bool(drop_last), seed
        names = "the length of the data set", "batch_size", "shuffle", "drop_last", "seed"
        sampler = BalancedBatchSampler(*common)
        self._sampler = sampler
        # With the global generator a resumed loop would draw one number more than the first run.
        self._generator = torch.Generator()
        options["generator"] = options.get("generator") or self._generator
        super().__init__(dataset, batch_sampler=cast(Any, sampler), **options)
        ahead = self.num_workers * (self.prefetch_factor or 0)
        settings = dict(zip(names, common, strict=True))
        sampler.planner = _agree_on_planner(settings, speed, max_batch_size, ahead)
        self.shares = _shares(sampler.division(0, 0), 0) if len(dataset) else ()
        self.weight = 1.0
        self._holds_batch = False  # whether the program has one that the planner has not counted
        self._done = 0  # samples handed out
        self._begun = False  # whether a batch is complete
        self._loop = object()  # identifies the newest one
        sample_weight_of(current).follows_speeds |= sampler.planner.follows_speeds
        sample_weight_of(current).divides_data = True
        if current.roster.data_shard[1] > 1:
            sample_weight_of(current).use(LOADER)

    @property
    def epoch(self) -> int:
        """The number of the epoch that is under way, or that comes next."""
        return self._sampler.epoch

    def set_epoch(self, epoch: int) -> None:
        """Say which epoch the next loop is; optional. A position that was loaded in it is kept."""
        if (epoch, self._done) != (self._sampler.epoch, self._sampler.start):
            self._move_to(int(epoch), 0)

    def state_dict(self) -> dict[str, Any]:
        """The position after the program's current batch; equal on all ranks."""
        sampler = self._sampler
        position = {"epoch": sampler.epoch, "samples": self._done}
        step = sampler.planner.steps + self._holds_batch
        later = [first for first in sampler.planner.plans if first > step]
        changes = [
            [first - step, [*sampler.planner.division(first).speeds.values()]]
            for first in (step, *later)
        ]
        return {**position, "speeds": changes[-1][1], "changes": changes, **self._order}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next loop go on from a ``state_dict``, also with other ranks or batch sizes.

        Raises:
            CheckpointError: if it is no such state, or one of another order of samples.
        """
        try:
            epoch = int(state["epoch"])
            done = int(state["samples"])
            speeds = list(state["speeds"])
            changes = [(int(delay), [*one]) for delay, one in state.get("changes", [(0, speeds)])]
            order = {name: state[name] for name in self._order}
        except (KeyError, TypeError, ValueError):
            raise CheckpointError(f"this is not the state_dict of a {LOADER}.") from None
        if order != self._order:
            raise CheckpointError(f"{LOADER}: the state is for {order}, not for {self._order}.")
        self._move_to(epoch, done)
        planner = self._sampler.planner
        if planner.follows_speeds and len(speeds) == self._session.roster.data_shard[1]:
            for delay, one in changes:
                division = replace(planner.newest, speeds=dict(enumerate(one)))
                planner.plan(division, planner.steps + delay)
            planner.begin_windows(planner.steps)

    @property
    def _order(self) -> dict[str, int]:
        sampler = self._sampler
        return {"length": sampler.length, "shuffle": sampler.shuffle, "seed": int(sampler.seed)}

    def _move_to(self, epoch: int, done: int) -> None:
        sample_weight_of(self._session).end_loop(self._loop)
        self._sampler.epoch = epoch
        self._sampler.start = done
        self._done = done
        self._begun = False
        self._loop = object()
        self._holds_batch = False

    def __iter__(self) -> Any:
        """Yield this rank's part of each batch of an epoch."""
        sampler = self._sampler
        weight = sample_weight_of(self._session)
        self._end(self._loop)
        if self._begun:  # The last loop was left early.
            self._move_to(sampler.epoch + 1, 0)
        loop = object()
        self._loop = loop
        self._generator.manual_seed(hash((sampler.seed, sampler.epoch, sampler.rank)))
        planner = sampler.planner
        start = sampler.start
        sampler.first = planner.steps
        try:
            batches = super().__iter__()
        finally:
            sampler.first = None
        since = math.inf  # The first batch is not measured: it waits for the workers to start.
        try:
            for step, batch in enumerate(batches):
                self._notice_joins()
                division = sampler.division(planner.steps, start)
                position = Position(division, sampler.rank, step)
                self.shares = _shares(division, step)
                self.weight = position.weight(weight.nodes)
                self._done = start + division.span(step).stop
                self._holds_batch = True
                weight.begin_batch(loop, position)
                yield batch
                if loop is not self._loop:
                    raise ConfigError(
                        f"{LOADER}: another loop, set_epoch or load_state_dict has changed the "
                        "position during this loop. Make a second loader for a second loop."
                    )
                now = working_seconds()
                self._begun = True
                usual = planner.follows_speeds and now > since
                usual &= sum(self.shares) == sampler.batch_size
                planner.end_step(planner.division(planner.steps), now - since if usual else None)
                if planner.follows_speeds and not self._notice_joins():
                    planner.report(f"epoch {sampler.epoch}, sample {self._done}")
                since = now
                self._holds_batch = False
        finally:
            self._end(loop)
        self._move_to(sampler.epoch + 1, 0)

    def _notice_joins(self) -> bool:
        """Begin a new window if a machine has joined, as that one does; return whether one has."""
        planner = self._sampler.planner
        if has_joined := planner.joins != self._session.roster.joins:
            planner.begin_windows(planner.steps)
        return has_joined

    def endless(self) -> Iterator[Any]:
        """Yield this rank's batches epoch after epoch, for a loop that counts steps."""
        while len(self):
            yield from self

    def _end(self, loop: object) -> None:
        """A loop is over; one that has only looked at its first batch has not begun the epoch."""
        trained = sample_weight_of(self._session).end_loop(loop)
        self._holds_batch &= loop is not self._loop
        if loop is self._loop and self._done > self._sampler.start:
            self._begun |= trained
            self._done = self._done if self._begun else self._sampler.start


def _shares(division: Division, step: int) -> tuple[int, ...]:
    return tuple(size for (size,) in division.sizes(step))


def _agree_on_planner(common: dict[str, Any], speed: Any, cap: Any, ahead: int) -> PrefetchPlanner:
    """Gather what all ranks say of themselves; all must call, and all raise an error."""
    current = session.current()
    batch_size = common["batch_size"]
    mistake = ""
    if not (speed is None or is_speed(speed)):
        mistake = f"speed={speed!r}: expected a positive number, or None to measure it"
    for name, value in (("max_batch_size", 1 if cap is None else cap), ("batch_size", batch_size)):
        mistake = mistake if is_count(value) else f"{name}={value!r}: {POSITIVE}"
    own: dict[str, Any] = {"ahead": ahead, "variable": setting("SPEED")}
    if not mistake:
        own |= {"speed": speed and float(speed), "cap": int(cap or batch_size)}
    every = gather_settings(LOADER, common, own, mistake)
    speeds, variables, caps = ([one[key] for one in every] for key in ("speed", "variable", "cap"))
    if None in speeds and any(speeds):
        raise ConfigError(f"{LOADER}: rank {speeds.index(None)} has no speed; give all or none.")
    if None in speeds and any(variables) and AUTO not in variables:
        speeds = [one or 1.0 for one in variables]
    if sum(caps) < batch_size:
        raise ConfigError(
            f"{LOADER}: batch_size={batch_size} is that of all ranks together, and their "
            f"max_batch_size add up to {sum(caps)}. Accumulate several smaller batches."
        )
    planned = every[current.roster.data_shard[0]]
    if planned["cap"] > own["cap"] or planned["ahead"] < ahead:
        raise ConfigError(
            f"{LOADER}: this machine has a smaller max_batch_size or more workers than the running "
            "job has planned for. Start it with the settings of the machine that it replaces."
        )
    shapes = dict.fromkeys(range(len(every)), StepShape(1, int(batch_size), 1))
    declared = {rank: one or 1.0 for rank, one in enumerate(speeds)}
    planner = PrefetchPlanner(
        StepDivision(shapes, declared, may_divide_passes=False, caps=caps),
        current.roster.data_shard[0],
        follows_speeds=None in speeds and len(every) > 1,
        window=WINDOW,
        advice=SAME_PLACES,
    )
    planner.ahead = max(one["ahead"] for one in every)
    return planner
