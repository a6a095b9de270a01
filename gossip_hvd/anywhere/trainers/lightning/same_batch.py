"""``same_batch`` for Lightning: the machines divide the steps of one machine.

The trainer keeps its loaders, its accumulation and all its counters. It counts the batches that
other machines compute, but calls no hook for them.
"""

from __future__ import annotations

import copy
import inspect
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler

from gossip_hvd import messages
from gossip_hvd.anywhere.data.deferred import RowLoader, can_defer, defer_loading
from gossip_hvd.anywhere.data.division_test import Loss
from gossip_hvd.anywhere.data.fingerprint import Fingerprint
from gossip_hvd.anywhere.data.random_state import RandomState, generators_of
from gossip_hvd.anywhere.data.same_batch import SameBatch
from gossip_hvd.anywhere.data.step_reader import Source
from gossip_hvd.anywhere.data.step_weights import OwnPass, Step
from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.trainers.last_resort import WholeStep
from gossip_hvd.anywhere.trainers.lightning.data import (
    WHAT_IS_GATHERED,
    batch_size_of,
    compare_rows,
    describe_remaining,
    fingerprint_of_loader,
    global_seed,
    is_indexed,
)
from gossip_hvd.anywhere.trainers.lightning.logged_means import LoggedMeans, counting_logs
from gossip_hvd.anywhere.trainers.lightning.patches import (
    LIBRARIES,
    Patches,
    callbacks_of,
    class_names,
    module_of,
)
from gossip_hvd.anywhere.trainers.lightning.skipping import Skipping
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.batches.step_division import NAME, StepShape, require_one_data_set

BATCH_HOOKS = (
    "on_train_batch_start",
    "on_train_batch_end",
    "on_before_backward",
    "on_after_backward",
)


