"""``load_model``: a saved model, with its optimizer distributed again."""

from __future__ import annotations

import json
import os
import zipfile
from importlib import import_module
from typing import Any

import h5py  # type: ignore[import-untyped]  # Keras needs it too
import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.options import specified
from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras.optimizer import DistributedOptimizer
from gossip_hvd.tensorflow.keras.saved_arguments import entry_of, with_saved_arguments
from gossip_hvd.tensorflow.keras.versions import Keras3, in_use, version_of
from gossip_hvd.tensorflow.keras.xla_choice import postpone_choice
from gossip_hvd.tensorflow.variables import assign


def load_model(
    filepath: Any,
    custom_optimizers: Any = None,
    custom_objects: dict[str, Any] | None = None,
    compression: Any = None,
    legacy_opts: bool = False,
    **arguments: Any,
) -> Any:
    """Load a saved model and make its optimizer a distributed one; all ranks must call.

    The optimizer gets the arguments of ``DistributedOptimizer`` that it was saved with, except
    those that are given here or conflict with them. Files of 0.9.0 and before hold no arguments.

    Files do not depend on this library: ``keras.saving.load_model`` loads them too. If ranks may
    read different files, broadcast the variables afterwards. In a program that has imported
    ``tf_keras`` beside Keras 3, a file is loaded by the Keras that has written it.

    Args:
        filepath: of a ``.keras`` or ``.h5`` file, or of a SavedModel of Keras 2.
        custom_optimizers: classes of optimizers that Keras does not know.
        custom_objects: other classes and functions by name, as for Keras's ``load_model``.
        compression: of gradients on the way: ``hvd.Compression.none`` or ``fp16``.
        legacy_opts: Horovod's argument; without effect, the file says if its optimizer is legacy.
        arguments: others of ``DistributedOptimizer``, such as ``method``; None for a default.

    Returns:
        The model; it is compiled if it was compiled when it was saved.

    Raises:
        ConfigError: if the optimizer in an ``.h5`` file does not fit its model.

    Example:
        >>> import tempfile
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile("sgd", "mse")
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     model.save(f"{folder}/model.keras")
        ...     hvd.load_model(f"{folder}/model.keras").optimizer.gossip.method.name
        'allreduce'
    """
    known = {kind.__name__: kind for kind in custom_optimizers or ()}
    version, objects = _reader_of(filepath), {**known, **(custom_objects or {})}
    model = version.keras.models.load_model(filepath, custom_objects=objects)
    if getattr(model, "optimizer", None) is not None:
        arguments |= specified(compression=compression)
        if (entry := entry_of(model, filepath)) is not None:
            arguments = with_saved_arguments(arguments, entry, filepath)
        if version.h5_loses_variables and _lacks_variables(model):
            _rebuild_optimizer(model, filepath)
        if (
            version.saved_models
            and _is_saved_model(filepath)
            and not int(model.optimizer.iterations)
        ):
            messages.warn(
                "optimizer state not loaded",
                f"Keras does not load the optimizer's state from the SavedModel {filepath}: its "
                "momentum and step count, and so a learning-rate schedule, start again. To resume "
                "training, save an .h5 file or use hvd.callbacks.GossipCheckpoint.",
            )
        passes = getattr(model.optimizer, "gradient_accumulation_steps", None)
        if passes and entry is None and "backward_passes_per_step" not in arguments:
            messages.warn(
                "accumulated passes",
                f"the optimizer of {filepath} accumulates the gradients of {passes} passes, and "
                "will average them. If it was trained with backward_passes_per_step, which adds "
                f"them, give load_model backward_passes_per_step={passes}.",
            )
        model.optimizer = DistributedOptimizer(model.optimizer, **specified(**arguments))
        model.train_function = None
        postpone_choice(model)
    return model


def _reader_of(filepath: Any) -> Keras3:
    """Of the versions of Keras that the program has imported, the one for this file."""
    first, *others = in_use()
    return others[0] if others and _is_of_keras_2(filepath) else first


def _is_saved_model(filepath: Any) -> bool:
    """Whether it is a local folder in TensorFlow's SavedModel format."""
    is_path = isinstance(filepath, str | os.PathLike)
    return is_path and os.path.exists(os.path.join(filepath, "saved_model.pb"))


def _is_of_keras_2(filepath: Any) -> bool:
    """Whether Keras 2 has written it; for a remote file, whether ``tf.keras`` is Keras 2."""
    if isinstance(filepath, h5py.File):
        return str(filepath.attrs.get("keras_version")).removeprefix("b'").startswith("2.")
    if os.path.isdir(filepath):
        return _is_saved_model(filepath)
    if h5py.is_hdf5(filepath):
        with h5py.File(filepath, "r") as file:
            return _is_of_keras_2(file)
    if zipfile.is_zipfile(filepath):
        with zipfile.ZipFile(filepath) as archive:
            return str(json.loads(archive.read("metadata.json"))["keras_version"]).startswith("2.")
    return os.environ.get("TF_USE_LEGACY_KERAS") in ("true", "True", "1")


def _lacks_variables(model: Any) -> bool:
    """Whether the optimizer is built but has no variables, as Keras 3 leaves it for .h5 files."""
    known = getattr(model.optimizer, "_trainable_variables", ())
    return bool(model.optimizer.built and model.trainable_variables and not known)


def _rebuild_optimizer(model: Any, filepath: Any) -> None:
    """Build the optimizer again for the model's variables, and load its values from the file.

    Raises:
        ConfigError: if they do not fit.
    """
    optimizer = type(model.optimizer).from_config(model.optimizer.get_config())
    version_of(optimizer).build(optimizer, model.trainable_variables)
    values = _optimizer_values(filepath)
    wanted = [tuple(v.shape) for v in optimizer.variables]
    if [v.shape for v in values] != wanted:
        raise ConfigError(
            f"{filepath}: its optimizer has {len(values)} values that do not fit the "
            f"{len(wanted)} variables of the loaded one. Save the model as a .keras file."
        )
    assign(optimizer.variables, values)
    model.optimizer = optimizer


def _optimizer_values(filepath: Any) -> list[Any]:
    """The values of an .h5 file's optimizer, in the order of its variables."""
    if isinstance(filepath, h5py.File):
        reader = import_module("keras.src.legacy.saving.legacy_h5_format")
        return [np.asarray(v) for v in reader.load_optimizer_weights_from_hdf5_group(filepath)]
    with h5py.File(str(filepath), "r") as file:
        return _optimizer_values(file)
