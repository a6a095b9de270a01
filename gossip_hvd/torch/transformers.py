"""Hugging Face's ``Trainer`` with gossip; needs the extra ``transformers``.

    from gossip_hvd.torch.transformers import Trainer, TrainingArguments    # was: from transformers

Start the program with ``horovodrun -np N`` or ``mpirun``. The trainer gets a ``GossipAccelerator``,
which divides the data and wraps the optimizer, and a ``torch.distributed`` group of all ranks.
"""

from __future__ import annotations

__all__ = ["Trainer", "TrainingArguments"]

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
import transformers
from accelerate.utils import DistributedType

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.accelerate import GossipAccelerator, in_two_turns, job_in_states
from gossip_hvd.torch.buffers import broadcast_model
from gossip_hvd.torch.distributed import wait_for_all

REFUSED = {
    "deepspeed": "every rank needs the whole model",
    "fsdp": "to shard a model inside each node, train it as examples/torch_sharded.py does",
    "parallelism_config": "every rank needs the whole model",
    "ddp_backend": "the job has its process group",
    "auto_find_batch_size": "one rank would start again without the others",
    "enable_jit_checkpoint": "ranks would save at different steps",
}
"""Training arguments that cannot be used with gossip, and why."""


class TrainingArguments(transformers.TrainingArguments):  # type: ignore[misc]
    """Hugging Face's arguments, which know this job's ranks; calls ``hvd.init`` if nobody has.

    Raises:
        ConfigError: for an argument that cannot be used with gossip, such as ``fsdp``.
    """

    def __post_init__(self) -> None:
        for name, reason in REFUSED.items():
            if getattr(self, name, None):
                raise ConfigError(f"{name} cannot be used with gossip: {reason}. Leave it out.")
        super().__post_init__()
        if (self.accelerator_config.gradient_accumulation_kwargs or {}).get("sync_each_batch"):
            raise ConfigError(
                "sync_each_batch cannot be used with gossip: nodes would exchange their weights "
                "several times in a step. Leave it out."
            )

    @cached_property
    def _setup_devices(self) -> torch.device:
        if not hvd.is_initialized():
            hvd.init()
        with job_in_states():
            device: torch.device = super()._setup_devices
        if device.type == "cuda":  # one GPU for each rank, not DataParallel over all
            device, self._n_gpu = self.distributed_state.device, 1
            torch.cuda.set_device(device)
        return device

    def main_process_first(
        self, local: bool = True, desc: str = "work"
    ) -> AbstractContextManager[None]:
        """The first rank of every host, or of the world, runs the block first, then all others."""
        return in_two_turns((hvd.local_rank() if local else hvd.rank()) == 0)


class _Merging(transformers.TrainerCallback):  # type: ignore[misc]
    """Knows whether the replicas differ, and merges them; the first of a trainer's callbacks."""

    def __init__(self, args: TrainingArguments) -> None:
        self.replicas_differ = False
        self._copies_buffers = args.ddp_broadcast_buffers is not False

    def merge(self, model: torch.nn.Module) -> None:
        if self.replicas_differ:
            hvd.average_parameters(model, buffers="auto" if self._copies_buffers else "statistics")
            self.replicas_differ = False

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.replicas_differ = True

    def on_train_end(self, *_: Any, model: torch.nn.Module, **__: Any) -> None:
        self.merge(model)


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """Hugging Face's ``Trainer``, with one exchange for each step of the optimizer.

    The replicas are merged before each evaluation and checkpoint, and when training ends. So what
    is measured and saved is one model. Running statistics are averaged, and other buffers are those
    of rank 0, unless ``ddp_broadcast_buffers`` is False.

    Args:
        model: as for Hugging Face's ``Trainer``.
        args: ``TrainingArguments`` of this module.
        more, named: the other arguments of Hugging Face's ``Trainer``.
        gossip: arguments of ``DistributedOptimizer``, such as ``{"method": "crossover"}``.

    Raises:
        ConfigError: if ``args`` are Hugging Face's own, which know of one process only.
    """

    def __init__(
        self,
        model: Any = None,
        args: Any = None,
        *more: Any,
        gossip: dict[str, Any] | None = None,
        **named: Any,
    ) -> None:
        if args is None:
            args = TrainingArguments("tmp_trainer")
        if not isinstance(args, TrainingArguments):
            raise ConfigError(
                f"these {type(args).__name__} know of one process only. Import both classes from "
                f"here: from {__name__} import Trainer, TrainingArguments"
            )
        self._gossip_options = gossip
        self._merging = _Merging(args)
        super().__init__(model, args, *more, **named)
        self.callback_handler.callbacks.insert(0, self._merging)

    def create_accelerator_and_postprocess(self) -> None:
        """Make a ``GossipAccelerator``; the trainer has no argument for its accelerator's class."""
        with job_in_states():
            super().create_accelerator_and_postprocess()
        self.accelerator.__class__ = GossipAccelerator
        self.accelerator._begin(self._gossip_options)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate the merged model; all ranks must call this."""
        self._merging.merge(self.model)
        # The trainer would subtract the first evaluation's broadcast from every later one's time.
        self.__dict__.pop("model_preparation_time", None)
        return super().evaluation_loop(*args, **kwargs)

    def store_flos(self) -> None:
        """Count the floating-point operations of all ranks, in double precision."""
        self.state.total_flos += sum(hvd.allgather_object(self.current_flos))
        self.current_flos: float = 0

    def _maybe_log_save_evaluate(self, tr_loss: torch.Tensor, *args: Any, **kwargs: Any) -> None:
        # The trainer itself would take the losses after the last log from one rank only.
        if self.control.should_log or self.control.should_training_stop:
            hvd.allreduce_(tr_loss, name="gossip_hvd.trainer.loss")
        super()._maybe_log_save_evaluate(tr_loss, *args, **kwargs)

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self._merging.merge(self.model)
        super()._save_checkpoint(*args, **kwargs)
        wait_for_all("Trainer saves a checkpoint")
        # Other hosts may not see rank 0's folder.
        self.state.best_model_checkpoint = hvd.allgather_object(self.state.best_model_checkpoint)[0]

    def _save_rng_state(self, *args: Any, **kwargs: Any) -> None:
        with self._own_gpu_only():
            super()._save_rng_state(*args, **kwargs)

    def _load_rng_state(self, *args: Any, **kwargs: Any) -> None:
        with self._own_gpu_only():
            super()._load_rng_state(*args, **kwargs)

    @contextmanager
    def _own_gpu_only(self) -> Iterator[None]:
        """Within it, a checkpoint has the random state of this rank's GPU, not a list of all."""
        state = self.args.distributed_state
        before, state.distributed_type = state.distributed_type, DistributedType.NO
        try:
            yield
        finally:
            state.distributed_type = before

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        # Older versions have not read the trainer's state yet.
        name = transformers.trainer.TRAINER_STATE_NAME
        if checkpoint is not None and (path := Path(checkpoint, name)).is_file():
            step = transformers.TrainerState.load_from_json(path).global_step
            self.optimizer.optimizer.gossip.begin_at(step)

    def _load_best_model(self) -> None:
        self._merging.merge(self.model)
        super()._load_best_model()
        # Other hosts may not see rank 0's folder.
        broadcast_model(self.model)
