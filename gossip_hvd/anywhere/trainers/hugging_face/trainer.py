"""``attach``: makes any of Hugging Face's trainers one machine of a job.

A callback would not do: it can neither divide the data, nor resume at another step, nor overrule
other callbacks. So the trainer gets a subclass of its own class, which overrides a few methods.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from inspect import signature
from typing import Any, Literal, TypeVar, cast, get_args

import transformers
from accelerate.utils.memory import should_reduce_batch_size

from gossip_hvd import messages
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.data.same_batch_option import require_own_launch, wants_same_batch
from gossip_hvd.anywhere.trainers.hugging_face.data import JobData, TrainingData
from gossip_hvd.anywhere.trainers.hugging_face.resuming import (
    OtherStepError,
    position_of,
    usable_checkpoint,
)
from gossip_hvd.anywhere.trainers.hugging_face.run import TrainerRun
from gossip_hvd.anywhere.trainers.hugging_face.same_batch import EmptyPass, SameBatchData
from gossip_hvd.errors import ConfigError, unknown
from gossip_hvd.job import session
from gossip_hvd.job.environment import several_ranks
from gossip_hvd.settings import setting

T = TypeVar("T")

Data = Literal["auto", "shared", "own"]

FSDP2 = 'fsdp=True with fsdp_config={"version": 2}'

FIXED_BATCH = (
    "auto_find_batch_size cannot lower the batch size, because the machines divide the data by it "
    "before training"
)

OF_INIT = ("node_size", "sites", "on_node_loss")
"""The options of ``attach`` that it passes on to ``ddp.init``."""


@dataclass
class Setup:
    """What a script has asked for.

    Attributes:
        options: those of ``ddp.attach``.
        data: see ``attach``.
    """

    options: Mapping[str, Any]
    data: Data


def attach(trainer: T, *, data: Data = "auto", same_batch: bool | None = None, **options: Any) -> T:
    """Let a trainer train together with those of the other machines; all ranks must call.

    With ``GOSSIP_HVD_MEET`` this call waits for the other machines. From then on the trainer reads
    its share of the data, resumes at the step of the furthest machine, and evaluates, saves and
    stops together with the others. The replicas are merged before each evaluation and checkpoint,
    and when training ends.

    Args:
        trainer: a ``Trainer``, or one that derives from it, such as TRL's ``SFTTrainer``.
        data: ``"shared"`` if all machines have the same training data, which they then divide.
            ``"own"`` if each has data of its own, which it reads completely; the machines must
            then meet by address. By default they compare the lengths and a few samples of their
            data sets.
        same_batch: whether the job is the training that one machine would do: each step has the
            rows that it would have there, and the machines divide them. Otherwise each machine
            keeps its batch, as under DDP. By default it is whether ``run`` has ``--same-batch``.
        options: those of ``gossip_hvd.torch.ddp.attach``, such as ``recipe`` and ``method``.

    Returns:
        The same trainer.

    Raises:
        ConfigError: for DeepSpeed, for FSDP 1, and for something that is no trainer.

    Example:
        >>> def fine_tune(trainer):  # on all machines
        ...     attach(trainer, recipe="sparse").train()
    """
    if not isinstance(trainer, transformers.Trainer):
        raise ConfigError(f"attach needs a Trainer of transformers, not {type(trainer).__name__}.")
    if data not in get_args(Data):
        raise unknown("data", data, get_args(Data))
    extend(trainer, Setup({**options, "same_batch": same_batch}, data))._meet_machines()
    return cast(T, trainer)


def extend(trainer: Any, setup: Setup) -> GossipTrainer:
    """Give a trainer the methods of ``GossipTrainer`` and this setup; references stay valid."""
    if not isinstance(trainer, GossipTrainer):
        kind: type = type(trainer)
        trainer.__class__ = _subclass_of(kind)
    extended: GossipTrainer = trainer
    extended._gossip_setup = setup
    return extended


@cache
def _subclass_of(kind: type) -> type:
    return type(kind.__name__, (GossipTrainer, kind), {"__module__": kind.__module__})


_Trainer: Any = object
"""Stands for the trainer's own class, which comes next in the order of its bases."""


