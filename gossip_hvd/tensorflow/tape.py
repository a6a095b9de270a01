"""``DistributedGradientTape``: gradients averaged over the node, weights mixed before the update.

A tape sees the gradients but not the update, so the weights are mixed between the two. With the
gradient d, the learning rate γ and the mixing matrix W:

    x_i ← Σ_j W_ij x_j − γ d(x_i)

With ``DistributedOptimizer`` the weights are mixed after the update instead. Use one of the two.

Reference: D-PSGD, algorithm 1 of Lian et al., "Can decentralized algorithms outperform centralized
algorithms?", 2017.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.adapter.effects import names_given
from gossip_hvd.adapter.option_facts import facts_of
from gossip_hvd.adapter.options import (
    NanPolicy,
    RecipeName,
    Timing,
    WireDtype,
    choose,
    specified,
    with_shared_options,
)
from gossip_hvd.adapter.subsets import is_switched_off, may_hand_to_horovod, require_plain_horovod
from gossip_hvd.adapter.variables.training import VariablesTraining, Wrapping
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.first_lines import Start
from gossip_hvd.methods import Method
from gossip_hvd.methods.support import why_no_tape
from gossip_hvd.tensorflow.announcing import announce
from gossip_hvd.tensorflow.framework import TensorFlow
from gossip_hvd.tensorflow.host_calls import must_stay_in_graph, refuse_strategy_and_xla
from gossip_hvd.tensorflow.keras.arguments import node_average
from gossip_hvd.tensorflow.keras.checked_steps import taped
from gossip_hvd.tensorflow.keras.local_variables import LocalVariables, weights_of
from gossip_hvd.tensorflow.keras.names import blocks_of, earlier_blocks_of, name_of
from gossip_hvd.tensorflow.keras.unaveraged import mark_averaged
from gossip_hvd.tensorflow.operations.allreduce import allreduce
from gossip_hvd.tensorflow.variable_memory import native
from gossip_hvd.tensorflow.variables import average_existing


@with_shared_options
def DistributedGradientTape(  # noqa: N802, D417 - Horovod's name; see the decorator
    gradtape: tf.GradientTape,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = horovod.Compression.none,
    sparse_as_dense: bool = False,
    op: Any = horovod.Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    process_set: Any = None,
    scale_local_gradients: bool = True,
    *,
    method: str | Method | None = None,
    segments: Segments = BLOCKS,
    recipe: RecipeName | None = None,
    lr_correction: bool | None = None,
    timing: Timing | None = None,
    wire_dtype: WireDtype | None = None,
    bits: int | None = None,
    staleness: int | None = None,
    nan_policy: NanPolicy | None = None,
    seed: int | None = None,
    **options: Any,
) -> tf.GradientTape:
    """Make a tape's ``gradient`` train together with all other ranks.

    ``tape.gradient`` then averages gradients over the ranks of a node, and mixes the weights with
    other nodes before it returns. The gossip belongs to the variables and goes on from tape to
    tape, since scripts make a new tape in every step. ``lr_correction`` needs an optimizer of Keras
    to take the steps.

    Args:
        gradtape: a ``tf.GradientTape`` that has recorded the loss.
        device_dense: Horovod's argument; without effect.
        device_sparse: Horovod's argument; without effect.
        compression: of gradients on the way: ``hvd.Compression.none`` (the default) or ``fp16``.
        sparse_as_dense: whether to average sparse gradients, of embeddings say, as dense ones.
        op: ``hvd.Average`` (the default) or ``hvd.Sum``, as over all ranks. With
            ``hvd.Adasum`` and none of this library's options, the result is Horovod's own tape.
        gradient_predivide_factor: a number f: gradients are divided by f before they are added, and
            the average is multiplied by f.
        num_groups: in how many groups gradients are averaged, each as one operation; 0 leaves the
            choice to the library.
        groups: in place of ``num_groups``: a number, or lists of variables that form the groups.
        process_set: the ranks that train these variables; by default all. With fewer, the result
            is Horovod's own tape, which takes only Horovod's arguments.
        scale_local_gradients: whether the gradients of variables that are given to its
            ``register_local_source`` are divided by the number of ranks.
        segments: the parts of the model that are exchanged with different nodes: ``"blocks"`` for
            the model's own blocks, ``"one"`` for the whole model, a number of equally large parts,
            a function from a variable's path to the name of its segment, or a dict from names of
            segments to lists of paths.
        method and the other shared options: see ``SHARED_OPTIONS`` in ``adapter/options.py``.
        options: those of the method, such as ``peers``, ``topology`` and ``period``.

    Returns:
        The same tape; for some of the ranks a new one, as under Horovod.

    Raises:
        ConfigError: for an option that is unknown, cannot work here, or differs between ranks, and
            for a method that needs to know more than gradients.
        ValueError: for arguments that Horovod refuses too.

    Example:
        >>> weight = tf.Variable(3.0)
        >>> with tf.GradientTape() as tape:
        ...     loss = weight**2
        >>> tape = hvd.DistributedGradientTape(tape)
        >>> float(tape.gradient(loss, weight))
        6.0
    """
    options |= specified(
        recipe=recipe,
        lr_correction=lr_correction,
        timing=timing,
        wire_dtype=wire_dtype,
        bits=bits,
        staleness=staleness,
        nan_policy=nan_policy,
        seed=seed,
    )
    ours = options | specified(method=method)
    process_set = horovod.global_process_set if process_set is None else process_set
    if process_set != horovod.global_process_set or _is_left_to_horovod(op, ours, segments):
        require_plain_horovod(ours, segments)
        if isinstance(groups, list):
            groups = [[*map(native, group)] for group in groups]
        first = gradtape, device_dense, device_sparse, compression, sparse_as_dense, op
        last = gradient_predivide_factor, num_groups, groups, process_set, scale_local_gradients
        return _taking_keras_variables(horovod.DistributedGradientTape(*first, *last))
    how = node_average(
        TensorFlow(),
        compression=compression,
        op=op,
        predivide=gradient_predivide_factor,
        sparse_as_dense=sparse_as_dense,
        groups=num_groups if groups is None else groups,
    )
    chosen, engine, start = choose(method, options, segments=segments)
    if reason := why_no_tape(chosen):
        raise ConfigError(reason)
    gradtape.__class__ = _distributed(type(gradtape))  # type: ignore[arg-type]
    ignored = names_given(device_dense=device_dense, device_sparse=device_sparse)
    gradtape._wrapping = Wrapping(chosen, engine, segments, how, ignored=ignored)
    gradtape._start, gradtape._local = start, LocalVariables(scales=scale_local_gradients)
    gradtape._averages_tensors = is_switched_off(ours, segments)
    gradtape.process_set, gradtape.scale_local_gradients = process_set, scale_local_gradients
    return gradtape


def PartialDistributedGradientTape(  # noqa: N802 - Horovod's name
    gradtape: tf.GradientTape,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = horovod.Compression.none,
    sparse_as_dense: bool = False,
    op: Any = horovod.Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    process_set: Any = None,
    local_layers: Any = None,
    scale_local_gradients: bool = True,
    **options: Any,
) -> tf.GradientTape:
    """Make a ``DistributedGradientTape`` that leaves the gradients of some layers to each rank.

    Args:
        gradtape: see ``DistributedGradientTape``.
        device_dense: likewise.
        device_sparse: likewise.
        compression: likewise.
        sparse_as_dense: likewise.
        op: likewise.
        gradient_predivide_factor: likewise.
        num_groups: likewise.
        groups: likewise.
        process_set: likewise.
        local_layers: a built layer, or several, whose gradients are not averaged.
        scale_local_gradients: whether these gradients are divided by the number of ranks.
        options: the other arguments of ``DistributedGradientTape``.

    Returns:
        The result of ``DistributedGradientTape``.

    Example:
        >>> layer = tf.keras.layers.Dense(1)
        >>> with tf.GradientTape() as tape:
        ...     loss = tf.reduce_sum(layer(tf.ones((3, 2))))
        >>> tape = hvd.PartialDistributedGradientTape(tape, local_layers=layer)
        >>> tape.gradient(loss, layer.bias).numpy().tolist()
        [3.0]
    """
    local = weights_of(local_layers)
    first = gradtape, device_dense, device_sparse, compression, sparse_as_dense, op
    last = gradient_predivide_factor, num_groups, groups, process_set, scale_local_gradients
    tape = DistributedGradientTape(*first, *last, **options)
    for variable in local:
        tape.register_local_source(native(variable))
    return tape


def _is_left_to_horovod(op: Any, options: dict[str, Any], segments: Segments) -> bool:
    """Return whether a tape over all ranks is Horovod's own, since ours would refuse it."""
    if op == horovod.Adasum:
        return may_hand_to_horovod(options, segments)
    is_in_session = not tf.compat.v1.executing_eagerly_outside_functions()
    is_refused = is_in_session or must_stay_in_graph() or tf.distribute.has_strategy()
    return is_refused and is_switched_off(options, segments)


