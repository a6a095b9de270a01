"""Divides a trainer's training data among the ranks of all machines, and takes it up at a batch.

On machines that meet by address, Lightning counts the ranks of one machine. So the training loader
gets another sampler before Lightning sees it. Validation is left to Lightning, so that every
machine validates on all the data, and all kinds of metrics are right without crossing the network.
"""

from __future__ import annotations

import copy
import itertools
import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from typing import Any, cast

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from gossip_hvd import messages
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.data.batch_sampler import DividedBatchSampler
from gossip_hvd.anywhere.data.fingerprint import (
    Fingerprint,
    fingerprint_of,
    is_same_data,
    is_shared,
)
from gossip_hvd.anywhere.data.overlap import check_overlap
from gossip_hvd.anywhere.data.row_sample import Reading
from gossip_hvd.anywhere.data.streams import are_streams_equal
from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.trainers.lightning.patches import Patches, callbacks_of, module_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import digest
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.batches.step_division import NAME, describe_grown_batch
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.data.epochs import PartOfEpoch, epoch_order, with_batch_sampler

PLAIN_SAMPLERS = (DistributedSampler, ddp.DistributedSampler)
"""Samplers that divide the data, and whose settings say all about its order."""

KNOWN_SAMPLERS = (*PLAIN_SAMPLERS, RandomSampler, SequentialSampler)
"""Samplers that read all of a data set."""

WHAT_IS_GATHERED = "the training data"
"""Names the first exchange about the data, in which machines also see if their options differ."""


