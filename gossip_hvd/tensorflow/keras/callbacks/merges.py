"""Lets ``fit`` merge the replicas of gossip before it validates or saves, and at its end.

Scripts often validate or save on rank 0 only, and ranks may have different numbers of batches. So
all ranks meet once in each epoch, and merge if any of them needs one model there.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.tensorflow.joining import meet_other_ranks
from gossip_hvd.tensorflow.keras.callbacks.base import Callback, hash_of_weights, optimizers_of
from gossip_hvd.tensorflow.keras.callbacks.progress import Logs
from gossip_hvd.tensorflow.keras.callbacks.replicas import GossipCallback
from gossip_hvd.tensorflow.keras.distributed import Distributed
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.versions import is_optimizer
from gossip_hvd.tensorflow.variables import average_variables


def gossiping_in(model: Any) -> list[VariablesTraining]:
    """Return the adapters of those of a model's optimizers that may gossip."""
    outer = filter(is_optimizer, optimizers_of(model).values())
    ours = (one for each in outer for one in nested(each) if isinstance(one, Distributed))
    every = (training_of(one.gossip) for one in ours if hasattr(one, "gossip"))
    return [training for training in every if training.model.traits.may_gossip]


class FitMerges(Callback):
    """Comes before the callbacks of the script.

    Args:
        trainings: see ``gossiping_in``.
        container: Keras's list of these callbacks.
        is_in_step: whether other callbacks keep the ranks in step, since nodes come and go.

    Attributes:
        merged: the hash of the weights after the last merge; None if there was none.
    """

    def __init__(
        self, trainings: Sequence[VariablesTraining], container: Any, *, is_in_step: bool
    ) -> None:
        super().__init__()
        self._trainings, self._container, self._is_in_step = trainings, container, is_in_step
        self._callbacks = [*container.callbacks]
        self._unsaved: dict[int, int] = {}  # by the period of a checkpoint, the batches since one
        self._batch, self._must_meet = -1, False
        self.merged: bytes | None = None

    def on_train_begin(self, logs: Logs = None) -> None:
        """Learn after which batches some rank saves."""
        frequencies = (getattr(one, "save_freq", None) for one in self._callbacks)
        periods = [one for one in frequencies if isinstance(one, int)]
        if not self._is_in_step:
            every = meet_other_ranks({"periods": periods}) or ()
            self._unsaved = {period: 0 for one in every for period in one.get("periods", ())}
        if self._unsaved:  # Keras 2 has looked at this rank's callbacks only.
            self._container._should_call_train_batch_hooks = True

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        """Begin to count the batches."""
        self._batch, self._must_meet = -1, True

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        """Merge if a ``ModelCheckpoint`` of some rank is about to save."""
        batches, self._batch = batch - self._batch, batch
        for period, unsaved in self._unsaved.items():
            self._unsaved[period] = unsaved + batches if unsaved + batches < period else 0
        if 0 in self._unsaved.values():
            self._meet(needs_one_model=True, ends="batch")

    def on_test_begin(self, logs: Logs = None) -> None:
        """Merge before the validation."""
        self._end_epoch(needs_one_model=True)

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        """Merge if some rank validates or saves."""
        self._end_epoch(needs_one_model=any(map(_saves, self._callbacks)))

    def on_train_end(self, logs: Logs = None) -> None:
        """Follow the ranks that have more epochs, and merge."""
        while (every := self._meet(needs_one_model=True, ends="fit")) and {*every} != {"fit"}:
            pass
        if every:
            self.merged = hash_of_weights(self.model)

    def _end_epoch(self, *, needs_one_model: bool) -> None:
        if self._must_meet:
            self._must_meet = False
            self._meet(needs_one_model=needs_one_model, ends="epoch")

    def _meet(self, *, needs_one_model: bool, ends: str) -> list[str]:
        """Merge if that is needed; return what ends on each rank, or nothing if one has joined."""
        current = session.current()
        is_apart = any(one.begun and not one.merged for one in self._trainings)
        mine = {"needs": needs_one_model, "is apart": is_apart, "ends": ends}
        with current.patient():  # Another rank may still validate or save.
            if self._is_in_step:
                every: list[Any] | None = gather_values(current.world, mine, "a merge in fit")
            else:
                every = meet_other_ranks(mine)
        if every is None or not all("needs" in one for one in every):
            return []
        if any(one["needs"] for one in every) and any(one["is apart"] for one in every):
            self._merge(ends_epoch=ends == "epoch")
        return [one["ends"] for one in every]

    def _merge(self, *, ends_epoch: bool) -> None:
        for callback in self._callbacks if ends_epoch else ():
            if isinstance(callback, GossipCallback):
                callback.measure_distance()
        average_variables(self.model.weights)
        outer = filter(None, (training.optimizer() for training in self._trainings))
        for optimizer in (one for each in outer for one in nested(each)):
            # ``SwapEMAWeights`` validates and saves these.
            if averages := getattr(optimizer, "_model_variables_moving_average", None):
                average_variables([one for one in averages if one is not None])


def _saves(callback: Any) -> bool:
    """Return whether it is one of Keras's callbacks that keep the model of an epoch."""
    saves_epochs = getattr(callback, "save_freq", None) == "epoch"
    return saves_epochs or bool(getattr(callback, "restore_best_weights", False))
