"""``elastic``: Horovod's elastic states and callbacks.

Scripts that use them run unchanged under ``horovodrun`` or ``mpirun``, with a fixed number of
ranks: Horovod's elastic launcher works with Gloo only, and gossip needs MPI. With
``on_node_loss="continue"`` the others train on without a lost node, and it can join them again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from horovod.common.elastic import ObjectState

from gossip_hvd.adapter.elastic import JoiningState, run
from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables.training import trainings
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.ranks import collective_rank
from gossip_hvd.tensorflow.functions import broadcast_object
from gossip_hvd.tensorflow.keras.callbacks.base import Callback, build_for, use_loaded_statistics
from gossip_hvd.tensorflow.keras.callbacks.progress import FitProgress
from gossip_hvd.tensorflow.keras.distributed import Distributed
from gossip_hvd.tensorflow.keras.nesting import unnamed_state, variables_of
from gossip_hvd.tensorflow.keras.saved import FORMAT
from gossip_hvd.tensorflow.keras.versions import ops, version_of
from gossip_hvd.tensorflow.variables import (
    assign,
    broadcast_with_state,
    without_generators,
    without_tables,
)

__all__ = [
    "CommitStateCallback",
    "KerasState",
    "TensorFlowKerasState",
    "TensorFlowState",
    "UpdateBatchStateCallback",
    "UpdateEpochStateCallback",
    "run",
]


class _KeptVariables(ObjectState):  # type: ignore[misc]
    """Variables and attributes that are saved, restored and made equal on all ranks together."""

    _saved_values: Sequence[Array] = ()

    def __init__(self, **kwargs: Any) -> None:
        self._saved_values = self._copied()
        super().__init__(bcast_object=broadcast_object, get_rank=collective_rank, **kwargs)

    def save(self) -> None:
        """Keep a copy of everything in memory."""
        self._saved_values = self._copied()
        super().save()

    def restore(self) -> None:
        """Go back to the copy that was saved last; all ranks must call."""
        assign(self._variables(), self._saved_values)
        super().restore()

    def sync(self) -> None:
        """Take all values from rank 0; all ranks must call."""
        broadcast_with_state(self._variables(), 0, self._optimizer_state())
        self._saved_values = self._copied()
        super().sync()

    def check_host_updates(self) -> None:
        """Do nothing: the number of ranks is fixed."""

    def _variables(self) -> list[Any]:
        raise NotImplementedError

    def _optimizer_state(self) -> list[Any]:
        return []

    def _copied(self) -> list[Array]:
        return [_copy_of(v) for v in self._variables()]


@dataclass
class _ElasticFit:
    """What a ``fit`` needs to go on after a join, on the old nodes and on the new one.

    Attributes:
        earlier_epochs: those that ``state.epoch`` counts, and Keras does not.
        snapshot: of ``progress``, once a join has interrupted it.
        progress: the first callback of the ``fit``, while that runs.
    """

    earlier_epochs: int
    snapshot: dict[str, Any] | None = None
    progress: FitProgress | None = None

    def collect(self) -> list[Any]:
        """Return the arguments for a new node.

        Best weights are left out: their large and small tensors could be of different epochs.
        """
        snapshot = self.progress.snapshot() if self.progress else self.snapshot
        if snapshot is not None:
            monitors = {n: s for n, s in snapshot["monitors"].items() if "best_weights" not in s}
            snapshot = snapshot | {"monitors": monitors}
        return [self.earlier_epochs, snapshot]

    def interrupt(self) -> None:
        """Keep what the new node has got; all ranks must go on with the same."""
        self.snapshot, self.progress = self.collect()[1], None


class _VariablesState(JoiningState, _KeptVariables):
    """The same, with which nodes can join a running job.

    Attributes:
        _fit: the call of ``fit`` that is running, or that a join has interrupted.
    """

    _fit: _ElasticFit | None = None

    def _divide_again(self) -> None:
        if self._fit is not None:
            self._fit.interrupt()

    def _serializer(self) -> StateSerializer:
        return StateSerializer(FORMAT, self._collect, self._load)

    def _require_whole(self) -> None:
        require_whole(self._variables())

    def _collect(self) -> dict[str, Any]:
        """All values, as a new node needs them."""
        values = [_copy_of(v) for v in without_generators(self._variables())]
        others = {name: getattr(self, name) for name in self._saved_state}
        return {"variables": values, "others": others, "fit": self._fit and self._fit.collect()}

    def _load(self, state: dict[str, Any]) -> None:
        assign(without_generators(self._variables()), state["variables"])
        for name, value in state["others"].items():
            setattr(self, name, value)
        self._fit = state["fit"] and _ElasticFit(*state["fit"])


def _copy_of(variable: Any) -> Array:
    return np.array(ops.convert_to_numpy(variable))


class TensorFlowKerasState(_VariablesState):
    """A Keras model, its optimizer and other values, to save, restore and make equal on all ranks.

    ``commit`` keeps a copy in memory, ``restore`` goes back to it, and ``sync`` takes the values of
    rank 0. ``run`` calls ``sync`` before training.

    With ``on_node_loss="continue"``, nodes join a running job where all ranks call ``commit``, or
    ``check_host_updates``, which keeps no copy. ``CommitStateCallback`` calls it in ``fit``; put it
    last in the list of callbacks. When a node has joined, ``run`` calls the training function again
    on all ranks: it must continue from what the state holds, such as ``epoch``.

    Args:
        model: a built Keras model.
        optimizer: its optimizer; by default the one that it was compiled with.
        backend: Horovod's argument; without effect.
        kwargs: further attributes of the state, such as ``epoch=0``; anything that can be pickled.

    Raises:
        ConfigError: for a model that has no variables yet.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile("sgd", "mse")
        >>> state = hvd.elastic.TensorFlowKerasState(model, epoch=0)
        >>> state.epoch = 5
        >>> state.restore()
        >>> state.epoch
        0
    """

    def __init__(
        self, model: Any, optimizer: Any = None, backend: Any = None, **kwargs: Any
    ) -> None:
        if not model.built:
            raise ConfigError(
                "elastic: the model has no variables yet: call model.build(input_shape) first."
            )
        self.model = model
        self.optimizer = optimizer if optimizer is not None else model.optimizer
        if self.optimizer is not None:
            build_for(model.trainable_variables, self.optimizer)
        super().__init__(**kwargs)

    def _variables(self) -> list[Any]:
        own = [] if self.optimizer is None else variables_of(self.optimizer)
        return list({id(v): v for v in [*without_tables(self.model.variables), *own]}.values())

    def _optimizer_state(self) -> list[Any]:
        return [] if self.optimizer is None else unnamed_state(self.optimizer)

    def _optimizer_steps(self) -> int:
        return 0 if self.optimizer is None else int(ops.convert_to_numpy(self.optimizer.iterations))

    def sync(self) -> None:
        """Take all values from rank 0, or on a node that joins those of the others."""
        super().sync()
        use_loaded_statistics(self.model)

    def _require_whole(self) -> None:
        if isinstance(self.optimizer, Distributed):
            self.optimizer.begin()
        super()._require_whole()


class KerasState(TensorFlowKerasState):
    """``TensorFlowKerasState`` with the arguments of ``horovod.keras``.

    Args:
        model: a built Keras model.
        optimizer: its optimizer; by default the one that it was compiled with.
        kwargs: further attributes of the state, such as ``epoch=0``; anything that can be pickled.

    Raises:
        ConfigError: for a model that has no variables yet.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile("sgd", "mse")
        >>> state = hvd.elastic.KerasState(model, batch=0, epoch=0)
        >>> state.commit()
    """

    def __init__(self, model: Any, optimizer: Any = None, **kwargs: Any) -> None:
        super().__init__(model, optimizer, **kwargs)


class TensorFlowState(_VariablesState):
    """Variables and other values, to save, restore and make equal on all ranks.

    Args:
        variables: TensorFlow's or Keras's, the same in the same order on all ranks.
        session: Horovod's argument, for TensorFlow 1; without effect.
        kwargs: further attributes of the state, such as ``epoch=0``; anything that can be pickled.

    Raises:
        ConfigError: without variables; Horovod would look for them in TensorFlow 1's graph.

    Example:
        >>> weight = keras.Variable([1.0, 2.0])
        >>> state = hvd.elastic.TensorFlowState([weight])
        >>> _ = weight.assign([0.0, 0.0])
        >>> state.restore()
        >>> weight.numpy()
        array([1., 2.], dtype=float32)
    """

    def __init__(
        self, variables: Iterable[Any] | None = None, session: Any = None, **kwargs: Any
    ) -> None:
        self.variables = without_tables(variables or ())
        if not self.variables:
            raise ConfigError("elastic.TensorFlowState: give the variables, model.variables say.")
        super().__init__(**kwargs)

    def _variables(self) -> list[Any]:
        return self.variables


class CommitStateCallback(Callback):
    """Commit a state after some batches, and at the end of every epoch.

    Args:
        state: a state of this module.
        batches_per_commit: the number of batches between two commits, counted across epochs.
            With ``steps_per_execution`` a commit follows the execution in which it is due.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile("sgd", "mse")
        >>> state = hvd.elastic.KerasState(model)
        >>> callbacks = [hvd.elastic.CommitStateCallback(state, batches_per_commit=100)]
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=callbacks, verbose=0)
    """

    def __init__(self, state: Any, batches_per_commit: int = 1) -> None:
        super().__init__()
        self.state, self.batches_per_commit = state, batches_per_commit
        self._batches = self._before_epoch = 0

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Count from zero, as a node does that has just joined."""
        self._batches = self._before_epoch = 0

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Remember the batches of earlier epochs."""
        self._before_epoch = self._batches

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Commit if a ``batches_per_commit``-th batch is among those that have just run."""
        # Keras counts the last execution of an epoch as a whole one.
        in_epoch = min(batch + 1, (self.params or {}).get("steps") or batch + 1)
        before, self._batches = self._batches, self._before_epoch + in_epoch
        if self._batches // self.batches_per_commit > before // self.batches_per_commit:
            self.commit()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Commit."""
        self.commit()

    def commit(self) -> None:
        """Commit the state; a subclass may do more, as with Horovod."""
        self.state.commit()


class UpdateBatchStateCallback(Callback):
    """Keep the number of the current batch in ``state.batch``; it is 0 between epochs.

    Args:
        state: a state of this module with the attribute ``batch``.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile("sgd", "mse")
        >>> state = hvd.elastic.KerasState(model, batch=0)
        >>> callbacks = [hvd.elastic.UpdateBatchStateCallback(state)]
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=callbacks, verbose=0)
    """

    def __init__(self, state: Any) -> None:
        super().__init__()
        self.state = state

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Set ``state.batch``."""
        self.state.batch = batch

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Set ``state.batch`` to 0."""
        self.state.batch = 0


class UpdateEpochStateCallback(Callback):
    """Keep the number of finished epochs in ``state.epoch``, over several calls of ``fit``.

    A ``fit`` that a join has interrupted goes on with the same epoch and batch, so that no schedule
    of the learning rate changes. If the state has ``batch``, the script skips batches itself.

    Args:
        state: a state of this module with the attribute ``epoch``.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile("sgd", "mse")
        >>> state = hvd.elastic.KerasState(model, epoch=3)
        >>> callbacks = [hvd.elastic.UpdateEpochStateCallback(state)]
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=callbacks, verbose=0)
        >>> state.epoch
        4
    """

    def __init__(self, state: Any) -> None:
        super().__init__()
        self.state = state
        self.initial_epoch = state.epoch
        self._first_epoch = 0  # Keras's number of it
        self._progress: FitProgress | None = None

    def _begin_fit(self, initial_epoch: int) -> int:
        """Return Keras's number of the first epoch; after a join, that of the interrupted one."""
        fit, self._first_epoch = getattr(self.state, "_fit", None), initial_epoch
        if fit is not None and fit.snapshot is not None:
            self._first_epoch = max(initial_epoch, self.state.epoch - fit.earlier_epochs)
        return self._first_epoch

    def _follow(self, progress: FitProgress) -> FitProgress:
        """Let the state know the position of a ``fit`` that is about to begin."""
        self._progress = progress
        return progress

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Remember the epoch at which this ``fit`` begins, and go on where a join was."""
        self.initial_epoch = max(0, self.state.epoch - self._first_epoch)
        progress, self._progress = self._progress, None
        if progress is None:
            return
        snapshot = (fit := getattr(self.state, "_fit", None)) and fit.snapshot
        if snapshot and snapshot["epoch"] == progress.epoch:
            own_batches = {"position": None} if hasattr(self.state, "batch") else {}
            progress.resume(snapshot | own_batches)
        self.state._fit = _ElasticFit(self.initial_epoch, progress=progress)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Set ``state.epoch``."""
        self.state.epoch = self.initial_epoch + epoch + 1
        if epoch + 1 >= (self.params or {}).get("epochs", 0):
            self._end_fit()

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Forget the position."""
        self._end_fit()

    def _end_fit(self) -> None:
        if getattr(self.state, "_fit", None) is not None:
            self.state._fit = None


def require_whole(variables: Sequence[Any]) -> None:
    """Raise an error if a state lacks a part of what this job trains.

    Args:
        variables: all variables of the state.

    Raises:
        ConfigError: says what is missing.
    """
    trained = trainings(running())
    if not trained:
        session.current().roster.refuse_new_nodes(
            "an elastic state that has no DistributedOptimizer (a DistributedGradientTape learns "
            "its variables only in the first step)"
        )
    for training in trained:
        missing = [] if training.trains_only(variables) else ["the model's variables"]
        key, optimizer = training.framework.key, training.optimizer()
        held = set(map(key, variables))
        own = [] if optimizer is None else version_of(optimizer).state(optimizer)
        if not held.issuperset(map(key, own)):
            missing.append("the optimizer's variables")
        if missing:
            raise ConfigError(
                f"the elastic state lacks {' and '.join(missing)}, and a node that joins this job "
                "needs them: use KerasState(model, optimizer, …)."
            )