class GossipTrainer(_Trainer):  # type: ignore[misc]
    """The first base of a trainer that trains by gossip."""

    _gossip_setup: Setup
    _gossip_data: JobData | None = None
    _gossip_run: TrainerRun | None = None

    def _meet_machines(self) -> None:
        """With ``GOSSIP_HVD_MEET``: start the job, and find out whether the data is shared."""
        if not setting("MEET"):
            return
        setup = self._gossip_setup
        self._start_job()
        if self.args.world_size > len(session.current().node_ranks):
            return  # Its process group has the ranks of all machines already.
        if self._gossip_data is not None:
            self._gossip_data.restore_settings()
        if wants_same_batch(setup.options.get("same_batch")):
            self._gossip_data = SameBatchData(self, setup.data, self._count_items)
        else:
            self._gossip_data = TrainingData(self, setup.data)
        self.state.is_world_process_zero = self.is_world_process_zero()

    def _start_job(self) -> None:
        _require_supported(self)
        options = self._gossip_setup.options
        ddp.init(**{name: options[name] for name in OF_INIT if name in options})
        if wants_same_batch(options.get("same_batch")):
            require_own_launch(self.args.world_size)
        spans_nodes = self.args.world_size > len(session.current().node_ranks)
        if self._gossip_setup.data == "own" and spans_nodes:
            raise ConfigError(
                "data='own' needs machines that meet by address. Under one launcher the trainer "
                "divides one data set among all ranks. Start each machine with `gossip_hvd run`, "
                "or leave data out."
            )

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train; a checkpoint need be on one of the machines only."""
        self._start_job()
        self._meet_machines()
        if self._gossip_data is not None and self.args.auto_find_batch_size:
            messages.show(
                f"{FIXED_BATCH}. If this batch does not fit, training ends.", where="machine"
            )
        resume_from_checkpoint = usable_checkpoint(resume_from_checkpoint, self.args.output_dir)
        return super().train(resume_from_checkpoint, *args, **kwargs)

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        resumed_from = kwargs.get("resume_from_checkpoint")
        run = TrainerRun(self, self._gossip_setup.options, self._gossip_data, resumed_from)
        self._gossip_run = run
        try:
            try:
                return self._run_own_loop(*args, **kwargs)
            except OtherStepError:
                pass  # The trainer finds its place in the data only when it resumes.
            with position_of(self) as folder:
                kwargs["resume_from_checkpoint"] = folder
                return self._run_own_loop(*args, **kwargs)
        except RuntimeError as error:
            if self._gossip_data is not None:
                _refuse_smaller_batch(self.args, error)
            raise
        finally:
            run.close()

    def _run_own_loop(self, *args: Any, **kwargs: Any) -> Any:
        if self._gossip_data is not None:
            self._gossip_data.begin_loop()
        output = super()._inner_training_loop(*args, **kwargs)
        if self._divided_steps is None:
            return output
        return output._replace(training_loss=output.metrics["train_loss"])  # as ``log`` has it

    def get_train_dataloader(self) -> Any:
        """Return the trainer's own loader, made for this rank's place among all machines."""
        if self._gossip_data is None:
            self._meet_machines()
        if self._gossip_data is None:
            return super().get_train_dataloader()
        return self._gossip_data.loader(super().get_train_dataloader)

    def get_total_train_batch_size(self, args: Any) -> int:
        """Return the samples of one optimizer step on all machines."""
        data = self._gossip_data
        if isinstance(data, TrainingData):
            return int(data.step_size)
        return int(super().get_total_train_batch_size(args))

    def is_world_process_zero(self) -> bool:
        """Return whether this is the one rank of all machines that logs and uploads."""
        if self._gossip_data is not None and session.is_initialized():
            self._was_main: bool = ddp.is_main_process()
        return getattr(self, "_was_main", True) and bool(super().is_world_process_zero())

    def _load_best_model(self) -> None:
        if self._gossip_run is not None:  # A later merge would mix it with other machines' last.
            self._gossip_run.merge()
        super()._load_best_model()

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        own = super()._maybe_log_save_evaluate
        if self._gossip_run is None:
            own(*args, **kwargs)
        else:
            self._gossip_run.log_decide_and_act(lambda: own(*args, **kwargs))

    # The steps of ``same_batch`` ---------------------------------------------------------------

    @property
    def _divided_steps(self) -> SameBatchData | None:
        """The training data, while the trainer trains with ``same_batch``."""
        data = self._gossip_data
        return data if isinstance(data, SameBatchData) and self._gossip_run is not None else None

    def get_batch_samples(self, epoch_iterator: Iterator[Any], *args: Any, **kwargs: Any) -> Any:
        """Return the passes of the next step, and what the trainer divides their loss by."""
        if (data := self._divided_steps) is None:
            return super().get_batch_samples(epoch_iterator, *args, **kwargs)
        if data.has_step(epoch_iterator) and self._gossip_run is not None:
            self._gossip_run.let_machines_join()
        return data.next_passes(), None

    def _count_items(self, batches: list[Any]) -> Any:
        own = super().get_batch_samples
        device = [self.args.device] if len(signature(own).parameters) > 2 else []
        return own(iter(batches), len(batches), *device)[1]

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Compute a pass, unless another machine does."""
        own = super().training_step
        if (data := self._divided_steps) is None:
            return own(model, inputs, *args, **kwargs)
        return data.train_on(inputs, lambda batch, items: own(model, batch, items))

    def floating_point_ops(self, inputs: Any) -> Any:
        """Return the operations of a pass on this machine."""
        return 0 if isinstance(inputs, EmptyPass) else super().floating_point_ops(inputs)

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        """Log; derived trainers and callbacks see a mean loss, and not this machine's part."""
        if (data := self._divided_steps) is not None:
            data.correct_losses(logs)
        return super().log(logs, *args, **kwargs)

    def _load_rng_state(self, *args: Any, **kwargs: Any) -> None:
        if self._divided_steps is None:  # Otherwise the machines have agreed on a random state.
            super()._load_rng_state(*args, **kwargs)


