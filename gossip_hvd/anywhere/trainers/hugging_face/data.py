"""Divides a trainer's training data among machines that meet by address.

Hugging Face's trainers count the ranks of one machine there. While the trainer makes its own
loader, Accelerate is therefore told this rank's place among all machines. So the batches are those
of DDP on as many ranks, also with the samplers of derived trainers. Only if the machines differ in
batch size, accumulation or speed does a ``DividedBatchSampler`` cut the same order of samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from accelerate.data_loader import BatchSamplerShard, DataLoaderShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, DistributedSampler, IterableDataset
from transformers.trainer_utils import has_length

from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.data.batch_sampler import DividedBatchSampler
from gossip_hvd.anywhere.data.fingerprint import Fingerprint, fingerprint_of, is_shared
from gossip_hvd.anywhere.data.overlap import check_overlap
from gossip_hvd.anywhere.data.row_sample import Reading
from gossip_hvd.anywhere.data.streams import are_streams_equal
from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.trainers.hugging_face.speeds import TrainerBatching
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.batches.shares import Batching, LossMean
from gossip_hvd.job.batches.speeds import agree_on_division, declare_samples
from gossip_hvd.job.batches.step_division import NAME, describe_grown_batch
from gossip_hvd.settings import is_under_run, setting
from gossip_hvd.torch.core.data.epochs import PartOfEpoch

PLAIN_SAMPLERS = (
    "RandomSampler",
    "SeedableRandomSampler",
    "SequentialSampler",
    "LengthGroupedSampler",
)

UNKNOWN: Fingerprint = {"length": None}
"""The fingerprint of a named data set that a machine lacks."""

WHOSE_STREAM = (
    'Add --data shared (data="shared") if all machines get the same rows in the same order, and '
    '--data own (data="own") if each gets rows of its own.'
)

GENERATED = "generation_batch_size"
"""The argument of TRL's GRPO and RLOO that counts the completions of all ranks at a time."""


class JobData:
    """What a ``TrainerRun`` asks of the training data, whichever way the machines divide them.

    Args:
        trainer: this rank's.
        mine: what this rank tells all others; ``"data"`` must be equal on all.

    Attributes:
        is_same_batch: whether the job is the training of one machine. Then every machine logs the
            loss of the job; otherwise only the first one does.

    Raises:
        ConfigError: on every rank, if the machines differ in how they are to divide the data.
    """

    is_same_batch = False

    def __init__(self, trainer: Any, mine: dict[str, Any]) -> None:
        self._trainer = trainer
        self._has_compared = False
        args = trainer.args
        logging = f"{args.logging_strategy} {args.logging_steps} {args.logging_first_step}"
        self._every = session.current().collectives.gather_for_job(
            "the trainer's data", mine | {"logging": logging}
        )
        if (asked := {one["data"] for one in self._every}) != {mine["data"]}:
            raise ConfigError(
                f"the machines differ in the argument data or same_batch: {sorted(asked)}."
            )

    @property
    def epochs_end_together(self) -> bool:
        """Whether every epoch has the same number of steps on all machines."""
        return True

    @property
    def logs_alike(self) -> bool:
        """Whether all machines log after the same steps."""
        by_epoch = self._trainer.args.logging_strategy == "epoch"
        is_equal = len({one["logging"] for one in self._every}) == 1
        return is_equal and (self.epochs_end_together or not by_epoch)

    @property
    def weight_in_logs(self) -> float:
        """How much this machine counts in the loss that is being logged."""
        args = self._trainer.args
        if shares := sample_weight_of(session.current()).shares:
            return float(args.world_size * shares[ddp.rank()])
        return float(args.world_size * args.train_batch_size * args.gradient_accumulation_steps)

    def loader(self, make: Callable[[], Any]) -> Any:
        """Return this rank's loader; ``make`` returns the trainer's own."""
        raise NotImplementedError

    def resume_from(self, checkpoint: str | None) -> None:
        """This rank has loaded this checkpoint, or none."""

    def begin_loop(self) -> None:
        """The trainer is about to make its loader and to train."""

    def _compare_rows(self, kind: str, fingerprints: list[Fingerprint]) -> None:
        """Check if the machines' data overlap; a machine that resumes begins its loop twice."""
        if self._has_compared:
            return
        self._has_compared = True
        dataset = self._trainer.train_dataset
        workers = self._trainer.args.dataloader_num_workers
        datasets = {"": (Reading(dataset, num_workers=workers), fingerprints)}
        if isinstance(dataset, Mapping) and any("parts" in one for one in fingerprints):
            datasets = {}
            for name, part in dataset.items():
                prints = [one.get("parts", {}).get(f"{name}", UNKNOWN) for one in fingerprints]
                datasets[f" '{name}'"] = Reading(part, num_workers=workers), prints
        check_overlap(kind, datasets)

    def begin_training(self, step: int) -> None:
        """The machines have one model, and go on at this step."""

    def begin_epoch(self, step: int) -> None:
        """An epoch begins, or is resumed, at this step."""

    def begin_first_step(self, step: int) -> None:
        """The trainer has fetched the first batches since ``begin_epoch``."""

    def save(self) -> None:
        """The trainer has saved a checkpoint."""

    def end_training(self) -> None:
        """The trainer has left its loop."""

    def restore_settings(self) -> None:
        """Give the trainer the script's batch size and accumulation again."""

    def remaining(self, step: int) -> str:
        """Say how many steps remain after so many."""
        steps = self._trainer.state.max_steps
        return f"{steps - step} of {steps} steps remain."


