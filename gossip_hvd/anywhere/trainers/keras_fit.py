"""Makes ``fit`` on machines that meet by address one job, through ``loop/training_loop.py``.

Two callbacks surround those of the script, whose order therefore does not matter. The first one
compares where the machines start, lets returning machines join, and gives all ranks the same logs.
The last one turns what the others have decided on one machine into a decision of the job.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence
from typing import Any

from gossip_hvd.adapter.loop_state import LoopState
from gossip_hvd.anywhere.loop.training_loop import SAVE, STOP, TrainingLoop
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures import signals
from gossip_hvd.job import session, stopping
from gossip_hvd.tensorflow.keras.callbacks.base import Callback, built, use_loaded_statistics
from gossip_hvd.tensorflow.keras.callbacks.checkpoint import GossipCheckpoint
from gossip_hvd.tensorflow.keras.callbacks.metrics import CommonMetricAverage
from gossip_hvd.tensorflow.keras.callbacks.progress import FitProgress, Logs
from gossip_hvd.tensorflow.keras.callbacks.replicas import GossipCallback
from gossip_hvd.tensorflow.keras.nesting import rate_of, variables_of
from gossip_hvd.tensorflow.keras.saved import FORMAT
from gossip_hvd.tensorflow.keras.scored import values_of
from gossip_hvd.tensorflow.keras.versions import ops, version_of
from gossip_hvd.tensorflow.variables import (
    assign,
    broadcast_variables,
    dtype_name,
    without_generators,
    without_tables,
)

STOP_TRAINING = "stop_training"
"""The wish of a callback that has set this attribute of the model."""


class FitState(LoopState):
    """The variables of model and optimizer, and the position of ``fit``.

    Args:
        progress: of this ``fit``.
        call: counts the calls of ``fit`` in this job, from 1.
    """

    form = FORMAT

    def __init__(self, progress: FitProgress, call: int) -> None:
        self._progress, self._call = progress, call
        self._first_monitors: dict[str, Any] | None = None

    @property
    def has_trained(self) -> bool:
        """Whether this ``fit`` begins after its first epoch."""
        return self._progress.epoch > 0

    def require_whole(self) -> None:
        """Make the variables of the optimizer and its gossip, as the first step would."""
        if built(self._progress.model):
            self._progress.model.optimizer.begin()

    def collect(self) -> Any:
        """Return the variables and the position."""
        return [self._call, values_of(self._variables()), self._progress.snapshot()]

    def load(self, values: Any) -> None:
        """Load the variables, and let ``fit`` go on at the position."""
        (call, arrays, snapshot), variables = values, self._variables()
        if call != self._call:
            raise ConfigError(
                f"the other machines are in call {call} of fit, and this one is in call "
                f"{self._call}. A machine joins only the first call that its script makes. Train "
                "in one call, or keep the phase in an elastic state."
            )
        kinds = [(tuple(v.shape), dtype_name(v)) for v in variables]
        if kinds != [(array.shape, array.dtype.name) for array in arrays]:
            raise ConfigError(
                f"the other machines have {len(arrays)} variables in model and optimizer, of other "
                f"shapes or dtypes than the {len(kinds)} of this one. Start all machines with the "
                "same script, and call model.build(shape) before fit."
            )
        assign(variables, arrays)
        use_loaded_statistics(self._progress.model)
        self._progress.resume(snapshot | {"monitors": self._whole(snapshot["monitors"])})

    def _whole(self, monitors: dict[str, Any]) -> dict[str, Any]:
        """Leave out best weights that have changed, since an update lacks the large tensors."""
        first = self._first_monitors = self._first_monitors or monitors
        return {
            name: state
            for name, state in monitors.items()
            if "best_weights" not in state or state.get("best") == first.get(name, {}).get("best")
        }

    def _variables(self) -> list[Any]:
        model = self._progress.model
        every = [*without_tables(model.variables), *variables_of(model.optimizer)]
        return without_generators({id(v): v for v in every}.values())


class FitJob:
    """One rank's part in one call of ``fit``.

    Args:
        progress: the first callback of this ``fit``.
        callbacks: those of the script.
        call: counts the calls of ``fit`` in this job, from 1.

    Attributes:
        first, last: the callbacks that come before and after those of the script.
    """

    def __init__(self, progress: FitProgress, callbacks: Sequence[Any], call: int) -> None:
        self._progress, self._callbacks, self._session = progress, [*callbacks], session.current()
        self._checkpoints = [one for one in callbacks if isinstance(one, GossipCheckpoint)]
        self._loop = TrainingLoop(FitState(progress, call), saves=True)
        self._average = CommonMetricAverage()
        self._step, self._rate = 0, 0.0
        self._returns, self._stops = self._session.roster.is_joining, False
        self.first, self.last = _First(self), _Last(self)
        for checkpoint in self._checkpoints:
            checkpoint.progress = progress

    @property
    def _model(self) -> Any:
        return self._progress.model

    # The start ---------------------------------------------------------------------------------

    def compare_starts(self) -> None:
        """Take the state of the furthest machine, before a callback broadcasts an older one."""
        if not self._returns:
            self._begin()

    def join_or_resume(self) -> None:
        """All callbacks have begun, so their collectives cannot meet those of a running job."""
        if self._returns:
            self._begin()
        else:
            self._step = max(self._step, self._steps_behind())

    def _begin(self) -> None:
        has_own_handler = not (
            signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
            or signal.SIGTERM in signals.handled()
            or any(checkpoint.on_terminate for checkpoint in self._checkpoints)
        )
        step = self._steps_behind()
        gossip = self._model.optimizer.gossip
        if not (gossip.begun and gossip.round):  # The script may have loaded its optimizer.
            step = max(step, int(ops.convert_to_numpy(self._model.optimizer.iterations)))
        with self._session.patient():  # The others may be validating.
            self._step = self._loop.begin(step, self._plan())
        if has_own_handler:
            stopping.release_sigterm()
        self._session.terminator.explicit = True

    def _steps_behind(self) -> int:
        """Return the steps before the position at which this ``fit`` begins, as far as known."""
        inside = self._progress.snapshot()["position"]
        batches = inside["batches"] * self._at_once if inside else 0
        return int(self._progress.epoch * (self._progress.params.get("steps") or 1) + batches)

    @property
    def _at_once(self) -> int:
        return version_of(self._model).steps_per_execution(self._model)

    def _plan(self) -> dict[str, object]:
        params = self._progress.params
        merges = [one.merge for one in self._callbacks if isinstance(one, GossipCallback)]
        return {
            "the number of epochs": params.get("epochs"),
            "the number of steps per epoch": params.get("steps") or "an unknown number",
            "steps_per_execution": self._at_once,
            "GossipCallback(merge=…)": merges or "none",
            "GossipCheckpoint(every=…)": [one.every for one in self._checkpoints] or "none",
        }

    # Steps and epochs --------------------------------------------------------------------------

    def before_batch(self) -> None:
        """Let machines that have returned join."""
        self._loop.before_step(self._step)

    def after_batch(self) -> None:
        """Save, leave or stop, together with all ranks."""
        self._step += self._at_once
        self._act(self._loop.after_step(self._wishes()))

    def average_logs(self, epoch: int, logs: Logs) -> None:
        """Give the callbacks of all ranks the same numbers to decide by."""
        with self._session.patient():  # Another machine may validate for longer.
            self._average.on_epoch_end(epoch, logs)
        self._rate = self._learning_rate()

    def after_epoch(self) -> None:
        """Take over the main process's change of the learning rate, and stop if any rank does."""
        before, after = zip(*self._loop.gather([self._rate, self._learning_rate()]), strict=True)
        if len(set(before)) == 1 and self._learning_rate() != after[0]:
            self._model.optimizer.learning_rate = after[0]
        self._act(self._loop.decide_now(self._wishes()))

    def _wishes(self) -> list[str]:
        return [STOP_TRAINING] if self._model.stop_training else []

    def _act(self, decided: frozenset[str]) -> None:
        for checkpoint in self._checkpoints:
            if SAVE in decided:
                checkpoint.save(self._progress.epoch - 1)
            checkpoint.is_interrupted |= STOP in decided
        self._loop.leave_if_told()
        self._stops |= not decided.isdisjoint((STOP, STOP_TRAINING))
        self._model.stop_training = self._stops

    def _learning_rate(self) -> float:
        rate = rate_of(self._model.optimizer)
        return 0.0 if rate is None else float(ops.convert_to_numpy(rate))

    # The end -----------------------------------------------------------------------------------

    def share_best_weights(self) -> None:
        """If the ranks' ``EarlyStopping`` would restore different epochs, take the main one's."""
        kind, model = version_of(self._model).keras.callbacks.EarlyStopping, self._model
        restoring = [c for c in self._callbacks if isinstance(c, kind) and c.restore_best_weights]
        known = [one for one in restoring if one.best_weights is not None]
        epochs = self._loop.gather(known[-1].best_epoch if known else None)
        if epochs[0] is None or len(set(epochs)) == 1:
            return
        if not self._session.world.rank and known:
            model.set_weights(known[-1].best_weights)
        broadcast_variables(model.weights, 0)
        for one in restoring:
            one.best_weights, one.best_epoch = model.get_weights(), epochs[0]

    def end(self) -> None:
        """End the loop, also after an exception; it waits for no other rank."""
        for checkpoint in self._checkpoints:
            checkpoint.progress, checkpoint.is_interrupted = None, False
        if session.running() is self._session:
            self._loop.end()


class _First(Callback):
    """Comes before the callbacks of the script."""

    def __init__(self, job: FitJob) -> None:
        super().__init__()
        self._job = job

    def on_train_begin(self, logs: Logs = None) -> None:
        self._job.compare_starts()

    def on_train_batch_begin(self, batch: int, logs: Logs = None) -> None:
        self._job.before_batch()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self._job.average_logs(epoch, logs)

    def on_train_end(self, logs: Logs = None) -> None:
        self._job.share_best_weights()


class _Last(Callback):
    """Comes after the callbacks of the script."""

    def __init__(self, job: FitJob) -> None:
        super().__init__()
        self._job = job

    def on_train_begin(self, logs: Logs = None) -> None:
        self._job.join_or_resume()

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        self._job.after_batch()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self._job.after_epoch()