class TrainingData:
    """One rank's training loaders during ``fit``; all ranks must create it.

    Args:
        trainer: one that has not asked for its loaders yet.
        patches: those of this ``fit``.
        kind: ``"auto"``, ``"shared"`` or ``"own"``.
        saved: holds the ``state_dict`` of a checkpoint, once that is loaded.
        spans_job: whether Lightning counts the ranks of all machines.

    Attributes:
        follows_schedule: whether a callback changes the accumulation from epoch to epoch.
    """

    def __init__(
        self, trainer: Any, patches: Patches, kind: str, saved: Mapping[str, Any], spans_job: bool
    ) -> None:
        self._trainer = trainer
        self._patches = patches
        self._kind = kind
        self._saved = saved
        self._spans_job = spans_job
        self.follows_schedule = bool(callbacks_of(trainer, "GradientAccumulationScheduler"))
        self._accumulation = trainer.accumulate_grad_batches  # as the user has set them
        self._val_interval = trainer.val_check_interval
        self._batches: DividedBatchSampler | None = None
        self._divided: list[Any] = []
        self._seed: int | None = None
        self._division: list[list[int]] | None = None
        self._marker: object = None
        self._has_compared = False
        patches.wrap(trainer.fit_loop._data_source, "dataloader", self._request)
        patches.wrap(trainer._data_connector, "_prepare_dataloader", self._prepare)
        if session.current().own_job:
            patches.wrap(trainer.fit_loop, "setup_data", self._set_up)

    # Dividing ----------------------------------------------------------------------------------

    def _request(self, request: Callable[[], Any]) -> Any:
        """Return the script's loaders, with this rank's part of those that all machines share."""
        given = request()
        kind = module_of(self._trainer, "utilities").CombinedLoader
        combined = copy.copy(given) if isinstance(given, kind) else kind(given, "max_size_cycle")
        loaders = combined.flattened
        every = session.current().collectives.gather_for_job(
            WHAT_IS_GATHERED, self._describe(loaders)
        )
        if len(differing := {(one["kind"], len(one["data"])) for one in every}) > 1:
            raise ConfigError(
                "the machines cannot train together, because they differ in the arguments data or "
                "same_batch of GossipCallback, or in the number of training loaders: "
                f"{sorted(differing)}."
            )
        prints = [[one["data"][i] for one in every] for i in range(len(loaders))]
        if not self._spans_job:  # Loaders that are reloaded are not read again.
            compare_rows(self._kind, [] if self._has_compared else loaders, prints)
            for loader in [] if self._has_compared or self._kind == "own" else loaders:
                _refuse_equal_streams(loader)
            self._has_compared = True
        seeds = [one["saved seed"] for one in every if one["saved seed"] is not None]
        self._seed = [*seeds, every[0]["seed"]][0]
        self._batches = None
        has_speed = any(one["has speed"] for one in every)
        is_even = not has_speed and all(one["batching"] == every[0]["batching"] for one in every)
        found = [
            self._divide(loader, prints[i], every, is_even=is_even)
            for i, loader in enumerate(loaders)
        ]
        self._divided = [one for one in found if one is not None]
        if has_speed and self._batches is None and not sample_weight_of(session.current()).user:
            messages.warn(
                "speed without effect",
                "GOSSIP_HVD_SPEED has no effect here: it needs one DataLoader with a batch_size, "
                "over data that all machines share. Give the slower machine a smaller batch_size.",
                where="rank_0",
            )
        if not (self._divided or self._spans_job):
            self._weigh_own_data(every)
        if not self._divided:
            return given
        combined.flattened = [a if b is None else b for a, b in zip(loaders, found, strict=True)]
        return combined

    def _describe(self, loaders: list[Any]) -> dict[str, Any]:
        trainer = self._trainer
        compares = self._kind == "auto" and not self._spans_job
        interval = self._val_interval
        limit = trainer.limit_train_batches
        counts_steps = (
            interval % self._accumulation == 0 if type(interval) is int else interval == 1
        )
        return {
            "kind": self._kind,
            "data": [fingerprint_of_loader(one, reads=compares) for one in loaders],
            "batching": [batch_size_of(loaders[0]) if loaders else None, self._accumulation],
            "has speed": setting("SPEED") is not None,
            "may lower": counts_steps and type(limit) is float and limit == 1,
            "is distributed": bool(trainer._accelerator_connector.is_distributed),
            "seed": global_seed(),
            "saved seed": self._saved.get("seed"),
        }

    def _divide(
        self, loader: Any, prints: list[Fingerprint], every: list[Any], *, is_even: bool
    ) -> Any:
        """Return a loader of this rank's part; None if Lightning or the script is to divide it."""
        if not is_indexed(loader):
            return None
        if isinstance(loader.batch_sampler, DividedBatchSampler):
            return self._with_batches(loader, loader.batch_sampler)
        is_plain = type(loader.batch_sampler) is BatchSampler
        sampler = _sampler_of(loader)
        if (self._spans_job and is_even) or not self._is_shared(sampler, prints):
            return None
        assert self._seed is not None
        # Lightning shuffles the training data whenever it divides it.
        shuffles = any(one["is distributed"] for one in every)
        part = _PartOfEpoch(
            sampler, loader.dataset, shuffles, self._seed, _group_size(self._trainer)
        )
        if is_plain and len(every[0]["data"]) == 1 and part.num_replicas == ddp.size():
            may_lower = all(one["may lower"] for one in every)
            return self._with_batches(loader, self._cut(part, loader, may_lower))
        if self._spans_job:
            return None
        if len({f"{one['batching']}" for one in every}) > 1:
            raise ConfigError(
                "with several training loaders, a batch sampler of the script or tensor "
                "parallelism, all machines need the same batch_size and accumulate_grad_batches. "
                f"Their ranks have {[one['batching'] for one in every]}."
            )
        return module_of(self._trainer, "utilities.data")._update_dataloader(loader, part)

    def _is_shared(self, sampler: Any, prints: list[Fingerprint]) -> bool:
        if not is_shared(self._kind, prints, 'GossipCallback(data="own")') or sampler is None:
            return False
        if len({one.get("order") for one in prints}) > 1:  # The script's samplers divide it.
            return False
        if isinstance(sampler, DistributedSampler):
            if type(sampler) not in PLAIN_SAMPLERS and sampler.num_replicas != ddp.size():
                raise ConfigError(
                    f"your {type(sampler).__name__} divides the data among the ranks of one "
                    "machine, so all machines would read the same samples. Give it "
                    f"num_replicas=ddp.size() and rank=ddp.rank(), or use {NAME}."
                )
            return type(sampler) in PLAIN_SAMPLERS
        return (
            self._kind == "shared" or self._trainer._accelerator_connector.use_distributed_sampler
        )

    def _cut(self, part: _PartOfEpoch, loader: Any, may_lower: bool) -> DividedBatchSampler:
        """Return this rank's batches, and let the trainer accumulate as many as a step has."""
        trainer = self._trainer
        batches = loader.batch_sampler
        divided = DividedBatchSampler(
            part.source,
            batches.batch_size,
            accumulation=self._accumulation,
            shuffle=part.shuffles,
            seed=part.seed,
            drop_last=batches.drop_last or part.drop_last,
            lowers_accumulation=may_lower and not (self._spans_job or self.follows_schedule),
            resumed=self._division or self._saved.get("division"),
        )
        self._division = [[*one] for one in divided.division.ranks]
        if not self.follows_schedule:
            self._patches.set(trainer, "accumulate_grad_batches", divided.accumulation)
        if type(self._val_interval) is int:
            interval = self._val_interval * divided.accumulation // self._accumulation
            self._patches.set(trainer, "val_check_interval", interval)
        return divided

    def _with_batches(self, loader: Any, batches: DividedBatchSampler) -> Any:
        sampler = ddp.DistributedSampler(loader.dataset)  # Lightning tells this one the epoch.
        sampler._batches = batches
        self._batches = batches
        return with_batch_sampler(loader, batches, sampler=sampler, batch_size=batches.batch_size)

    def _weigh_own_data(self, every: list[Any]) -> None:
        batchings = [one["batching"] for one in every]
        if all(size for size, _ in batchings) and len({*map(math.prod, batchings)}) > 1:
            ddp.weigh_by_samples(math.prod(batchings[ddp.rank()]))
        prints = [one["data"][0] for one in every]
        if not is_same_data(prints) or len({one.get("order") for one in prints}) > 1:
            # It keeps the check for equal data from judging by Lightning's samplers.
            self._marker = ddp.DistributedSampler(())

    def _prepare(self, prepare: Callable[..., Any], loader: Any, **how: Any) -> Any:
        """Keep Lightning from dividing a part again, and a machine from validating on a part."""
        if any(loader is one for one in self._divided):
            return loader
        sampler: Any = getattr(loader, "sampler", None)
        if how["mode"] != "train" and not self._spans_job and type(sampler) in PLAIN_SAMPLERS:
            place = self._trainer.distributed_sampler_kwargs or {"num_replicas": 1, "rank": 0}
            options = {name: getattr(sampler, name) for name in ("shuffle", "seed", "drop_last")}
            whole: Any = DistributedSampler(sampler.dataset, **place, **options)
            return module_of(self._trainer, "utilities.data")._update_dataloader(loader, whole)
        return prepare(loader, **how)

    # The length of an epoch --------------------------------------------------------------------

    def _set_up(self, set_up: Callable[[], None]) -> None:
        """Let Lightning make its loaders if they are due, and compare the machines' epochs."""
        trainer = self._trainer
        before = self._trainer.fit_loop._combined_loader
        is_due = before is None or trainer.fit_loop._should_reload_train_dl
        set_up()
        if not is_due:
            return
        batches = trainer.num_training_batches
        accumulation = trainer.accumulate_grad_batches
        steps = f"a stream, with {accumulation} batches in a step"
        mine = steps if math.isinf(batches) else math.ceil(batches / accumulation)
        every = [
            *session.current().collectives.gather_for_job("the length of an epoch", mine),
            mine,
        ]
        if len(set(every)) > 1:
            self._shorten_epochs(every)

    def begin_training(self, before_step: Callable[[], None]) -> None:
        """Say how large a step is, once the machines have one model."""
        if self._spans_job:
            return
        text = "Each machine reads all the training data that the script gives it."
        if self._marker is not None:
            text = "Each machine reads all of its own training data."
        if self._divided or self._trainer.fit_loop._combined_loader is None:
            text = describe_grown_batch(self.step_size, is_divided=bool(self._divided))
        screen.tell_at_start("batch", f"{text} {describe_remaining(self._trainer)}")

    def _shorten_epochs(self, every: list[Any]) -> None:
        trainer = self._trainer
        fit_loop = self._trainer.fit_loop
        if trainer.max_steps == -1 or self._divided or not all(type(n) is int and n for n in every):
            raise ConfigError(
                "the machines cannot train together, because they differ in the number of steps of "
                f"an epoch: their ranks have {every[:-1]}, and this one has {every[-1]}. Start all "
                "machines with the same data and settings. If their data sets differ in size, give "
                "them max_steps instead of max_epochs."
            )
        loaders = fit_loop._combined_loader
        loses_rows = every[-1] > min(every) and any(map(_has_fixed_order, loaders.flattened))
        if any(session.current().collectives.gather_for_job("the order of an epoch", loses_rows)):
            raise ConfigError(
                f"the ranks have data for {every[:-1]} steps, and every epoch must end after "
                f"{min(every)}, so the last rows of the larger data sets would never be trained "
                "on. Give their loaders shuffle=True, or give all machines equally many rows."
            )
        batches = min(fit_loop.max_batches, min(every) * trainer.accumulate_grad_batches)
        fit_loop.max_batches = batches
        loaders.limits = [min(limit, batches) for limit in loaders.limits]
        if isinstance(interval := trainer.val_check_interval, float):
            trainer.val_check_batch = max(1, int(batches * interval))
        iter(fit_loop._data_fetcher)

    # The place in an epoch ---------------------------------------------------------------------

    @property
    def step_size(self) -> int | None:
        """The samples of all ranks in a step, if they are known."""
        return None if self._batches is None else self._batches.division.step_size

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed job needs to read the same samples in every step."""
        return {
            "seed": self._seed,
            "division": self._division,
            "step size": self.step_size,
            "accumulation": self._trainer.accumulate_grad_batches,
        }

    def training_on(self, index: int) -> None:
        """Say that the next backward pass is for the epoch's batch of this number."""
        if self._batches is not None:
            self._batches.training_on(index)

    def begin_at(self, index: int, loader_states: list[Any]) -> None:
        """Let the epoch that has just begun go on with the batch of this number.

        Args:
            index: of the batch.
            loader_states: those of the loaders that have a ``state_dict``.
        """
        fit_loop = self._trainer.fit_loop
        skipped = 0
        combined = fit_loop._combined_loader
        fetcher = fit_loop._data_fetcher
        combined.reset()  # It ends persistent workers, which have prefetched.
        with Patches() as patches:
            if (batches := self._batches) is not None:
                step, skipped = divmod(index, batches.accumulation)
                batches.begin_at(batches.epoch * batches.steps + step)
            elif loader_states:
                combined._load_state_dicts(loader_states)
            elif len(loaders := combined.flattened) == 1 and is_indexed(loaders[0]):
                name = "sampler" if loaders[0].batch_sampler is None else "batch_sampler"
                patches.set(loaders[0], name, _Skipping(getattr(loaders[0], name), index))
            elif fetcher.length is not None or session.current().own_job:
                skipped = index
            iter(fetcher)
        fetcher.fetched += index - skipped
        for _ in range(skipped):
            next(fetcher, None)


