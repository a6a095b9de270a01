"""Keeps the arguments of ``DistributedOptimizer`` in a model's file, for ``load_model``.

They are one more entry beside the model's configuration, which plain Keras ignores. The entry
is JSON text that maps each name to a Python literal, or to null for an object that has none, such
as a function. Arguments are stored as the program gave them, so ``"auto"`` chooses again.
"""

from __future__ import annotations

import ast
import functools
import itertools
import json
import os
import sys
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any

import h5py  # type: ignore[import-untyped]  # Keras needs it too
import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.options import choose
from gossip_hvd.engine.saving.migration import migrated_arguments
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.registry import method_in
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.versions import Keras3

ENTRY = "gossip_hvd_arguments"
"""The entry's name in the config of a ``.keras`` file, and in the metadata of older formats."""

HOROVODS_DEFAULTS = {
    "compression": "Compression.none",
    "op": "Average",
    "sparse_as_dense": "False",
    "gradient_predivide_factor": "1.0",
    "backward_passes_per_step": "1",
    "average_aggregated_gradients": "False",
    "num_groups": "0",
    "groups": "None",
}
"""Horovod's arguments that are stored, each with the text of its default, which is left out."""

NOT_STORED = ("name", "device_dense", "device_sparse", "process_set", "scale_local_gradients")
"""Horovod's other arguments, which do not change the training."""

Texts = Mapping[str, str | None]
"""The text of each argument by its name; None if it cannot be stored."""

_loaded: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""The entry of each model that was loaded from a ``.keras`` file."""


def texts_of(arguments: Mapping[str, Any]) -> Texts:
    """Return what a file stores of these arguments; None stands for an argument's default."""
    texts = {name: _text_of(name, value) for name, value in arguments.items() if value is not None}
    return {name: text for name, text in texts.items() if text != HOROVODS_DEFAULTS.get(name, "")}


def _horovods_constants(name: str) -> dict[str, Any]:
    """Return the values of Horovod that an argument can have, by their names."""
    hvd = framework().hvd
    if name == "compression":
        return {"Compression.none": hvd.Compression.none, "Compression.fp16": hvd.Compression.fp16}
    return {"Average": hvd.Average, "Sum": hvd.Sum} if name == "op" else {}


def _text_of(name: str, value: Any) -> str | None:
    """Return a text from which ``_value_of`` makes an equal value, or None if there is none."""
    for text, constant in _horovods_constants(name).items():
        if value == constant:
            return text
    with suppress(Exception):  # It may be any object of the program.
        text = repr(value.item() if isinstance(value, np.generic) else value)
        if _value_of(name, text) == value:
            return text
    return None


def _value_of(name: str, text: str) -> Any:
    """Return the constant, literal or method in a text, without running any of it as code."""
    constants = _horovods_constants(name)
    if text in constants:
        return constants[text]
    try:
        return ast.literal_eval(text)
    except (SyntaxError, ValueError):
        return method_in(text)


# Writing ------------------------------------------------------------------------------------------


def store_in_keras_files(version: Keras3, texts_for: Callable[[Any], Texts | None]) -> None:
    """Wrap the functions by which Keras writes and reads the config of a ``.keras`` file.

    The entry is not in the compile config, since a model may write that in a way of its own.
    """
    module: Any = import_module(f"{version.keras.__name__}.src.saving.saving_lib")
    serialize, deserialize = module.serialize_keras_object, module.deserialize_keras_object

    @functools.wraps(serialize)
    def with_entry(model: Any) -> Any:
        config, texts = serialize(model), texts_for(model)
        return config if texts is None else {**config, ENTRY: json.dumps(texts)}

    @functools.wraps(deserialize)
    def noting_entry(config: Any, *args: Any, **kwargs: Any) -> Any:
        model = deserialize(config, *args, **kwargs)
        if isinstance(config, dict) and ENTRY in config:
            _loaded[model] = config[ENTRY]
        return model

    module.serialize_keras_object, module.deserialize_keras_object = with_entry, noting_entry