def _taking_keras_variables(tape: Any) -> Any:
    """Return Horovod's tape, which by itself knows only the variables of TensorFlow."""
    own = tape.gradient

    def gradient(target: Any, sources: Any, *args: Any, **kwargs: Any) -> Any:
        flat = [native(one) if _is_variable(one) else one for one in tf.nest.flatten(sources)]
        if tape.process_set is horovod.global_process_set:
            mark_averaged(filter(_is_variable, flat))
        return tf.nest.pack_sequence_as(sources, own(target, flat, *args, **kwargs))

    tape.gradient = gradient
    return tape


class _Distributed:
    """Methods that replace those of a tape; a distributed tape's class inherits from this first."""

    _wrapping: Wrapping
    _start: Start
    _local: LocalVariables
    _plain = _averages_tensors = False

    @tf.autograph.experimental.do_not_convert  # type: ignore[untyped-decorator]
    def gradient(self, target: Any, sources: Any, *args: Any, **kwargs: Any) -> Any:
        """Compute gradients, average those of variables, and mix the variables with other nodes.

        Gradients of tensors, such as an input, are this rank's own, except under the baseline.
        """
        kwargs.pop("use_generic_names", None)  # Horovod's; our names are equal on all ranks.
        flat_sources = tf.nest.flatten(sources, expand_composites=False)
        places = [i for i, source in enumerate(flat_sources) if _is_variable(source)]
        if places and not self._plain:
            refuse_strategy_and_xla()
        gradients = super().gradient(target, sources, *args, **kwargs)  # type: ignore[misc]
        if self._plain or not (places or self._averages_tensors):
            return gradients
        flat, how = tf.nest.flatten(gradients, expand_composites=False), self._wrapping.how

        def average(own: list[Any], variables: list[Any]) -> list[Any]:
            training = _training_of(variables, self._wrapping, self._start)
            return average_and_exchange(training, own, variables)

        given = [flat[i] for i in places], [flat_sources[i] for i in places]
        found = dict(zip(places, self._local.averaged(average, *given), strict=True))
        for i, gradient in enumerate(flat):
            is_open = i not in found and gradient is not None
            if self._averages_tensors and is_open:
                found[i] = allreduce(gradient, compression=how.compression, op=how.op)
        return tf.nest.pack_sequence_as(sources, [found.get(i, g) for i, g in enumerate(flat)])

    def get_local_and_global_gradients(self, target: Any, sources: Any, *a: Any, **k: Any) -> Any:
        """Return two lists of sources with their gradients: the local ones, and the others."""
        found: dict[bool, list[Any]] = {True: [], False: []}
        for source, gradient in zip(sources, self.gradient(target, sources, *a, **k), strict=True):
            found[_is_variable(source) and source in self._local].append((source, gradient))
        return found[True], found[False]

    def register_local_source(self, source: Any) -> None:
        """Leave the gradient of this variable to each rank."""
        if _is_variable(source):
            self._local.add(source)

    def jacobian(self, *args: Any, **kwargs: Any) -> Any:
        """TensorFlow's method, of this rank alone; it calls ``gradient`` many times."""
        with _without_averaging(self):
            return super().jacobian(*args, **kwargs)  # type: ignore[misc]

    def batch_jacobian(self, *args: Any, **kwargs: Any) -> Any:
        """TensorFlow's method, of this rank alone; it calls ``gradient`` many times."""
        with _without_averaging(self):
            return super().batch_jacobian(*args, **kwargs)  # type: ignore[misc]


