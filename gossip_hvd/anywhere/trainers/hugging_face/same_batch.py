"""``same_batch`` for Hugging Face's trainers: the machines divide the steps of one machine.

The trainer keeps its loader, its accumulation and all its counters. In each step it gets as many
passes as it would have alone, and those that other machines compute are empty.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass
from typing import Any

import torch
import transformers
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from transformers.trainer_utils import has_length

from gossip_hvd.anywhere.data.deferred import RowLoader, can_defer, defer_loading
from gossip_hvd.anywhere.data.fingerprint import fingerprint_of
from gossip_hvd.anywhere.data.random_state import generators_of
from gossip_hvd.anywhere.data.same_batch import SameBatch
from gossip_hvd.anywhere.data.skipped_batches import warn_of_zero_loss
from gossip_hvd.anywhere.data.step_reader import Source
from gossip_hvd.anywhere.data.step_weights import OwnPass, Step
from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.trainers.hugging_face.data import GENERATED, JobData
from gossip_hvd.anywhere.trainers.hugging_face.losses import (
    allows_dividing_rows,
    counts_labels,
    loss_of,
)
from gossip_hvd.anywhere.trainers.last_resort import WholeStep
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.batches.step_division import NAME, StepShape, require_one_data_set

CountItems = Callable[[list[Any]], Any]
"""Returns the trainer's ``num_items_in_batch`` for these batches."""


class EmptyPass(dict[str, torch.Tensor]):
    """Stands for a pass that another machine computes; the trainer counts no token in it."""


class RepeatedPass(EmptyPass):
    """Stands for a pass that all machines compute, and whose tokens another one counts."""


@dataclass
class _LossInterval:
    """The steps over which the trainer has summed this machine's part of the loss.

    Attributes:
        steps: their number.
        parts: the sum of the fractions of their rows that this machine has computed.
    """

    steps: int = 0
    parts: float = 0.0