class _PartOfEpoch(PartOfEpoch, DistributedSampler):  # type: ignore[type-arg]
    """This rank's part of the order of a script's sampler; Lightning does not divide it again.

    Args:
        sampler: the script's.
        dataset: what it samples from.
        shuffles: whether to shuffle also what a ``SequentialSampler`` yields.
        seed: equal on all ranks; a ``DistributedSampler`` keeps its own.
        group_size: how many ranks in a row read the same samples.
    """

    def __init__(
        self, sampler: Any, dataset: Sized, shuffles: bool, seed: int, group_size: int
    ) -> None:
        source: Any = len(dataset)
        drop_last = False
        if isinstance(sampler, DistributedSampler):
            source = len(cast(Sized, sampler.dataset))
            shuffles = sampler.shuffle
            seed = sampler.seed
            drop_last = sampler.drop_last
        elif type(sampler) is RandomSampler and len(sampler) == len(dataset):
            shuffles = True
        elif type(sampler) is not SequentialSampler or len(sampler) != len(dataset):
            source = sampler
        places: Any = range(source if isinstance(source, int) else len(sampler))
        size = ddp.size() // group_size
        rank = ddp.rank() // group_size
        DistributedSampler.__init__(self, places, size, rank, False, seed, drop_last)
        PartOfEpoch.__init__(self, source, shuffles, seed, [rank], size, drop_last)


