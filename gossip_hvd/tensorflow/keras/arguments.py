"""The arguments of ``DistributedOptimizer``: checked, and handed to Keras or to the gossip."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

import keras

from gossip_hvd import messages
from gossip_hvd.adapter.optimizer_facts import OptimizerFacts
from gossip_hvd.adapter.options import require_reducible
from gossip_hvd.adapter.variables.framework import Framework, NodeAverage
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods import Method
from gossip_hvd.methods.support import why_no_keras_sgd
from gossip_hvd.tensorflow.keras.nesting import nested, rate_of
from gossip_hvd.tensorflow.keras.versions import (
    BUFFERS,
    CLIPS_EACH_PASS,
    MULTI,
    unscaled,
    version_of,
)


def node_average(
    framework: Framework,
    *,
    compression: Any,
    op: Any,
    predivide: float,
    sparse_as_dense: bool,
    groups: Any,
    passes: int = 1,
    average_passes: bool = False,
    process_set: Any = None,
) -> NodeAverage:
    """Check Horovod's arguments, and say with them how to average gradients over a node.

    Raises:
        ConfigError: for a value that cannot work here.
        ValueError: for a value that Horovod refuses too.
    """
    hvd = framework.hvd
    op = hvd.Average if op is None else op
    if process_set not in (None, hvd.global_process_set):
        raise ConfigError(
            "process_set: this optimizer trains with all ranks. For some of them, give the set to "
            "a DistributedGradientTape; init(node_size=…) chooses the nodes of gossip."
        )
    require_reducible(hvd, op, predivide, passes)
    if not isinstance(groups, int):
        groups = tuple(tuple(framework.key(v) for v in group) for group in groups)
        flat = [key for group in groups for key in group]
        if len(flat) != len(set(flat)):
            raise ValueError("A variable can only appear once in groups.")
    elif groups < 0:
        raise ValueError("groups should be a non-negative integer or a list of lists.")
    return NodeAverage(
        compression=hvd.Compression.none if compression is None else compression,
        op=op,
        predivide=predivide,
        sparse_as_dense=sparse_as_dense,
        groups=groups,
        # Keras averages accumulated gradients; Horovod adds them, unless it is told to average.
        factor=1.0 if average_passes else float(passes),
    )


def require_eager_tensorflow(optimizer: Any) -> None:
    """Refuse an optimizer of Keras 2 on another backend, and in TensorFlow 1's graph mode.

    Raises:
        ConfigError: says what to do.
    """
    if not version_of(optimizer).tensorflow_only:
        return
    if keras.backend.backend() != "tensorflow":
        raise ConfigError(
            f"{type(optimizer).__name__} is an optimizer of Keras 2 (tf_keras), and Keras 3 runs "
            f"on {keras.backend.backend()} in this process: set KERAS_BACKEND=tensorflow."
        )
    if not import_module("tensorflow").compat.v1.executing_eagerly_outside_functions():
        raise ConfigError(
            "DistributedOptimizer does not work in TensorFlow 1's graph mode: remove "
            "disable_eager_execution(), disable_v2_behavior() and sessions from the program."
        )


def refuse_distribution() -> None:
    """Refuse a ``keras.distribution`` over several processes; within one it changes no step.

    Raises:
        ConfigError: says what to do.
    """
    package = getattr(keras, "distribution", None)  # Keras 2 has none.
    distribution = package.distribution() if package else None
    if getattr(distribution, "_is_multi_process", False):
        raise ConfigError(
            f"keras.distribution: {type(distribution).__name__} distributes this training over "
            "several processes, and so would gossip_hvd. Use one of them: start one rank for each "
            "GPU, and leave keras.distribution.set_distribution out."
        )


def accumulate(optimizer: Any, passes: int) -> None:
    """Let Keras 3 accumulate the gradients of several passes before an update.

    Raises:
        ConfigError: if the optimizer has another number already, or was built without one.
    """
    if passes == 1 or not version_of(optimizer).accumulates:
        return
    if isinstance(optimizer, MULTI):
        raise ConfigError(
            f"backward_passes_per_step={passes}: a MultiOptimizer does not accumulate; give its "
            "optimizers gradient_accumulation_steps."
        )
    # A wrapper with a step of its own passes every gradient on; the optimizer inside accumulates.
    wrapper, *inner = nested(optimizer)
    if len(inner) > 1 and not isinstance(wrapper, keras.optimizers.LossScaleOptimizer):
        raise ConfigError(
            f"backward_passes_per_step={passes}: {type(wrapper).__name__} holds several "
            "optimizers; give them gradient_accumulation_steps."
        )
    if inner and _has_own_step(wrapper):
        accumulate(inner[0], passes)
        return
    steps = optimizer.gradient_accumulation_steps
    if steps not in (None, passes):
        raise ConfigError(
            f"backward_passes_per_step={passes} beside gradient_accumulation_steps={steps}: they "
            "mean the same; give one of them."
        )
    if steps is None and optimizer.built:
        raise ConfigError(
            f"backward_passes_per_step={passes}: this optimizer has been built already. Wrap it "
            f"before its first use, or make it with gradient_accumulation_steps={passes}."
        )
    optimizer.gradient_accumulation_steps = passes


def _has_own_step(optimizer: Any) -> bool:
    """Whether the optimizer's class replaces Keras's ``apply`` or ``apply_gradients``."""
    kind, base = getattr(optimizer, "_original_class", type(optimizer)), keras.optimizers.Optimizer
    return kind.apply is not base.apply or kind.apply_gradients is not base.apply_gradients


def passes_of(optimizer: Any) -> int:
    """The backward passes for one average and one round.

    A step of the optimizer's own may decide by every gradient, so it needs each of them averaged.
    So does clipping before Keras 3.5, which clips every gradient before it is accumulated.
    """
    passes: int | None = optimizer.gradient_accumulation_steps
    clips = optimizer.clipnorm or optimizer.global_clipnorm or optimizer.clipvalue
    sees_each = _has_own_step(optimizer) or (clips and CLIPS_EACH_PASS)
    return passes if passes and not sees_each else 1


def warn_of_rounds_without_update(optimizer: Any) -> None:
    """Say so if the accumulation of gradients saves no exchange."""
    if not version_of(optimizer).accumulates:
        return
    passes = max(one.gradient_accumulation_steps or 1 for one in nested(optimizer))
    current = session.current()
    if passes > passes_of(optimizer) and len(current.cluster.nodes) > 1:
        messages.warn(
            "rounds without update",
            f"{type(optimizer).__name__} sees every gradient before it is accumulated, so each "
            f"update costs {passes} averages and rounds in place of one.",
            where="rank_0",
        )


def history_of(
    optimizer: Any, framework: Framework, variables: Sequence[Any]
) -> dict[str, dict[object, Any]]:
    """The optimizer's buffers, such as momenta, by slot and by the variable's key."""
    found: dict[str, dict[object, Any]] = {}
    for slot in BUFFERS:
        buffers = version_of(optimizer).buffers(unscaled(optimizer), slot, variables)
        pairs = zip(variables, buffers, strict=False)
        found[slot] = {framework.key(v): held for v, held in pairs if held is not None}
    return found


def fitted(method: Method, optimizer: Any, facts: OptimizerFacts) -> Method:
    """The method, adapted to this optimizer.

    Raises:
        ConfigError: if the method needs a momentum or a learning rate that this optimizer does not
            have in the same form.
    """
    inner = unscaled(optimizer)
    made = facts.fit_method(method)
    if facts.rule == "SGD" and (reason := why_no_keras_sgd(made)):
        raise ConfigError(reason)
    if made.needs_rate and isinstance(inner, MULTI):
        raise ConfigError(
            f"method {made.name!r} needs the learning rate, and a MultiOptimizer has several."
        )
    if made.needs_rate and rate_of(optimizer) is None:
        raise ConfigError(
            f"method {made.name!r} needs the learning rate, and this {type(inner).__name__} has "
            "none, or several. Use a method that does not, such as 'crossover' or 'allreduce'."
        )
    return made