class TrainingData(JobData):
    """The data of machines that each keep their batch, as under DDP; all ranks must create it.

    Args:
        trainer: this rank's.
        data: ``"shared"``, ``"own"`` or ``"auto"``; see ``attach``.

    Attributes:
        is_shared: whether the machines divide one data set.
        step_size: the samples of one optimizer step on all machines.

    Raises:
        ConfigError: on every rank, if shared data differ in length.
    """

    def __init__(self, trainer: Any, data: str) -> None:
        args = trainer.args
        self._kind = data
        self._batching = TrainerBatching(trainer)
        mine = {
            "data": data,
            "fingerprint": fingerprint_of(trainer.train_dataset),
            "batching": [*self._batching.limit],
            "has speed": setting("SPEED") is not None,
            "under run": is_under_run(),
            "seed": args.seed if args.data_seed is None else args.data_seed,
        }
        super().__init__(trainer, mine)
        every = self._every
        fingerprints = [one["fingerprint"] for one in every]
        self.is_shared = is_shared(data, fingerprints, 'attach(trainer, data="own")')
        if data == "auto" and self.is_shared:
            reading = Reading(trainer.train_dataset, num_workers=args.dataloader_num_workers)
            self.is_shared = are_streams_equal(reading, WHOSE_STREAM) is not False
        if self.is_shared:
            self._require_fit(mine)
        self._is_even = not any(
            one["batching"] != mine["batching"] or one["has speed"] for one in every
        )
        self.step_size = sum(math.prod(one["batching"]) for one in every)
        self._loader: Any = None
        self._order: PartOfEpoch | None = None
        self._divided: DividedBatchSampler | None = None

    def _require_fit(self, mine: dict[str, Any]) -> None:
        expected = self._every[ddp.rank()]  # On a machine that returns, that of the lost one.
        if expected["fingerprint"]["length"] != mine["fingerprint"]["length"]:
            raise ConfigError(
                "this machine cannot join: the machines are to divide one data set of "
                f"{expected['fingerprint']['length']} samples, and this one has "
                f"{mine['fingerprint']['length']}. Give it the same data."
            )
        if expected["batching"] != mine["batching"]:
            raise ConfigError(
                "this machine cannot join: the running job expects it to have the batch size and "
                f"accumulation {expected['batching']}, and it has {mine['batching']}. Start it "
                "with the settings of the machine that it replaces."
            )

    def begin_loop(self) -> None:
        """Refuse data that are nearly equal."""
        self._compare_rows(self._kind, [one["fingerprint"] for one in self._every])

    def loader(self, make: Callable[[], Any]) -> Any:
        """Return this rank's loader; ``make`` returns the trainer's own."""
        if self._loader is None:
            loader = self._shared_loader(make) if self.is_shared else make()
            self._loader = loader if self._divided else self._weighed(loader, make)
        return self._loader

    def _weighed(self, loader: Any, make: Callable[[], Any]) -> Any:
        """Count the ranks by their samples; a slower one reads less of its own data in a step."""
        ranks = [Batching(*one["batching"]) for one in self._every]
        batching = self._batching
        weight = sample_weight_of(session.current())
        if not self.is_shared and any(one["has speed"] for one in self._every):
            options = batching.options(batching.limit.batch_size)
            ranks = [
                *agree_on_division("the trainer", 0, batching.limit, common={}, **options).ranks
            ]
            batching.follow(ranks, ranks[ddp.rank()])
            self.step_size = sum(rank.samples for rank in ranks)
            loader = make()
        declare_samples([rank.samples for rank in ranks])
        weight.divides_data = self._order is not None or not self.is_shared
        weight.how_to_divide = "Give the trainer a data set with a length, or each machine its own"
        return loader

    def _shared_loader(self, make: Callable[[], Any]) -> Any:
        with _as_rank_of_the_job(self._trainer):
            loader = make()
        shard = getattr(loader, "batch_sampler", None)
        batches = shard.batch_sampler if isinstance(shard, BatchSamplerShard) else shard
        sampler = getattr(batches, "sampler", None)
        if isinstance(sampler, DistributedSampler) and sampler.num_replicas == ddp.size():
            self.is_shared = False  # The script has divided the data itself.
            return make()
        is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
        if is_stream and isinstance(loader, DataLoaderShard):
            self._require_even("a data set without a length")
        elif getattr(shard, "num_processes", 1) != ddp.size():
            raise ConfigError(
                "this trainer's data loader cannot be divided among the machines, so each would "
                f"train on all rows. Use {NAME}, which works with any loader; or give the loader a "
                "ddp.DistributedSampler, or prepare it with the accelerator. If it divides the "
                'data by itself, add --data own (data="own").'
            )
        elif type(batches) is not BatchSampler:
            self._require_even(f"a {type(batches).__name__}")
            _require_equal_lengths(loader)
        elif ddp.size() > 1:
            self._divide(loader, shard, batches)
        return loader

    def _divide(self, loader: Any, shard: Any, batches: Any) -> None:
        sampler = batches.sampler
        seed = self._every[0]["seed"]
        args = self._trainer.args
        if isinstance(sampler, SeedableRandomSampler):
            sampler.initial_seed = seed
        if getattr(args, GENERATED, None):
            self._require_even("a trainer that generates several completions of a prompt")
        options = self._batching.options(batches.batch_size)
        # Other samplers, such as that of GRPO, rely on how their order is cut into batches.
        is_plain = options["lowers_accumulation"] and type(sampler).__name__ in PLAIN_SAMPLERS
        # Under ``run`` a checkpoint may hold an uneven division of equal machines.
        may_resume_uneven = is_plain and all(one["under run"] for one in self._every)
        if self._is_even and (self._trainer.is_fsdp_enabled or not may_resume_uneven):
            self._order = PartOfEpoch(sampler, False, seed)  # Accelerate divides its batches.
            shard.sampler = self._order
            batches.sampler = self._order
            return
        self._divided = DividedBatchSampler(
            sampler,
            batches.batch_size,
            accumulation=args.gradient_accumulation_steps,
            seed=seed,
            drop_last=batches.drop_last,
            loss_mean=self._loss_mean(),
            **options,
        )
        followed = self._batching.limit._replace(accumulation=self._divided.accumulation)
        self._batching.follow(self._divided.division.ranks, followed)
        self.step_size = self._divided.division.step_size
        # A loader refuses to be given another batch sampler.
        vars(getattr(loader, "base_dataloader", loader))["batch_sampler"] = self._divided

    def _loss_mean(self) -> LossMean:
        """Newer trainers divide the loss by the tokens of a whole step, if the model lets them."""
        trainer = self._trainer
        takes_count = getattr(trainer, "model_accepts_loss_kwargs", False)
        if not (takes_count or getattr(trainer, "compute_loss_func", None)):
            return "micro-batch"
        return "node" if getattr(trainer.args, "average_tokens_across_devices", False) else "rank"

    def _require_even(self, what: str) -> None:
        if not self._is_even:
            raise ConfigError(
                f"with {what}, the machines can divide the data only if they have the same batch "
                f"size and accumulation, and no GOSSIP_HVD_SPEED. Their ranks have "
                f"{[one['batching'] for one in self._every]}."
            )

    @property
    def epochs_end_together(self) -> bool:
        """Whether every epoch has the same number of steps on all machines."""
        lengths = {one["fingerprint"]["length"] for one in self._every}
        if None in lengths or self.is_shared:
            return None not in lengths
        cluster = session.current().cluster
        return len(lengths) == 1 and self._is_even and len(set(cluster.node_sizes)) == 1

    def resume_from(self, checkpoint: str | None) -> None:
        """Take the division that this checkpoint holds, if it has one."""
        self._batching.resumed_from = checkpoint

    def save(self) -> None:
        """Add the division to the checkpoint."""
        self._batching.save()

    def restore_settings(self) -> None:
        """Give the trainer the script's batch size and accumulation again."""
        self._batching.restore()

    def begin_epoch(self, step: int) -> None:
        """Set the epoch, which older trainers forget when they skip batches after a resume."""
        if sampler := self._divided or self._order:
            sampler.set_epoch(step // self._steps_per_epoch)

    def begin_first_step(self, step: int) -> None:
        """Say which batch comes first in this epoch; a resumed trainer has skipped some."""
        if self._divided is not None and not self._trainer.args.ignore_data_skip:
            self._divided.training_on(step % self._divided.steps * self._divided.accumulation)

    @property
    def _steps_per_epoch(self) -> int:
        accumulation = int(self._trainer.args.gradient_accumulation_steps)
        return max(1, math.ceil(len(self._loader) / accumulation))

    def begin_training(self, step: int) -> None:
        """Say what the job trains on."""
        text = f"A step has {self.step_size} samples."
        if len(session.current().cluster.nodes) > 1 and self.is_shared:
            text = describe_grown_batch(self.step_size, is_divided=True)
        elif len(session.current().cluster.nodes) > 1:
            text = f"Each machine reads all of its own training data. {text}"
        screen.tell_at_start("batch", f"{text} {self.remaining(step)}")


def _require_equal_lengths(loader: Any) -> None:
    """Raise ConfigError on all ranks if one would wait for ever at the end of an epoch."""
    mine = len(loader) if has_length(loader) else None
    lengths = session.current().collectives.gather_for_job("the number of batches", mine)
    if len(set(lengths)) > 1:
        raise ConfigError(
            f"this trainer's batch sampler gives the machines' processes {lengths} batches in an "
            f"epoch, so they cannot take their steps together. Use {NAME}, or set "
            "dataloader_drop_last=True."
        )


@contextmanager
def _as_rank_of_the_job(trainer: Any) -> Iterator[None]:
    """Within it, loaders are prepared for the ranks of all machines, which each read for itself."""
    accelerator = trainer.accelerator
    args = trainer.args
    state = accelerator.state
    config = accelerator.dataloader_config
    local = state.num_processes, state.process_index
    if generated := getattr(args, GENERATED, None):
        setattr(args, GENERATED, generated // state.num_processes * ddp.size())
    state.num_processes = ddp.size()
    state.process_index = ddp.rank()
    accelerator.dataloader_config = replace(config, dispatch_batches=False)
    try:
        yield
    finally:
        state.num_processes, state.process_index = local
        accelerator.dataloader_config = config
        if generated:
            setattr(args, GENERATED, generated)