class _Skipping:
    """A sampler whose first pass leaves out some items; persistent workers keep it for the next."""

    def __init__(self, sampler: Iterable[Any], count: int) -> None:
        self._sampler = sampler
        self._count = count

    def __len__(self) -> int:
        return len(cast(Sized, self._sampler))

    def __iter__(self) -> Iterator[Any]:
        count = self._count
        self._count = 0
        yield from itertools.islice(self._sampler, count, None)


def _refuse_equal_streams(loader: Any) -> None:
    """Raise ConfigError if all machines would train on all rows; Lightning divides no stream."""
    what_to_type = (
        f"If all machines get the same rows, use {NAME}, or divide the stream by ddp.rank() and "
        'ddp.size(). If each gets rows of its own, add --data own (data="own").'
    )
    if are_streams_equal(Reading.of_loader(loader), what_to_type):
        raise ConfigError(
            "the machines' streams begin with the same rows, so each row would be trained on once "
            f"by every machine. {what_to_type}"
        )


def describe_remaining(trainer: Any) -> str:
    """Say how many steps remain, if that is known."""
    if trainer.fit_loop._combined_loader is None:  # Asking would make the loaders.
        return ""
    steps = trainer.estimated_stepping_batches
    if not 0 <= steps < math.inf:
        return "The number of steps is open."
    return f"{steps - trainer.global_step} of {steps} steps remain."


