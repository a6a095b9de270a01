"""Checks and warnings at methods of Keras itself, for models with a distributed optimizer.

``init`` wraps these methods, once in a process. Each wrapper calls the original method, and changes
no result of a model with an ordinary optimizer.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

import keras

from gossip_hvd.adapter.variables_front import training_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import MULTI, framework
from gossip_hvd.tensorflow.keras.copies import compiled_from, deep_copy, with_wrapping
from gossip_hvd.tensorflow.keras.distributed import Distributed, mark_held
from gossip_hvd.tensorflow.keras.layers import (
    follow_variables,
    refuse_synchronized,
    require_same_tables,
)
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.train_function import forget_train_function
from gossip_hvd.tensorflow.keras.unaveraged import check_step

OUTER = (keras.optimizers.LossScaleOptimizer, *MULTI)
"""Optimizers that hand gradients to others; gradients must be averaged before they get them."""

USES = ("evaluate", "predict", "save", "save_weights", "export")
"""Methods by which a program uses a trained model."""

MERGE = (
    "give fit hvd.callbacks.GossipCallback(), which merges at the end, or GossipCallback(merge=1), "
    "which merges before every validation; in a loop of your own call "
    "hvd.average_variables(model.variables) on all ranks"
)
"""How a user gets one model from all replicas."""


def watch() -> None:
    """Wrap Keras's methods, once in a process."""
    if hasattr(keras.Model.fit, "_gossip_hvd"):
        return
    for kind in OUTER:
        _wrap(kind, "build", after=mark_held)
    for name in USES:
        _wrap(keras.Model, name, before=functools.partial(_notice, f"model.{name}"))
    _wrap(keras.Model, "fit", before=_before_fit)
    _wrap(keras.Model, "load_weights", after=_replaced)
    _wrap(keras.Model, "set_weights", after=_set)
    _wrap(keras.Model, "compile", after=_keep_outside_xla)
    _wrap(keras.Model, "train_on_batch", before=_before_batch)
    _wrap(keras.Model, "compile_from_config", after=compiled_from)
    keras.Model.get_compile_config = with_wrapping(keras.Model.get_compile_config)
    keras.Model.__deepcopy__ = deep_copy
    _wrap(keras.optimizers.Optimizer, "apply", after=framework().untraced(check_step))
    _wrap(keras.layers.Normalization, "finalize_state", after=follow_variables)
    if keras.backend.backend() == "tensorflow":  # On PyTorch, Keras refuses it.
        _wrap(keras.layers.BatchNormalization, "call", before=refuse_synchronized)


def _nothing(self: Any, *args: Any, **kwargs: Any) -> None:
    pass


def _wrap(
    kind: type,
    name: str,
    before: Callable[..., None] = _nothing,
    after: Callable[..., None] = _nothing,
) -> None:
    """Replace a method of Keras by one that also calls ``before`` and ``after``.

    Args:
        kind: a class that has the method.
        name: of the method.
        before: called first, with the same arguments.
        after: called last, with the same arguments.
    """
    # Replaced in the class that defines it: when a model is loaded, Keras asks whether its class
    # has a ``compile`` of its own.
    kind = next(base for base in kind.__mro__ if name in vars(base))
    original = vars(kind)[name]

    @functools.wraps(original)
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        before(self, *args, **kwargs)
        result = original(self, *args, **kwargs)
        after(self, *args, **kwargs)
        return result

    method._gossip_hvd = True  # type: ignore[attr-defined]
    setattr(kind, name, method)


def _keep_outside_xla(model: Any, *args: Any, **kwargs: Any) -> None:
    """Set ``jit_compile`` to False unless the user has set it: XLA cannot compile an exchange."""
    chosen = kwargs.get("jit_compile", "auto") != "auto"
    if _distributed_in(model) and not chosen and keras.backend.backend() == "tensorflow":
        model.jit_compile = False


def _distributed_in(model: Any) -> Distributed | None:
    """The model's distributed optimizer, which may be inside a wrapper; None if it has none."""
    optimizer = getattr(model, "optimizer", None)
    if optimizer is None or isinstance(optimizer, Distributed):
        return optimizer
    return next((one for one in nested(optimizer) if isinstance(one, Distributed)), None)


