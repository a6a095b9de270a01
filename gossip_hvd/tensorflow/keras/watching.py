"""Checks and warnings at methods of Keras itself, for models with a distributed optimizer.

``init`` wraps these methods, once in a process. Each wrapper calls the original method, and changes
no result of a model with an ordinary optimizer.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from typing import Any

import keras

from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.checked_steps import follow_plain_steps
from gossip_hvd.tensorflow.keras.diagnostics import diagnosing
from gossip_hvd.tensorflow.keras.distributed import (
    Distributed,
    compiled_from,
    deep_copy,
    mark_held,
    saved_texts,
    take_over,
    with_wrapping,
)
from gossip_hvd.tensorflow.keras.fitting import (
    callbacks_in,
    following_fit,
    surround_callbacks,
)
from gossip_hvd.tensorflow.keras.layers import (
    follow_variables,
    refuse_synchronized,
    require_same_tables,
)
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.process_group import ignore_process_group, leave_process_group
from gossip_hvd.tensorflow.keras.saved_arguments import store_in_keras_files, store_in_legacy_files
from gossip_hvd.tensorflow.keras.saved_replica import (
    calling_callback,
    saving_checkpoint,
    saving_layer,
)
from gossip_hvd.tensorflow.keras.scored import with_scored_weights
from gossip_hvd.tensorflow.keras.steps import outside_the_trace
from gossip_hvd.tensorflow.keras.tape_steps import after_plain_step
from gossip_hvd.tensorflow.keras.train_function import forget_train_function
from gossip_hvd.tensorflow.keras.unaveraged import check_step, is_meant_to_meet
from gossip_hvd.tensorflow.keras.uneven import report_length
from gossip_hvd.tensorflow.keras.versions import (
    MULTI,
    Keras2,
    Keras3,
    for_each_version,
    is_optimizer,
    ops,
    version_of,
)
from gossip_hvd.tensorflow.keras.weight_loads import (
    after_load_weights,
    following_get_weights,
    following_set_weights,
)
from gossip_hvd.tensorflow.keras.xla import split, split_if_compiled, undo_split
from gossip_hvd.tensorflow.keras.xla_choice import (
    compiles_automatically,
    note_choice,
    postpone_choice,
    would_overlap,
)

USES = ("evaluate", "predict", "save", "save_weights", "export")
"""Methods by which a program uses a trained model."""

BY_HAND = "call hvd.average_variables(model.weights) on all ranks first"


@functools.cache
def watch() -> None:
    """Wrap the methods of every Keras, once in a process."""
    for_each_version(_watch)
    checkpoints = sys.modules.get("tensorflow.python.checkpoint.checkpoint")
    saver = getattr(checkpoints, "TrackableSaver", None)
    if saver is not None and keras.backend.backend() == "tensorflow":
        _wrap(saver, "save", before=framework().untraced(saving_checkpoint))


def watch_for_lone_training() -> None:
    """With ``GOSSIP_HVD_MEET``, watch from the import on: a script may forget ``init``."""
    if is_meant_to_meet() and keras.backend.backend() in ("tensorflow", "torch"):
        watch()


def _watch(version: Keras3) -> None:
    model, layers = version.keras.Model, version.keras.layers
    if hasattr(model.fit, "_gossip_hvd"):
        return
    for name in USES:
        _wrap(model, name, before=functools.partial(_notice, name))
    for name in ("save", "save_weights", "save_own_variables"):  # ``save_model`` calls the last.
        _wrap(model, name, before=saving_layer)
    trainer = next(base for base in model.__mro__ if "fit" in vars(base))
    trainer.fit = following_fit(trainer.fit)
    _wrap(model, "fit", before=_before_fit)
    callbacks = version.keras.callbacks.CallbackList
    _wrap(callbacks, "on_train_begin", before=surround_callbacks, after=_report_length)
    _wrap(model, "load_weights", after=after_load_weights)
    layer = next(base for base in layers.Layer.__mro__ if "set_weights" in vars(base))
    layer.get_weights = following_get_weights(layer.get_weights)
    layer.set_weights = following_set_weights(layer.set_weights)
    _wrap(model, "compile", after=_after_compile)
    _wrap(model, "train_on_batch", before=_before_batch)
    _wrap(model, "compile_from_config", after=compiled_from)
    model.get_compile_config = with_wrapping(model.get_compile_config)
    store_in_keras_files(version, saved_texts)
    store_in_legacy_files(version, saved_texts)
    model.__deepcopy__ = deep_copy(vars(model).get("__deepcopy__"))
    for kind in (version.keras.callbacks.ModelCheckpoint, version.keras.callbacks.EarlyStopping):
        _wrap(kind, "on_epoch_end", around=with_scored_weights)
    _wrap(layers.Normalization, "finalize_state", after=follow_variables)
    if keras.backend.backend() == "tensorflow":  # On PyTorch, Keras refuses it.
        _wrap(layers.BatchNormalization, "call", before=framework().untraced(refuse_synchronized))
    if isinstance(version, Keras2):
        _watch_keras_2(version)
        return
    if keras.backend.backend() == "torch":
        _wrap(callbacks, "on_train_batch_begin", after=_expect_step)
        ignore_process_group(model)
    else:
        compiled = import_module("keras.src.trainers.compile_utils")
        for kind in (compiled.CompileMetrics, compiled.CompileLoss):
            _wrap(kind, "build", around=_making_metrics)
    for kind in (keras.optimizers.LossScaleOptimizer, *MULTI):
        _wrap(kind, "build", after=mark_held)
    _wrap(keras.optimizers.Optimizer, "apply", after=framework().untraced(check_step))
    follow_plain_steps(keras.optimizers.Optimizer, "apply")
    after_step = framework().untraced(after_plain_step)
    _wrap(keras.optimizers.Optimizer, "apply", after=after_step)
    _wrap(keras.optimizers.LossScaleOptimizer, "apply", after=after_step)


def _watch_keras_2(version: Keras2) -> None:
    """Wrap what only Keras 2 has. It is no longer developed, so its private names stay."""
    model, untraced = version.keras.Model, framework().untraced
    new, legacy = version.optimizers("Optimizer")
    for kind, build in ((new, "_build_index_dict"), (legacy, "_create_all_weights")):
        _wrap(kind, build, after=untraced(lambda one, var_list: version.note_built(one, var_list)))
        _wrap(kind, "apply_gradients", after=untraced(check_step))
        follow_plain_steps(kind, "apply_gradients")
        _wrap(kind, "apply_gradients", after=untraced(after_plain_step))
    for kind in version.keras.mixed_precision.LossScaleOptimizer.__subclasses__():
        _wrap(kind, "__init__", after=take_over)
        _wrap(kind, "apply_gradients", after=untraced(after_plain_step))
    _wrap(sys.modules[model.__module__].data_adapter.DataHandler, "__init__", after=_build_model)
    counters = model._maybe_load_initial_counters_from_ckpt
    model._maybe_load_initial_counters_from_ckpt = lambda self, steps, initial_epoch: counters(
        self, steps, getattr(self, "_initial_epoch", None) or initial_epoch
    )


@diagnosing("the model's variables before its first step")
def _build_model(handler: Any, *args: Any, **kwargs: Any) -> None:
    """Build a model of Keras 2 when its data are known, as Keras 3 does.

    So callbacks can broadcast or restore its weights before the first step mixes them.
    """
    model = handler._model
    if model is None or model.built or model.run_eagerly or not _distributed_in(model):
        return
    version = version_of(model)
    if isinstance(version, Keras2) and type(model).train_step is version.keras.Model.train_step:
        version.build_model(model, handler._dataset.element_spec)


def _making_metrics(_: Any) -> AbstractContextManager[Any]:
    """Return a scope for making metrics, which saves a second trace of a job's first step."""
    if not session.is_initialized():
        return nullcontext()
    return outside_the_trace()