class SameBatchData(JobData):
    """One rank's training data under ``same_batch``; all ranks must create it.

    Args:
        trainer: this rank's.
        data: ``"auto"``, or ``"shared"`` to compare only the lengths of the data sets.
        count_items: by the trainer's own ``get_batch_samples``.

    Raises:
        ConfigError: for a trainer whose steps cannot be divided.
    """

    is_same_batch = True

    _same_batch: SameBatch
    _step: Step

    def __init__(self, trainer: Any, data: str, count_items: CountItems) -> None:
        _require_divisible(trainer, data)
        super().__init__(trainer, {"data": "same_batch"})
        self._fingerprint = fingerprint_of(trainer.train_dataset)
        if data == "shared":
            self._fingerprint = {"length": self._fingerprint["length"]}
        self._count_items = count_items
        self._items_like = torch.zeros((), device="cpu")
        self._defers_next_loader = False
        self._loader: Any = None
        self._rows: RowLoader | None = None
        self._is_described = False
        self._is_reading = False
        self._own: deque[OwnPass] = deque()
        self._intervals = {"loss": _LossInterval(), "train_loss": _LossInterval()}
        self._logged_parts = 0.0

    # The loader --------------------------------------------------------------------------------

    def begin_loop(self) -> None:
        """The next loader is that of the training loop, and not one that the program looks at."""
        self._defers_next_loader = True
        self._compare_rows("shared", [self._fingerprint])

    def loader(self, make: Callable[[], Any]) -> Any:
        """Return the trainer's own loader; for the training loop, one that yields indices."""
        loader = make()
        if not self._defers_next_loader:
            return loader
        self._defers_next_loader = False
        self._loader = loader
        self._rows = None
        is_prepared = type(loader).__iter__ is DataLoaderShard.__iter__
        plain = getattr(loader, "base_dataloader", None) if is_prepared else loader
        if not can_defer(plain):
            return loader
        self._rows = RowLoader(plain)
        if not is_prepared:
            return defer_loading(plain)
        deferred = object.__new__(type(loader))  # Accelerate's loaders cannot be copied.
        vars(deferred).update(vars(loader), base_dataloader=defer_loading(plain))
        return deferred

    def whole_step(self) -> WholeStep:
        """Return this rank's step if its machine trained alone."""
        trainer = self._trainer
        loader = trainer.callback_handler.train_dataloader if self._loader is None else self._loader
        loss, passes = loss_of(trainer, self._count_items), trainer.args.gradient_accumulation_steps
        plain = getattr(loader, "base_dataloader", loader)
        return WholeStep(loss, plain, _batch_size_of(loader), passes)

    # Epochs and steps --------------------------------------------------------------------------

    def begin_training(self, step: int) -> None:
        """The machines have one model, and go on at this step."""
        self._same_batch = SameBatch()

    def end_training(self) -> None:
        """The trainer has left its loop."""
        if hasattr(self, "_same_batch"):
            self._same_batch.close()

    def begin_epoch(self, step: int) -> None:
        """Give all machines the same order of data."""
        trainer = self._trainer
        handler = trainer.callback_handler
        if self._loader is None:
            self._loader = handler.train_dataloader
        handler.train_dataloader = self._loader  # Callbacks are to see real batches.
        passes = trainer.args.gradient_accumulation_steps
        devices = max(1, trainer.args.n_gpu)
        self._same_batch.begin_epoch(
            Source(
                StepShape(trainer.args.world_size, _batch_size_of(self._loader), passes, devices),
                self._fingerprint,
                generators_of(self._loader),
                self._rows,
                "gradient_accumulation_steps",
                count_items=self._items_in,
                sums_items=bool(getattr(trainer.args, "average_tokens_across_devices", False)),
                counts_labels=counts_labels(trainer),
                allows_dividing_rows=allows_dividing_rows(trainer),
                loss=loss_of(trainer, self._count_items),
            )
        )
        self._is_reading = False
        if not self._is_described:
            self._is_described = True
            screen.tell_at_start("batch", f"{self._same_batch.describe()} {self.remaining(step)}")

    def has_step(self, batches: Iterator[Any]) -> bool:
        """Return whether the trainer's iterator of this epoch has another step."""
        if not self._is_reading:
            self._is_reading = True
            loader: Sized = self._loader
            limit = len(loader) if has_length(loader) else None
            self._same_batch.read_from(itertools.islice(batches, limit))
        return self._same_batch.has_step

    def next_passes(self) -> list[Any]:
        """Return the passes of the next step; the last ones are this rank's own."""
        trainer = self._trainer
        step = self._same_batch.next_step(trainer.state.global_step)
        if step is None:
            return []
        self._step = step
        self._own = deque(step.own)
        for interval in self._intervals.values():
            interval.steps += 1
            interval.parts += step.part
        names = getattr(trainer.model, "main_input_name", "input_ids"), "attention_mask"
        no_tokens = torch.zeros(0, dtype=torch.int64, device="cpu")
        empty = EmptyPass(dict.fromkeys(names, no_tokens))
        counts_all = step.machine == min(step.parts)
        own = [
            one.batch if counts_all or not one.is_repeated else RepeatedPass(empty)
            for one in step.own
        ]
        return [empty] * (step.passes - len(own)) + own

    def train_on(self, inputs: Any, training_step: Callable[[Any, Any], Any]) -> torch.Tensor:
        """Compute a pass, and return its part of the step's loss.

        Args:
            inputs: one of ``next_passes``.
            training_step: the trainer's own; it takes a batch and ``num_items_in_batch``.
        """
        nothing = torch.zeros((), device=self._trainer.args.device)
        if type(inputs) is EmptyPass:
            return nothing
        own = self._own.popleft()
        counted = {}
        if isinstance(inputs, RepeatedPass):
            inputs = own.batch
            counted = {n: v for n, v in vars(self._trainer).items() if n == "_total_train_tokens"}
        items = None if own.items is None else torch.full_like(self._items_like, own.items)
        if self._rows is not None and (device := getattr(self._loader, "device", None)):
            inputs = send_to_device(inputs, device)
        weighted = _WeightedBackward(self._trainer.accelerator, self._step.gradient_weight(own))
        with weighted, self._step.noise(own):
            loss: torch.Tensor = training_step(inputs, items)
        vars(self._trainer).update(counted)  # TRL counts its tokens by itself.
        if self._step.divides_rows and own.share and not own.is_repeated:
            warn_of_zero_loss(loss, "gradient_accumulation_steps", len(self._step.parts))
        return loss * own.share if own.share else nothing  # Rows without a label have no loss.

    def _items_in(self, batches: list[Any]) -> float | None:
        items = self._count_items(batches)
        if items is None:
            return None
        self._items_like = torch.as_tensor(items, device=self._trainer.args.device).float()
        return float(self._items_like.reshape(-1)[0])

    # Logs --------------------------------------------------------------------------------------

    def correct_losses(self, logs: dict[str, Any]) -> None:
        """Turn this machine's part of a logged loss into the mean loss of its rows."""
        for name in self._intervals.keys() & logs.keys():
            interval = self._intervals[name]
            if interval.steps:
                logs[name] *= interval.steps / interval.parts
                self._logged_parts = interval.parts
                self._intervals[name] = _LossInterval()

    @property
    def weight_in_logs(self) -> float:
        """How much this machine counts in the loss that is being logged."""
        return self._logged_parts