def store_in_legacy_files(version: Keras3, texts_for: Callable[[Any], Texts | None]) -> None:
    """Wrap the function by which Keras describes a model in an ``.h5`` file or a SavedModel."""
    folder = "saving.legacy" if version.major == 2 else "legacy.saving"
    module: Any = sys.modules.get(f"{version.keras.__name__}.src.{folder}.saving_utils")
    model_metadata = getattr(module, "model_metadata", None)
    if model_metadata is None:  # A later Keras may drop these formats.
        return

    @functools.wraps(model_metadata)
    def with_entry(model: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        metadata: dict[str, Any] = model_metadata(model, *args, **kwargs)
        if "training_config" in metadata and (texts := texts_for(model)) is not None:
            metadata[ENTRY] = json.dumps(texts)
        return metadata

    module.model_metadata = with_entry


# Reading ------------------------------------------------------------------------------------------


def note_compile_config(model: Any, config: Any) -> None:
    """Remember the entry of a file of 0.10.0, which has it in the compile config's optimizer."""
    optimizer = config.get("optimizer") if isinstance(config, dict) else None
    if isinstance(optimizer, dict) and ENTRY in optimizer:
        _loaded[model] = optimizer[ENTRY]


def entry_of(model: Any, filepath: Any) -> str | None:
    """Return the entry of the file from which a model was just loaded; None if it has none."""
    if isinstance(filepath, h5py.File):
        entry = filepath.attrs.get(ENTRY)
        return entry.decode() if isinstance(entry, bytes) else entry
    if isinstance(filepath, str | os.PathLike) and h5py.is_hdf5(filepath):
        with h5py.File(filepath, "r") as file:
            return entry_of(model, file)
    of_saved_model = getattr(model, "_serialized_attributes", {}).get("metadata", {})
    return _loaded.get(model) or of_saved_model.get(ENTRY)


def with_saved_arguments(given: Mapping[str, Any], entry: str, filepath: Any) -> dict[str, Any]:
    """Return the given arguments, and those of a file's entry that do not conflict with them."""
    saved, unreadable = _decoded(entry)
    saved = {name: value for name, value in migrated_arguments(saved).items() if name not in given}
    kept = _compatible(saved, given)
    if lacking := [name for name in unreadable if name not in given]:
        messages.warn(
            "unsaved arguments",
            f"the optimizer of {filepath} was given {', '.join(lacking)}, which the file does not "
            "hold, since it cannot store such objects. Pass that to hvd.load_model again.",
            where="rank_0",
        )
    if dropped := [f"{name}={value!r}" for name, value in saved.items() if name not in kept]:
        messages.inform(
            "dropped arguments",
            f"load_model leaves out {', '.join(dropped)} of {filepath}, which cannot be combined "
            "with its other options.",
            where="rank_0",
        )
    return {**kept, **given}


def _decoded(entry: str) -> tuple[dict[str, Any], list[str]]:
    """Return the arguments in an entry, and the names of those that it has no value for."""
    texts, values = json.loads(entry), {}
    for name, text in texts.items():
        with suppress(ValueError):  # The program may not define this method any more.
            if text is not None:
                values[name] = _value_of(name, text)
    return values, [name for name in texts if name not in values]


def _compatible(saved: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the largest part of the saved arguments that is valid together with the given ones.

    For example, a given method replaces a saved recipe, and a ``period`` that it does not have.
    """
    options = [name for name in saved if name not in HOROVODS_DEFAULTS]
    for count in range(len(options) + 1):
        for dropped in itertools.combinations(options, count):
            kept = {name: value for name, value in saved.items() if name not in dropped}
            if _is_valid({**kept, **given}):
                return kept
    return dict(saved)  # A given argument is wrong, and ``DistributedOptimizer`` will name it.


def _is_valid(arguments: Mapping[str, Any]) -> bool:
    """Return whether the method and the options among these arguments can be combined."""
    others = {*HOROVODS_DEFAULTS, *NOT_STORED, "segments"}
    options = {n: value for n, value in arguments.items() if n not in others and value is not None}
    try:
        choose(options.pop("method", None), options)
    except ConfigError:
        return False
    return True
