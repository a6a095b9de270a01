"""Gossip for Hugging Face's trainers; needs the extra ``transformers``.

    trainer = Seq2SeqTrainer(model, args, callbacks=[GossipCallback(recipe="accurate")])

``GossipCallback`` serves every trainer, on its own DDP path. ``Trainer`` and ``TrainingArguments``
replace Hugging Face's classes under ``horovodrun`` or ``launch``, and train without DDP.

Hugging Face gives callbacks no DDP wrapper, so PyTorch's hook for module registration reports it.
After an ``evaluate`` there may be none; the callback then broadcasts the weights and lends the
model a ``no_sync``.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from typing import Any

import torch
import transformers
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils import DistributedType
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

import gossip_hvd.torch as hvd
from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.environment import several_ranks
from gossip_hvd.job.rendezvous import wait_for_all
from gossip_hvd.settings import setting
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.hooks.wrapped import is_distributed, weakly
from gossip_hvd.torch.core.model.averaging import average_parameters
from gossip_hvd.torch.core.model.buffers import broadcast_model
from gossip_hvd.torch.trainers.accelerate import (
    GossipAccelerator,
    in_two_turns,
    job_in_states,
    plain,
)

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

    Any trainer that gets them trains by gossip, as with a ``GossipCallback()``.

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
        if _OfArguments not in (defaults := transformers.trainer.DEFAULT_CALLBACKS):
            defaults.append(_OfArguments)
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


class GossipCallback(transformers.TrainerCallback):  # type: ignore[misc]
    """Lets Hugging Face's ``Trainer``, or any trainer derived from it, train by gossip.

    The replicas are merged before each evaluation and checkpoint, and when training ends. Put it
    after callbacks that ask for these.

    Args:
        options: those of ``gossip_hvd.torch.ddp.attach``, such as ``method`` and ``recipe``.
    """

    def __init__(self, **options: Any) -> None:
        self._options = options
        self._has_begun = self._bare = self._replicas_differ = False
        self._wrappers: list[weakref.ref[torch.nn.Module]] = []
        # Callbacks are given the model, but not its wrapper.
        handle = register_module_module_registration_hook(weakly(self._note_wrapper))
        weakref.finalize(self, handle.remove)

    def _note_wrapper(self, parent: torch.nn.Module, *_: Any) -> None:
        if isinstance(parent, DistributedDataParallel):
            self._wrappers.insert(0, weakref.ref(parent))

    def on_train_begin(self, args: Any, state: Any, *_: Any, model: Any, **given: Any) -> None:
        """Attach gossip to the trainer's model and optimizer; a resumed job goes on at its step.

        Raises:
            ConfigError: if there are several ranks, and the trainer does not use DDP.
        """
        optimizer, self._has_begun = plain(given["optimizer"]), True
        if not is_distributed(optimizer):
            if args.fsdp or args.deepspeed or (args.world_size == 1 and several_ranks()):
                raise ConfigError(
                    "GossipCallback needs the trainer's DDP. Leave out fsdp and deepspeed; without "
                    "GPUs, set use_cpu=True."
                )
            alive = (wrapper for one in self._wrappers if (wrapper := one()) is not None)
            wrapper = next((one for one in alive if model in one.modules()), None)
            self._bare = wrapper is None and args.world_size > 1
            ddp.attach(model if wrapper is None else wrapper, optimizer, **self._options)
        if self._bare:  # After ``evaluate``, Accelerate takes the model for wrapped already.
            optimizer.gossip.broadcast_parameters()
            model.no_sync = optimizer.gossip.no_sync
        if state.global_step:
            optimizer.gossip.begin_at(state.global_step)

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        """Merge the replicas if the trainer is about to evaluate, save or stop."""
        if self._has_begun:
            run_all_pending()  # Peers wait for the round of a step that a loss scaler has left out.
            self._replicas_differ = True
            self.on_epoch_end(*args, **kwargs)

    def on_epoch_end(self, args: Any, _: Any, control: Any, model: Any, **__: Any) -> None:
        """As after a step."""
        if control.should_evaluate or control.should_save or control.should_training_stop:
            self._merge(args, model)

    def on_save(self, *_: Any, optimizer: Any = None, **__: Any) -> None:
        """Warn if a later callback has asked for this, so that no merge came before."""
        if self._replicas_differ and not plain(optimizer).gossip.method.needs.replicated:
            current = session.current()
            if current.reports is not None and len(current.cluster.nodes) > 1:
                current.reports.warn(
                    "unmerged in a trainer",
                    "the trainer has evaluated or saved replicas that were not merged. Put "
                    "GossipCallback after the callbacks that set should_evaluate or should_save.",
                )

    on_evaluate = on_save

    def on_train_end(self, args: Any, *_: Any, model: torch.nn.Module, **__: Any) -> None:
        """Merge the replicas."""
        self._merge(args, model)
        if self._bare:
            del model.no_sync

    def _merge(self, args: Any, model: torch.nn.Module) -> None:
        if self._replicas_differ:
            copies = args.ddp_broadcast_buffers is not False
            average_parameters(model, buffers="auto" if copies else "statistics")
            self._replicas_differ = False


class GlobalDataMixin:
    """Divides a trainer's training data among all machines that meet by ``GOSSIP_HVD_MEET``.

    Hugging Face's trainers count the ranks of one machine there, and a callback cannot replace
    their loader. Derive a class from this one and the trainer, in this order. Each machine still
    evaluates on all data. In other jobs it changes nothing.
    """

    accelerator: Any

    def get_train_dataloader(self) -> Any:
        """Return the trainer's own loader, made for this rank's place among all machines.

        Raises:
            ConfigError: if one rank of each machine would read the batches for all its ranks.
        """
        state = self.accelerator.state
        local = state.num_processes, state.process_index
        if setting("MEET"):
            state.num_processes, state.process_index = ddp.size(), ddp.rank()
        try:
            loader = super().get_train_dataloader()  # type: ignore[misc]
        finally:
            state.num_processes, state.process_index = local
        if setting("MEET") and isinstance(loader, DataLoaderDispatcher):
            raise ConfigError(
                "dispatched batches, the default for an IterableDataset, are the same on every "
                'machine. Set accelerator_config={"dispatch_batches": False}.'
            )
        return loader


class _OfArguments(GossipCallback):
    """A default callback of all trainers; it begins after the others, if none has attached."""

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        self._is_due = isinstance(args, TrainingArguments)

    def on_epoch_begin(self, *args: Any, **given: Any) -> None:
        if self._is_due and (self._has_begun or not is_distributed(plain(given["optimizer"]))):
            super().on_train_begin(*args, **given)
        self._is_due = False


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
                "here: from gossip_hvd.torch.transformers import Trainer, TrainingArguments. Or "
                "keep both, and add callbacks=[GossipCallback()]."
            )
        self._gossip_options = gossip
        self._callback = GossipCallback()
        super().__init__(model, args, *more, **named)
        self.callback_handler.callbacks.insert(0, self._callback)

    def create_accelerator_and_postprocess(self) -> None:
        """Make a ``GossipAccelerator``; the trainer has no argument for its accelerator's class."""
        with job_in_states():
            super().create_accelerator_and_postprocess()
        self.accelerator.__class__ = GossipAccelerator
        self.accelerator._begin(self._gossip_options)

    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate the merged model; all ranks must call this."""
        self._callback._merge(self.args, self.model)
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
        self._callback._merge(self.args, self.model)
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

    def _load_best_model(self) -> None:
        self._callback._merge(self.args, self.model)
        super()._load_best_model()
        # Other hosts may not see rank 0's folder.
        broadcast_model(self.model)