def is_indexed(loader: Any) -> bool:
    """Return whether this is a loader of a known number of samples, which it reads by index."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    batches = loader.batch_sampler
    parts = loader.dataset, getattr(batches, "sampler", loader.sampler)
    return all(isinstance(one, Sized) for one in (*parts, () if batches is None else batches))


def _sampler_of(loader: Any) -> Any:
    """Return what orders the samples; None if a batch sampler of the script does so by itself."""
    if loader.batch_sampler is None:
        return loader.sampler
    sampler = getattr(loader.batch_sampler, "sampler", None)
    is_known = type(loader.batch_sampler) is BatchSampler or type(sampler) in KNOWN_SAMPLERS
    return sampler if is_known else None


def batch_size_of(loader: Any) -> int | None:
    """Return the rows of a loader's batch, if it tells."""
    size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    return size if isinstance(size, int) else None


def _group_size(trainer: Any) -> int:
    """Return how many ranks read the same samples, as those of tensor parallelism do."""
    place = trainer.distributed_sampler_kwargs
    return int(trainer.world_size // place["num_replicas"]) if place else 1


def global_seed() -> int:
    """Return the seed of ``seed_everything``, which Lightning gives its own sampler."""
    return int(os.environ.get("PL_GLOBAL_SEED", "0"))


def compare_rows(kind: str, loaders: list[Any], prints: list[list[Fingerprint]]) -> None:
    """Check if these loaders' data overlap with other machines'; each has its fingerprints."""
    datasets = {}
    for number, loader in enumerate(loaders):
        name = f" in loader {number}" if len(loaders) > 1 else ""
        datasets[name] = Reading.of_loader(loader), prints[number]
    check_overlap(kind, datasets)


def fingerprint_of_loader(loader: Any, *, reads: bool) -> Fingerprint:
    """Return that of its data set, with a hash of the ``"order"`` of an unknown sampler."""
    if not is_indexed(loader):
        return {"length": None, "samples": None}
    if not reads:
        return {"length": len(loader.dataset), "samples": None}
    found = Reading.of_loader(loader).apply(fingerprint_of)
    sampler = _sampler_of(loader)
    if not (sampler is None or isinstance(sampler, KNOWN_SAMPLERS)):
        found["order"] = digest([epoch_order(sampler, False, 0, 0).tobytes()])
    return cast(Fingerprint, found)


def _has_fixed_order(loader: Any) -> bool:
    """Return False if one of a loader's samplers says that it shuffles."""
    batches = getattr(loader, "batch_sampler", None)
    samplers = batches, getattr(batches, "sampler", None), getattr(loader, "sampler", None)
    return not any(getattr(one, "shuffle", "Random" in type(one).__name__) for one in samplers)
