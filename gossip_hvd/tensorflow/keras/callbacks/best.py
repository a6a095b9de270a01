"""``BestModelCheckpoint``: the best model so far, by a metric that all ranks see."""

from __future__ import annotations

import itertools
import json
import math
import os
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import h5py  # type: ignore[import-untyped]  # Keras needs it too
import keras

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.callbacks.base import ForEveryKeras
from gossip_hvd.tensorflow.keras.callbacks.monitors import choose_direction
from gossip_hvd.tensorflow.keras.versions import in_use, version_of
from gossip_hvd.tensorflow.keras.xla import split_if_compiled

SCORE = "gossip_hvd_score"
"""The attribute of an HDF5 file that holds its score; a ``.keras`` file has it as zip comment."""


class BestModelCheckpoint(ForEveryKeras, keras.callbacks.ModelCheckpoint):  # type: ignore[misc]
    """Save the model on rank 0 whenever a metric is better than ever before.

    Put ``MetricAverageCallback`` before it, so that the metric is that of all ranks.

    On machines that meet by address, the first rank of every machine saves such a file too, so
    that it outlives any one of them.

    A ``.keras`` or ``.h5`` file holds its score. A ``fit`` that begins after its first epoch, as
    one that resumes does, replaces the file only by a better model. The file of another training
    is kept, under a name such as ``earlier-1-best.keras``.

    Args:
        monitor: the name of the metric.
        verbose: above 0, print a line for each saved model.
        save_weights_only: whether to save a ``.weights.h5`` file in place of a whole model.
        mode: ``"min"``, ``"max"`` or ``"auto"``: which values are better.
        save_freq: ``"epoch"``, or a number of batches.
        filepath: where to save. It may be set later, as an attribute, as Horovod's estimators do.

    Example:
        >>> import tempfile
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     best = hvd.callbacks.BestModelCheckpoint("loss", filepath=f"{folder}/best.keras")
        ...     history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=[best], verbose=0)
    """

    best: Any
    filepath: Any
    verbose: int

    def __init__(
        self,
        monitor: str = "val_loss",
        verbose: int = 0,
        save_weights_only: bool = False,
        mode: str = "auto",
        save_freq: str | int = "epoch",
        filepath: Any = None,
    ) -> None:
        # Keras 3 checks the file's ending at once; Keras 2 knows more formats.
        checked = filepath is not None and all(version.checks_file_ending for version in in_use())
        unnamed = "unnamed.weights.h5" if save_weights_only else "unnamed.keras"
        super().__init__(
            filepath=filepath if checked else unnamed,
            monitor=monitor,
            verbose=verbose,
            save_best_only=True,
            save_weights_only=save_weights_only,
            mode=mode,
            save_freq=save_freq,
        )
        self.filepath, self._mode = filepath, mode
        self._resumed: bool | None = None
        self._made_at, self._owns_file = time.time(), False

    def set_model(self, model: Any) -> None:
        """Keras's ``set_model``, which comes before the training step is traced."""
        super().set_model(model)
        split_if_compiled(model)
        if getattr(self, "monitor_op", None) is None:
            self.monitor_op = version_of(model).monitor_op(self.monitor, self._mode)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Check that there is a path.

        Raises:
            ConfigError: if ``filepath`` is not set.
        """
        if self.filepath is None:
            raise ConfigError("BestModelCheckpoint: set its filepath before training begins.")
        self.filepath = str(self.filepath)
        self._resumed = None
        super().on_train_begin(logs)

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Note whether this ``fit`` goes on from an earlier one."""
        if self._resumed is None:
            self._resumed = epoch > 0
        super().on_epoch_begin(epoch, logs)

    def _save_model(self, epoch: int, batch: int | None, logs: dict[str, Any]) -> None:
        current = session.current()
        is_main, is_file = not current.world.rank, f"{self.filepath}".endswith((".keras", ".h5"))
        leads_machine = current.own_job and current.world.rank == current.node_ranks[0]
        if not (is_main or (leads_machine and is_file)):
            return
        choose_direction(self)
        if self._resumed and any(os.path.exists(f"{self.filepath}{e}") for e in ("", ".index")):
            self._take_score_of_file()
        self._resumed, before = False, self.best
        # Machines may share a disk, so the others give their files the final name when complete.
        path, verbose = self.filepath, self.verbose
        folder, name = os.path.split(path)
        draft = path if is_main else os.path.join(folder, f".machine{current.node}-{name}")
        self.filepath, self.verbose = draft, verbose if is_main else 0
        numbers = {**(logs or {}), "epoch": epoch + 1, "batch": (batch or 0) + 1}
        try:
            with self._keeping_earlier_file(path, numbers):
                super()._save_model(epoch, batch, logs)
                if self.best is not before:
                    _write_score(draft, json.dumps({self.monitor: float(self.best)}))
                if self.best is not before and not is_main:
                    os.replace(draft.format(**numbers), path.format(**numbers))
        finally:
            self.filepath, self.verbose = path, verbose

    @contextmanager
    def _keeping_earlier_file(self, pattern: str, numbers: dict[str, Any]) -> Iterator[None]:
        """Within it, another training's file has a new name, which stays if one is saved."""
        path, kept = Path(), None
        with suppress(KeyError, FileNotFoundError):  # Keras reports a field that the logs lack.
            path = Path(pattern.format(**numbers))
            if not self._owns_file and path.is_file() and path.stat().st_mtime < self._made_at:
                names = (path.with_name(f"earlier-{n}-{path.name}") for n in itertools.count(1))
                kept = path.rename(next(name for name in names if not name.exists()))
        try:
            yield
        finally:
            if kept and path.exists():
                self._owns_file = f"{path}" == f"{Path(pattern)}"
                messages.show(f"{path} held the model of an earlier training, which is now {kept}.")
            elif kept:
                kept.rename(path)

    def _take_score_of_file(self) -> None:
        """Count the saved model among those seen so far, if its score is known."""
        known = self.best is not None and math.isfinite(self.best)
        score = _scores(self.filepath).get(self.monitor)
        self._owns_file = known or score is not None
        if score is not None and (not known or self.monitor_op(score, self.best)):
            self.best = score


def _write_score(path: str, score: str) -> None:
    """Add the score to a file, where Keras does not look; other formats have no such place."""
    if os.path.isfile(path) and h5py.is_hdf5(path):
        with h5py.File(path, "r+") as file:
            file.attrs[SCORE] = score
    elif zipfile.is_zipfile(path):
        with zipfile.ZipFile(path, "a") as archive:
            archive.comment = score.encode()


def _scores(path: str) -> dict[str, float]:
    """The score in a file, by the name of its metric; empty if the file has none."""
    with suppress(OSError, KeyError, TypeError, ValueError, zipfile.BadZipFile):
        if h5py.is_hdf5(path):
            with h5py.File(path, "r") as file:
                return dict(json.loads(file.attrs[SCORE]))
        with zipfile.ZipFile(path) as archive:
            return dict(json.loads(archive.comment))
    return {}