def _refuse_smaller_batch(args: Any, error: RuntimeError) -> None:
    """Raise ConfigError if the trainer would answer this error by starting with a smaller batch."""
    if args.auto_find_batch_size and should_reduce_batch_size(error):
        raise ConfigError(
            f"a batch of {args.per_device_train_batch_size} samples does not fit into this "
            f"machine's memory, and {FIXED_BATCH}. Lower per_device_train_batch_size on this "
            "machine, and raise gradient_accumulation_steps by the same factor."
        ) from error


def _require_supported(trainer: Any) -> None:
    """Raise ConfigError unless the trainer averages inside a machine in a way that gossip knows."""
    args = trainer.args
    state = trainer.accelerator.state
    sharding = getattr(state, "fsdp_plugin", None)
    if trainer.is_deepspeed_enabled or args.deepspeed:
        raise ConfigError(
            "DeepSpeed cannot be used with gossip_hvd, because it hides its optimizer. To shard "
            f"the model inside each machine, leave deepspeed out and set {FSDP2}."
        )
    if sharding is not None and getattr(sharding, "fsdp_version", 1) != 2:
        raise ConfigError(f"FSDP 1 cannot be used with gossip_hvd. Set {FSDP2}.")
    if sharding is not None and not setting("MEET"):
        raise ConfigError(
            "under one torchrun, the trainer's FSDP shards the model across all machines. Start a "
            "torchrun on each machine, with GOSSIP_HVD_MEET; then it shards inside each one."
        )
    if args.world_size == 1 and several_ranks():
        raise ConfigError(
            "the trainer takes this rank for the only process, so all ranks would read the same "
            "data. Without GPUs, set use_cpu=True."
        )