class SameBatchData:
    """One rank's training data during ``fit``; all ranks must create it.

    Args:
        trainer: one that has not asked for its loaders yet.
        patches: those of this ``fit``.
        kind: ``"auto"``, or ``"shared"`` to compare only the lengths of the data sets.
        saved: holds the ``state_dict`` of a checkpoint, once that is loaded.

    Attributes:
        follows_schedule: whether a callback changes the accumulation from epoch to epoch.
    """

    _same_batch: SameBatch
    _skipping: Skipping
    _before_reading: RandomState
    _logs: LoggedMeans | None
    _step: Step
    _own: OwnPass
    _first_pass: OwnPass

    def __init__(self, trainer: Any, patches: Patches, kind: str, saved: Mapping[str, Any]) -> None:
        require_one_data_set(kind)
        self._trainer = trainer
        self._patches = patches
        self._reads_samples = kind == "auto"
        self._saved = saved
        self.follows_schedule = bool(callbacks_of(trainer, "GradientAccumulationScheduler"))
        mine: dict[str, Any] = {
            "kind": "same_batch",
            "data": [],
            "is distributed": bool(trainer._accelerator_connector.is_distributed),
            "logging": bool(trainer.loggers) and trainer.log_every_n_steps,
        }
        self._every = session.current().collectives.gather_for_job(WHAT_IS_GATHERED, mine)
        if any(one["kind"] != "same_batch" for one in self._every):
            raise ConfigError(f"only some of the machines have {NAME}. Give it to all or to none.")
        self._fingerprint: Fingerprint = {}
        self._generators: list[torch.Generator] = []
        self._rows: RowLoader | None = None
        self._deferred: Any = None
        self._slots: deque[OwnPass | None] = deque()
        self._epoch: int | None = None  # whose batches are being read
        self._is_described = False
        self._has_gathered = False
        self._is_training_on_part = False
        patches.wrap(trainer._data_connector, "_prepare_dataloader", self._prepare)
        patches.wrap(trainer.fit_loop, "setup_data", self._set_up)

    # The loaders -------------------------------------------------------------------------------

    def _prepare(self, prepare: Callable[..., Any], loader: Any, **how: Any) -> Any:
        """Beside machines with several devices, let one with a single device take their order."""
        loader = prepare(loader, **how)
        if how["mode"] != "train":
            return loader
        connector = self._trainer._accelerator_connector
        is_single = connector.use_distributed_sampler and not connector.is_distributed
        others_divide = any(one["is distributed"] for one in self._every)
        has_order = not is_indexed(loader) or isinstance(loader.sampler, DistributedSampler)
        if is_single and others_divide and not has_order:
            place = {"num_replicas": 1, "rank": 0, "seed": global_seed()}
            samplers = module_of(self._trainer, "trainer.connectors.data_connector")
            sampler = samplers._get_distributed_sampler(
                loader, shuffle=how["shuffle"], overfit_batches=0, mode=how["mode"], **place
            )
            loader = module_of(self._trainer, "utilities.data")._update_dataloader(loader, sampler)
        self._generators += generators_of(loader)
        self._before_reading = RandomState.current(self._generators)
        return loader

    def _set_up(self, set_up: Callable[[], None]) -> None:
        """Let Lightning make its loaders if they are due, as if it had not begun to read them."""
        fit_loop = self._trainer.fit_loop
        reloads = fit_loop._combined_loader is not None
        if reloads and not fit_loop._should_reload_train_dl:
            return
        self._generators.clear()
        set_up()
        if (combined := fit_loop._combined_loader) is None:
            return
        if "_DataLoaderIterDataFetcher" in class_names(fit_loop._data_fetcher):
            raise ConfigError(
                f"{NAME} cannot divide the batches that training_step takes from dataloader_iter. "
                "Let it take a batch, or leave the option out."
            )
        if reloads:  # Lightning begins such a loader twice, and both times draw random numbers.
            self._before_reading = RandomState.current(self._generators)
        loaders = combined.flattened
        reads = self._reads_samples
        prints = {f"{i}": fingerprint_of_loader(one, reads=reads) for i, one in enumerate(loaders)}
        self._fingerprint = {"length": prints["0"]["length"], "parts": prints}
        compare_rows("shared", [] if reloads else loaders, [[one] for one in prints.values()])
        self._before_reading.restore(self._generators)
        self._rows = None
        self._deferred = combined
        if combined.iterables is loaders[0] and can_defer(loaders[0]):
            combined.reset()  # It ends the workers.
            fit_loop._data_fetcher.setup(None)  # Its teardown fails on a loader that was reset.
            self._rows = RowLoader(loaders[0])
            self._deferred = copy.copy(combined)
            self._deferred.flattened = [defer_loading(loaders[0])]

    # Epochs and steps --------------------------------------------------------------------------

    def begin_training(self, before_step: Callable[[], None]) -> None:
        """Take the place of the trainer's loop over batches, once the machines have one model.

        Args:
            before_step: lets machines join.
        """
        trainer = self._trainer
        wrap = self._patches.wrap
        epoch_loop = trainer.fit_loop.epoch_loop
        self._before_step = before_step
        self._same_batch = SameBatch()
        self._patches.callback(self._same_batch.close)
        self._skipping = Skipping(trainer, self._same_batch)
        logs_alike = len({one["logging"] for one in self._every}) == 1
        self._logs = LoggedMeans(trainer, self._patches) if logs_alike and trainer.loggers else None
        wrap(epoch_loop, "on_run_start", self._postpone_epoch)
        wrap(epoch_loop, "advance", self._advance)
        wrap(epoch_loop.automatic_optimization, "_make_zero_grad_fn", self._zero_at_first_pass)
        wrap(trainer.strategy, "training_step", self._with_own_noise)
        wrap(trainer.strategy, "backward", self._weighted_backward)
        wrap(trainer.strategy, "all_gather", self._gather_on_this_machine)

    def _postpone_epoch(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        """The loader is read only when the machines have agreed on its order."""
        self._epoch = None
        self._slots.clear()
        if self._is_whole_epoch:
            fetcher.setup(self._trainer.fit_loop._combined_loader)
            begin(fetcher)
        else:
            begin(_OneBatch(None, 0, is_last=False))

    @property
    def _is_whole_epoch(self) -> bool:
        """Weight averaging ends with an epoch that only updates batch norm, as one long step."""
        return bool(self._trainer.fit_loop.epoch_loop.automatic_optimization._skip_backward)

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Train on the next batch, or only count it if another machine does."""
        if self._is_whole_epoch:
            advance(fetcher)
            return
        progress = self._trainer.fit_loop.epoch_loop.batch_progress
        if not self._slots:
            self._begin_step(fetcher)
        own = self._slots.popleft()
        if own is None:
            progress.increment_ready()
            progress.increment_started()
            progress.increment_processed()
            progress.increment_completed()
            return
        self._own = own
        self._is_training_on_part = True
        try:
            is_last = self._step.is_last and not self._slots
            with counting_logs(self._trainer, own.share if own.is_repeated else 1.0):
                advance(_OneBatch(own.batch, progress.current.ready, is_last=is_last))
        finally:
            self._is_training_on_part = False

    def _begin_step(self, fetcher: Any) -> None:
        self._before_step()
        if self._epoch is None:
            self._begin_epoch(fetcher)
        # Under manual optimization, ``global_step`` may stand still for many batches.
        step = self._same_batch.next_step(self._trainer.fit_loop.epoch_loop._batches_that_stepped)
        if step is None:
            raise StopIteration
        self._step = step
        if self._logs is not None:
            self._logs.begin_step(step.part)
        # The trainer steps after its last pass, and programs look for the batch index 0.
        own = self._skipping.passes_to_run(step)
        self._first_pass = own[0]
        *earlier, last = own
        others = [None] * (step.passes - len(own))
        self._slots = deque([*earlier, *others, last])

    def _begin_epoch(self, fetcher: Any) -> None:
        trainer = self._trainer
        done = trainer.fit_loop.epoch_loop.batch_progress.current.ready
        self._epoch = trainer.current_epoch
        is_saved = done and self._saved.get("epoch") == self._epoch
        source = Source(
            self._shape,
            self._fingerprint,
            self._generators,
            self._rows,
            "accumulate_grad_batches",
            interleaved=True,
            loss=_loss_of(trainer),
        )
        self._same_batch.begin_epoch(source, self._saved["random state"] if is_saved else "")
        self._same_batch.read_from(itertools.islice(self._batches_of(fetcher), done, None))
        if not self._is_described:
            self._is_described = True
            self._describe()

    def _describe(self) -> None:
        trainer = self._trainer
        text = self._same_batch.describe()
        division = self._same_batch.division
        if division.divides_passes and len(division.shapes) > 1:
            text += " training_step and hooks see only this machine's, with other batch indices."
            if warning := _warning_of_hooks(trainer):
                messages.warn("divided passes", f"Warning: {warning}", where="machine")
        screen.tell_at_start("batch", f"{text} {describe_remaining(trainer)}")

    def _gather_on_this_machine(self, gather: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._trainer.training and self._is_described and not self._has_gathered:
            division = self._same_batch.division
            has_all_rows = self._is_training_on_part and division.divides_passes
            if len(division.shapes) > 1 and not has_all_rows:
                self._has_gathered = True
                messages.warn(
                    "local all_gather",
                    f"Warning: with {NAME}, all_gather returns only the rows that this machine "
                    "computes. Within training_step it gets the whole batch if "
                    f"accumulate_grad_batches is at least {len(division.shapes)}.",
                    where="machine",
                )
        return gather(*args, **kwargs)

    def _batches_of(self, fetcher: Any) -> Iterator[Any]:
        is_one_shot = any(isinstance(one, Iterator) for one in self._deferred.flattened)
        if not (is_one_shot and fetcher.batches):  # Otherwise its first batch is there already.
            fetcher.setup(self._deferred)
            iter(fetcher)
        while (fetched := next(fetcher, None)) is not None:
            yield fetched[0]

    @property
    def _shape(self) -> StepShape:
        trainer = self._trainer
        size = batch_size_of(trainer.fit_loop._combined_loader.flattened[0])
        return StepShape(trainer.world_size, size, trainer.accumulate_grad_batches)

    def _zero_at_first_pass(self, make: Callable[..., Any], index: int, optimizer: Any) -> Any:
        if self._is_training_on_part and self._own is self._first_pass:
            index -= index % self._trainer.accumulate_grad_batches
        return make(index, optimizer)

    def _with_own_noise(self, training_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._is_training_on_part:
            return training_step(*args, **kwargs)
        with self._step.noise(self._own):
            output = training_step(*args, **kwargs)
        return self._skipping.agree_on(output, self._step, self._own)

    def _weighted_backward(
        self, backward: Callable[..., Any], loss: torch.Tensor, *args: Any, **kwargs: Any
    ) -> Any:
        if self._is_training_on_part:
            self._skipping.note_backward(loss, self._step, self._own)
            loss = loss * self._step.gradient_weight(self._own)
        return backward(loss, *args, **kwargs)

    # The place in an epoch ---------------------------------------------------------------------

    @property
    def step_size(self) -> int | None:
        """The samples of all ranks in a step, if they are known."""
        if self._trainer.fit_loop._combined_loader is None or not self._shape.batch_size:
            return None
        return self._shape.rows

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed job needs to read the same samples in every step."""
        return {
            "step size": self.step_size,
            "accumulation": self._trainer.accumulate_grad_batches,
            "epoch": self._epoch,
            "random state": "" if self._epoch is None else self._same_batch.random_state,
        }

    def training_on(self, index: int) -> None:
        """Do nothing: this object hands out the batches itself."""

    def begin_at(self, index: int, loader_states: list[Any]) -> None:
        """Do nothing: an epoch skips the batches that the trainer has counted."""


def whole_step_of(trainer: Any) -> WholeStep:
    """Return this rank's step if its machine trained alone; it lets Lightning make its loaders."""
    trainer.fit_loop.setup_data()
    combined = trainer.fit_loop._combined_loader
    loader = None if combined is None else combined.iterables
    rows = batch_size_of(loader) if isinstance(loader, DataLoader) else None
    return WholeStep(_loss_of(trainer), loader, rows, trainer.accumulate_grad_batches)


def _loss_of(trainer: Any) -> Loss | None:
    """Return the loss of ``training_step``, without its logs; None under manual optimization."""
    module = trainer.lightning_module

    def of_batch(batch: Any, *_: object) -> Any:
        module.log = lambda *_, **__: None
        batch = module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
        batch = trainer.strategy.batch_to_device(batch)
        index = (0,) if len(inspect.signature(module.training_step).parameters) > 1 else ()
        with trainer.precision_plugin.train_step_context():
            output = module.training_step(batch, *index)
        return output["loss"] if isinstance(output, Mapping) else output

    has_16_bits = "16" in f"{trainer.precision}"
    return Loss(module, of_batch, has_16_bits) if module.automatic_optimization else None


def _warning_of_hooks(trainer: Any) -> str:
    """Name the program's own hooks of each batch; empty if it has none."""
    names = [
        f"{type(owner).__name__}.{hook}"
        for owner in (trainer.lightning_module, *trainer.callbacks)
        for hook in BATCH_HOOKS
        if not getattr(type(owner), hook).__module__.startswith(LIBRARIES)
    ]
    if not names:
        return ""
    return (
        f"with {NAME}, these hooks are called only for the batches that this machine computes: "
        f"{', '.join(names)}. What they count or average differs from the plain program, unless "
        "they go by trainer.global_step, or move to on_before_optimizer_step."
    )


class _OneBatch:
    """Takes the place of Lightning's fetcher for one call of its loop.

    Attributes:
        done: whether the epoch ends with this batch.
        fetched: Lightning adds to it.
    """

    def __init__(self, batch: Any, index: int, *, is_last: bool) -> None:
        self._fetched = batch, index, 0
        self.done = is_last
        self.fetched = 0

    def __iter__(self) -> _OneBatch:
        return self

    def __next__(self) -> tuple[Any, int, int]:
        return self._fetched