def _nothing(self: Any, *args: Any, **kwargs: Any) -> None:
    pass


def _wrap(
    kind: type,
    name: str,
    before: Callable[..., None] = _nothing,
    after: Callable[..., None] = _nothing,
    around: Callable[[Any], AbstractContextManager[Any]] = nullcontext,
) -> None:
    """Replace a method of Keras by one that also calls ``before`` and ``after``.

    Args:
        kind: a class that has the method.
        name: of the method.
        before: called first, with the same arguments.
        after: called last, with the same arguments.
        around: makes a context for the original method, given the object.
    """
    # Replaced in the class that defines it: when a model is loaded, Keras asks whether its class
    # has a ``compile`` of its own.
    kind = next(base for base in kind.__mro__ if name in vars(base))
    original = vars(kind)[name]

    @functools.wraps(original)
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        before(self, *args, **kwargs)
        with around(self):
            result = original(self, *args, **kwargs)
        after(self, *args, **kwargs)
        return result

    # Keras 2 looks for a layer's arguments without following ``__wrapped__``.
    method.__signature__ = inspect.signature(original)  # type: ignore[attr-defined]
    method._gossip_hvd = True  # type: ignore[attr-defined]
    setattr(kind, name, method)


def _after_compile(model: Any, *args: Any, **kwargs: Any) -> None:
    """Take back Keras's own choice of XLA; ``_enter_job`` makes ours."""
    undo_split(model)
    note_choice(model, kwargs.get("jit_compile", args[7] if len(args) > 7 else "auto"))
    if _distributed_in(model):
        postpone_choice(model)


def _distributed_in(model: Any) -> Distributed | None:
    """The model's distributed optimizer, which may be inside a wrapper; None if it has none."""
    optimizer = getattr(model, "optimizer", None)
    if not is_optimizer(optimizer):
        return None
    if isinstance(optimizer, Distributed):
        return optimizer
    return next((one for one in nested(optimizer) if isinstance(one, Distributed)), None)