def average_and_exchange(
    training: VariablesTraining, gradients: list[Any], variables: list[Any]
) -> list[Any]:
    """Return the averaged gradients of a tape, and run their round."""
    announce(training, gradients, variables)
    filled, _ = training.filled(gradients, variables)
    averaged = average_existing(training.average, filled, variables)
    taped(training, averaged, variables)
    with tf.control_dependencies(_results_of_the_node(training, averaged)):
        training.exchange()
    return averaged


def _results_of_the_node(training: VariablesTraining, averaged: list[Any]) -> list[Any]:
    """The tensors of a graph for which the round must wait, though it does not read them.

    A round blocks one of TensorFlow's threads, and the operations that are queued for this thread.
    If an all-reduce were among them, another rank that waits for it would never begin its round.
    A round that has begun during backward must not hold up the rest of backward either.
    """
    if (training.how.process_set is None and not training.overlap) or tf.executing_eagerly():
        return []
    return [t for t in tf.nest.flatten(averaged, expand_composites=True) if t is not None]


@contextmanager
def _without_averaging(tape: Any) -> Iterator[None]:
    """Let ``tape.gradient`` return this rank's own gradients."""
    tape._plain = True
    try:
        yield
    finally:
        tape._plain = False


def _is_variable(source: Any) -> bool:
    """Whether it is a variable, of TensorFlow or Keras, and not a tensor."""
    return isinstance(source, tf.Variable) or isinstance(
        getattr(source, "value", None), tf.Variable
    )