class _WeightedBackward:
    """Within it, the accelerator multiplies the loss of a backward pass by a factor.

    Raises:
        ConfigError: at its end, if no backward pass has gone through the accelerator.
    """

    def __init__(self, accelerator: Any, weight: float) -> None:
        self._accelerator = accelerator
        self._weight = weight
        self._replaced = vars(accelerator).get("backward")
        self._own_backward = accelerator.backward
        self._was_called = False

    def __enter__(self) -> None:
        self._accelerator.backward = self._backward

    def __exit__(self, error: object, *_: object) -> None:
        del self._accelerator.backward
        if self._replaced is not None:
            self._accelerator.backward = self._replaced
        if error is None and not self._was_called:
            raise ConfigError(
                f"{NAME} weighs the loss in accelerator.backward, which this trainer's "
                "training_step has not called. Use self.accelerator.backward(loss) there. If it "
                "has skipped the batch, the other machines cannot follow: remove such rows from "
                "the data before training."
            )

    def _backward(self, loss: torch.Tensor, **options: Any) -> None:
        self._was_called = True
        self._own_backward(loss * self._weight, **options)


def _batch_size_of(loader: Any) -> int | None:
    """Return the rows of a batch on one rank, if the loader tells."""
    batches: Any = getattr(loader, "batch_sampler", None)
    size = getattr(batches, "batch_size", None) or getattr(loader, "batch_size", None)
    if not isinstance(size, int):
        return None
    return size // batches.num_processes if getattr(batches, "split_batches", False) else size


def _require_divisible(trainer: Any, data: str) -> None:
    require_one_data_set(data)
    if getattr(trainer.args, GENERATED, None) or hasattr(trainer, "_buffered_inputs"):
        raise ConfigError(
            f"{NAME} cannot divide the steps of {type(trainer).__name__}, which makes its batches "
            "from completions that it generates. Leave the option out, and halve "
            "gradient_accumulation_steps for two machines to keep the size of a step."
        )
    if trainer.args.auto_find_batch_size:
        raise ConfigError(
            f"{NAME} needs the same step on all machines, and auto_find_batch_size would change "
            "it on those that run out of memory. Turn it off, and set a batch size that fits."
        )
    if not hasattr(transformers.Trainer, "get_batch_samples"):
        raise ConfigError(
            f"{NAME} needs transformers 4.46 or newer, and this machine has "
            f"{transformers.__version__}. Upgrade it, or leave the option out."
        )