def _gossip_of(model: Any) -> Any:
    """The gossip of a model's optimizer; None before the first step, and without gossip."""
    gossip = getattr(_distributed_in(model), "gossip", None)
    return gossip if gossip is not None and gossip.begun else None


@diagnosing("whether the replicas are merged")
def _notice(method: str, model: Any, *args: Any, **kwargs: Any) -> None:
    """Tell the user once that only one replica is used, if the replicas have not been merged."""
    # With ``GossipCallback``, a script may ask ``fit`` to validate every replica on its own.
    if kwargs.get("_use_cached_eval_dataset"):
        return
    gossip = _gossip_of(model)
    if gossip is not None and not gossip.merged:
        callback = calling_callback()
        what = f"{callback} has used the model" if callback else f"model.{method} was called"
        if callback and method.startswith("save"):
            what = f"{callback} has saved the model"
        training_of(gossip).model.session.replicas.warn_of_use(what, BY_HAND)


_traced: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
"""For each model, the key of the gossip with which its training step was traced; empty if none."""


def _enter_job(model: Any) -> bool:
    """Prepare a model to train with other ranks; False if it does not."""
    optimizer = _distributed_in(model)
    if optimizer is None or not (session.is_initialized() or hasattr(optimizer, "gossip")):
        _traced[model] = ""
        return False
    optimizer.enter_job()
    leave_process_group(model)
    postpone_choice(model)  # The optimizer may have been distributed after ``compile``.
    split_if_compiled(model)
    training = training_of(optimizer.gossip)
    if _traced.get(model) != training.model.key:
        forget_train_function(model, "the optimizer or the job" if model in _traced else "")
        _traced[model] = training.model.key
    if model.train_function is None and compiles_automatically(model):
        undo_split(model)
        if not would_overlap(model, training, optimizer._update_rule()):
            split(model)
        split_if_compiled(model)  # Its ``train_step`` may ask for XLA itself.
    return True


def _expect_step(callbacks: Any, *args: Any, **kwargs: Any) -> None:
    """A custom ``train_step`` need not call ``scale_loss``, which otherwise announces a step."""
    optimizer = getattr(getattr(callbacks, "model", None), "optimizer", None)
    if isinstance(optimizer, Distributed):
        optimizer._expect_step()


def _before_batch(model: Any, *args: Any, **kwargs: Any) -> None:
    """Before the first ``train_on_batch``, do what ``fit`` does."""
    if _enter_job(model) and _gossip_of(model) is None:
        require_same_tables(model, "train_on_batch")


def _before_fit(model: Any, *args: Any, **kwargs: Any) -> None:
    """Refuse layers that differ between ranks, and callbacks that do not work here.

    Raises:
        ConfigError: says what to use.
    """
    every = callbacks_in(kwargs.get("callbacks") or (args[5] if len(args) > 5 else ()))
    for one in every:
        if hasattr(one, "_callbacks_of_fit"):  # Keras tells no callback of the others.
            one._callbacks_of_fit[:] = every
    if not _enter_job(model):
        return
    require_same_tables(model, "fit")
    if session.current().world.size == 1:
        return
    _refuse_swaps(list(every))
    if any(isinstance(one, version_of(model).keras.callbacks.BackupAndRestore) for one in every):
        raise ConfigError(
            "BackupAndRestore: all ranks would write one file, and none would save its gossip. "
            "Use hvd.callbacks.GossipCheckpoint(directory), which saves every rank's state."
        )


@diagnosing("whether all ranks have equally many batches")
def _report_length(callbacks: Any, *args: Any, **kwargs: Any) -> None:
    optimizer = _distributed_in(getattr(callbacks, "model", None))
    steps = (getattr(callbacks, "params", None) or {}).get("steps")
    if optimizer is not None and steps and hasattr(optimizer, "gossip"):
        begun = int(ops.convert_to_numpy(optimizer.iterations))
        report_length(training_of(optimizer.gossip), begun, int(steps))


@diagnosing("the order of the callbacks")
def _refuse_swaps(callbacks: list[Any]) -> None:
    """Refuse ``SwapEMAWeights`` where it and ``GossipCallback`` undo each other's changes.

    Keras calls all callbacks in the same order before and after a validation. So two callbacks that
    both change the weights and restore them would restore the wrong ones.

    Raises:
        ConfigError: says which order works.
    """
    swapping = getattr(keras.callbacks, "SwapEMAWeights", ())
    swaps = [i for i, c in enumerate(callbacks) if isinstance(c, swapping)]
    merges = [
        (i, c.restore)
        for i, c in enumerate(callbacks)
        if isinstance(getattr(c, "merge", None), int)
    ]
    if any(restore or place < swap for place, restore in merges for swap in swaps):
        raise ConfigError(
            "SwapEMAWeights and GossipCallback(merge=k) both change the weights for a validation. "
            "Put SwapEMAWeights first, and leave restore=False; or leave out merge, and fit "
            "merges before each validation."
        )
