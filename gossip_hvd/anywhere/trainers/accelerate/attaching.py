"""``attach``: lets a model that Accelerate has prepared train by gossip."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer

from gossip_hvd.adapter.model import START_CHECK
from gossip_hvd.adapter.registry import running
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.trainers.accelerate.data import require_equal_batches
from gossip_hvd.anywhere.trainers.accelerate.ranks import follow_job_size
from gossip_hvd.anywhere.trainers.accelerate.schedule import RepeatedSchedule
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.environment import several_ranks
from gossip_hvd.torch.core.hooks.wrapped import is_distributed
from gossip_hvd.torch.core.step.events import trainings


def attach(accelerator: Accelerator, model: Any, optimizer: Any, **options: Any) -> ddp.Attached:
    """Let a prepared model train by gossip; all ranks must call this, for each optimizer.

    Loop over ``steps`` of the result, so that machines can resume from different checkpoints, and
    return to a running job. It knows the accelerator's schedules, its loss scaler and its objects
    of ``register_for_checkpointing``. Trackers that start after this call log once for the job.

    ``save_state`` saves one replica and the number of the round, at which ``load_state`` goes on.
    To save the merged model, call ``average_parameters`` of the result first.

    Args:
        accelerator: Accelerate's own.
        model: as ``prepare`` has returned it.
        optimizer: its optimizer, prepared or not.
        options: those of ``gossip_hvd.torch.ddp.attach``, such as ``method`` and ``recipe``.

    Returns:
        The optimizer's gossip.

    Raises:
        ConfigError: if Accelerate takes one of several ranks for the only process, or if
            machines with a ``MachineSampler`` differ in their samples of a step.

    Example:
        >>> def start(accelerator, model, optimizer):  # on all ranks
        ...     model, optimizer = accelerator.prepare(model, optimizer)
        ...     return attach(accelerator, model, optimizer, recipe="accurate")
    """
    if accelerator.num_processes == 1 and several_ranks():
        raise ConfigError(
            "attach: Accelerate takes this rank for the only process, so all ranks would read the "
            "same data. Without GPUs, create Accelerator(cpu=True)."
        )
    known = [i for i, one in enumerate(accelerator._optimizers) if one is optimizer]
    gossip = ddp.attach(model, plain(optimizer), **options)
    if session.current().own_job:
        require_equal_batches(accelerator)
    follow_accumulation(accelerator)
    follow_job_size()
    gossip._more_parts = partial(_parts_of, weakref.proxy(accelerator))
    file = f"gossip_round_{known[0] if known else 'plain'}.txt"
    _follow_checkpoints(accelerator, plain(optimizer), file)
    if session.current().own_job and "init_trackers" not in vars(accelerator):
        _JobTrackers(accelerator)
    return gossip


@contextmanager
def _without_exchange(model: Any) -> Iterator[None]:
    """Within it, the optimizers of this model accumulate gradients, and start no round."""
    own = {*model.parameters()} if isinstance(model, torch.nn.Module) else None
    with ExitStack() as stack:
        for training in trainings(running()):
            if own is None or not own.isdisjoint(training.parameters.names):
                stack.enter_context(training.reduction.paused())
        yield


def follow_accumulation(accelerator: Any) -> None:
    """Extend the accelerator's ``no_sync``, which does nothing for a model without DDP."""
    if "no_sync" not in vars(accelerator):
        own = weakref.WeakMethod(accelerator.no_sync)

        @contextmanager
        def no_sync(model: Any) -> Iterator[None]:
            with cast(Any, own())(model), _without_exchange(model):
                yield

        accelerator.no_sync = no_sync


def plain(optimizer: Any) -> Any:
    """Return the optimizer inside Accelerate's wrappers."""
    return plain(optimizer.optimizer) if isinstance(optimizer, AcceleratedOptimizer) else optimizer


def _parts_of(accelerator: Any, named: dict[str, Any]) -> dict[str, Any]:
    """Return the script's objects, and what ``save_state`` saves beside models and optimizers."""
    schedules = accelerator._schedulers
    known = {id(form) for one in schedules for form in (one, one.scheduler)}
    parts = {name: one for name, one in named.items() if id(one) not in known}
    for i, one in enumerate(schedules):
        is_repeated = one.step_with_optimizer and not one.split_batches
        calls = accelerator.num_processes if is_repeated else 1
        parts[f"schedule {i}"] = RepeatedSchedule(one.scheduler, calls)
    parts |= {f"registered object {i}": one for i, one in enumerate(accelerator._custom_objects)}
    return parts | ({"loss scaler": accelerator.scaler} if accelerator.scaler else {})


def _follow_checkpoints(accelerator: Any, optimizer: Any, file: str) -> None:
    """Let ``save_state`` write the optimizer's round to this file, and ``load_state`` read it."""
    alive = weakref.ref(optimizer)  # The hooks outlive ``free_memory``.

    def save(_: Any, __: Any, folder: str) -> None:
        if (one := alive()) is not None and accelerator.is_local_main_process:
            Path(folder, file).write_text(f"{one.gossip.round}\n")

    def load(_: Any, folder: str) -> None:
        if (one := alive()) is not None and is_distributed(one):
            path = Path(folder, file)
            model = one.gossip._model
            number = int(path.read_text()) if path.is_file() else 0  # Plain DDP writes none.
            # Other machines may have no checkpoint to load. They are compared when training begins.
            (model if START_CHECK in model.at_next_reduction else one.gossip).begin_at(number)

    accelerator.register_save_state_pre_hook(save)
    accelerator.register_load_state_pre_hook(load)


class _JobTrackers:
    """Starts an accelerator's trackers on the job's main process only, whichever that is now.

    Accelerate would start them on every machine, and has no hook for it.
    """

    def __init__(self, accelerator: Any) -> None:
        self._start = accelerator.init_trackers
        self._log = accelerator.log
        self._postponed: Callable[[], None] | None = None
        accelerator.init_trackers = self.init_trackers
        accelerator.log = self.log

    def init_trackers(self, *args: Any, **kwargs: Any) -> None:
        self._postponed = partial(self._start, *args, **kwargs)
        self._start_if_main()

    def log(self, *args: Any, **kwargs: Any) -> None:
        self._start_if_main()
        self._log(*args, **kwargs)

    def _start_if_main(self) -> None:
        if self._postponed is not None and session.is_initialized() and ddp.is_main_process():
            start = self._postponed
            self._postponed = None
            start()