_trainings: dict[tuple[object, ...], tuple[VariablesTraining, dict[str, str]]] = {}
"""The gossip of each list of variables, and the arguments of its first tape."""


def _training_of(variables: list[Any], wrapping: Wrapping, start: Start) -> VariablesTraining:
    """The gossip of these variables; made when the first tape computes their gradients.

    Raises:
        ConfigError: if a later tape with a method has other arguments.
    """
    current, keys = session.current(), tuple(map(TensorFlow().key, variables))
    asked = {
        "method": f"{wrapping.method}",
        **facts_of(wrapping.options),
        "gradient reduction": f"{wrapping.how}",
        "segments": "a function" if callable(wrapping.segments) else f"{wrapping.segments}",
    }
    if wrapping.options.limit:  # No round outlasts its step, so tapes need not be alike.
        keys += (asked["gradient reduction"],)
    for key in [k for k, (g, _) in _trainings.items() if g.model.session is not current]:
        del _trainings[key]
    if keys not in _trainings:
        start.announce(len(current.cluster.nodes))
        training = VariablesTraining(current, TensorFlow(), wrapping, owner="tape")
        _trainings[keys] = training, asked
        training.begin([(name_of(v), v) for v in variables], blocks_of, earlier=earlier_blocks_of)
    training, before = _trainings[keys]
    for what, value in asked.items():
        if value != before[what]:
            raise ConfigError(
                "DistributedGradientTape: the first tape for these variables had another "
                f"{what.removeprefix('the ')}: {before[what]}, now {value}. Give every tape the "
                "same arguments."
            )
    return training


@cache
def _distributed(base: type) -> type:
    """The class of a distributed tape whose class was ``base``."""
    return type(base.__name__, (_Distributed, base), {"__module__": base.__module__})