def _gossip_of(model: Any) -> Any:
    """The gossip of a model's optimizer; None before the first step, and without gossip."""
    gossip = getattr(_distributed_in(model), "gossip", None)
    return gossip if gossip is not None and gossip.begun else None


def _notice(what: str, model: Any, *args: Any, **kwargs: Any) -> None:
    """Tell the user once that only one replica is used, if the replicas have not been merged."""
    # During fit every replica is validated on its own; that is no mistake.
    if kwargs.get("_use_cached_eval_dataset"):
        return
    gossip = _gossip_of(model)
    if gossip is not None and not gossip.merged:
        training_of(gossip).model.session.notices.uses(what, MERGE)


def _replaced(model: Any, *args: Any, **kwargs: Any) -> None:
    """The program has set other weights: what is in flight belongs to the old ones."""
    gossip = _gossip_of(model)
    if gossip is not None:
        training_of(gossip).model.replaced()


ADJUSTING = 100
"""Rounds. If a program sets the weights again so soon, it adjusts them, as clipping does."""

_set_at: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""For each gossip, its round when the program last set the weights."""


def _set(model: Any, *args: Any, **kwargs: Any) -> None:
    gossip = _gossip_of(model)
    if gossip is None:
        return
    before, _set_at[gossip] = _set_at.get(gossip), gossip.round
    if before is None or gossip.round - before > ADJUSTING:
        training_of(gossip).model.replaced()


_traced: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""For each model, the key of the gossip with which its training step was traced; empty if none."""


def _enter_job(model: Any) -> bool:
    """Prepare a model to train with other ranks; False if it does not."""
    optimizer = _distributed_in(model)
    if optimizer is None or not (session.is_initialized() or hasattr(optimizer, "gossip")):
        _traced[model] = ""
        return False
    optimizer.enter_job()
    if _traced.get(model) != training_of(optimizer.gossip).model.key:
        forget_train_function(model, "the optimizer or the job" if model in _traced else "")
        _traced[model] = training_of(optimizer.gossip).model.key
    return True


def _before_batch(model: Any, *args: Any, **kwargs: Any) -> None:
    """Before the first ``train_on_batch``, do what ``fit`` does."""
    if _enter_job(model) and _gossip_of(model) is None:
        require_same_tables(model, "train_on_batch")


def _before_fit(model: Any, *args: Any, **kwargs: Any) -> None:
    """Refuse layers that differ between ranks, and callbacks that do not work here.

    Raises:
        ConfigError: says what to use.
    """
    if not _enter_job(model):
        return
    require_same_tables(model, "fit")
    if session.current().world.size == 1:
        return
    given = kwargs.get("callbacks") or (args[5] if len(args) > 5 else ()) or ()
    every = getattr(given, "callbacks", given if isinstance(given, list | tuple) else [given])
    _refuse_swaps(list(every))
    if any(isinstance(one, keras.callbacks.BackupAndRestore) for one in every):
        raise ConfigError(
            "BackupAndRestore: all ranks would write one file, and none would save its gossip. "
            "Use hvd.callbacks.GossipCheckpoint(directory), which saves every rank's state."
        )


def _refuse_swaps(callbacks: list[Any]) -> None:
    """Refuse ``SwapEMAWeights`` where it and ``GossipCallback`` undo each other's changes.

    Keras calls all callbacks in the same order before and after a validation. So two callbacks that
    both change the weights and restore them would restore the wrong ones.

    Raises:
        ConfigError: says which order works.
    """
    swaps = [i for i, c in enumerate(callbacks) if isinstance(c, keras.callbacks.SwapEMAWeights)]
    merges = [
        (i, c.restore)
        for i, c in enumerate(callbacks)
        if isinstance(getattr(c, "merge", None), int)
    ]
    if any(restore or place < swap for place, restore in merges for swap in swaps):
        raise ConfigError(
            "SwapEMAWeights and GossipCallback(merge=k) both change the weights for a validation. "
            "Put SwapEMAWeights first, and leave restore=False; or use GossipCallback(), which "
            "merges at the end only."
        )
