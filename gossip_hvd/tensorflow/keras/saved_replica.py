"""Sees when a program saves variables that gossip trains, for the check ``SavedReplica``.

It goes by the variables, since a model that a custom loop trains does not know its optimizer.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables.training import backend_variable, trainings
from gossip_hvd.failures.children import in_child
from gossip_hvd.tensorflow.keras.diagnostics import diagnosing
from gossip_hvd.tensorflow.keras.versions import version_of

WRITERS = ("keras", "tf_keras", "tensorflow", "gossip_hvd")
"""Packages that save on behalf of the program, whose own line the warning names."""

COPYING = ("__deepcopy__", "__reduce__")
"""Methods in which Keras saves a model only to copy or send it."""


def saving_layer(layer: Any, *args: Any, **kwargs: Any) -> None:
    """Look at a model that Keras saves; do nothing for any other layer."""
    if isinstance(layer, version_of(layer).keras.Model):
        _saving(lambda: layer.weights if layer.built else ())


def saving_checkpoint(saver: Any, *args: Any, **kwargs: Any) -> None:
    """Look at what TensorFlow's ``TrackableSaver`` writes for a checkpoint or a SavedModel."""
    _saving(lambda: saver._graph_view.breadth_first_traversal()[0])


@diagnosing("whether a saved model is merged")
def _saving(list_objects: Callable[[], Iterable[Any]]) -> None:
    """Tell the check of each unmerged model that has a trained variable among these objects."""
    every = [] if in_child() else trainings(running())
    unmerged = [one for one in every if one.checks.saves.is_watching]
    if not (unmerged and (line := _line_that_saves())):
        return
    saved = {*map(id, list_objects())}
    for training in unmerged:
        if any(id(v) in saved or id(backend_variable(v)) in saved for v in training.named.values()):
            training.checks.saves.saved(line, "hvd.average_parameters(model)")


def calling_callback() -> str:
    """Return the class of the Keras callback by which the program uses the model; else empty."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not _is_in_library(frame):
            break
        if frame.f_code.co_name.startswith("on_") and ".callbacks" in frame.f_globals["__name__"]:
            return type(frame.f_locals.get("self")).__name__
    return ""


def _is_in_library(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__", "").partition(".")[0] in (*WRITERS, "contextlib")


def _line_that_saves() -> str:
    """Return the program's file and line that save; empty if it only copies the model."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name in COPYING:
            break
        if not _is_in_library(frame):
            return f"{frame.f_code.co_filename}:{line}"
    return ""
