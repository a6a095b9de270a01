"""``DistributedOptimizer`` with the arguments of ``horovod.tensorflow``, in their order."""

from __future__ import annotations

from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.adapter.options import (
    NanPolicy,
    RecipeName,
    Timing,
    WireDtype,
    specified,
    with_shared_options,
)
from gossip_hvd.adapter.subsets import may_hand_to_horovod, tell_of_handing_over
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Method
from gossip_hvd.tensorflow.keras import optimizer as adapter


@with_shared_options
def DistributedOptimizer(  # noqa: N802, D417 - Horovod's name; see the decorator
    optimizer: Any,
    name: str | None = None,
    use_locking: bool = False,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = horovod.Compression.none,
    sparse_as_dense: bool = False,
    backward_passes_per_step: int = 1,
    op: Any = horovod.Average,
    gradient_predivide_factor: float = 1.0,
    average_aggregated_gradients: bool = False,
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
    **gossip: Any,
) -> Any:
    """Make a Keras optimizer train together with all other ranks.

    It is ``gossip_hvd.tensorflow.keras.DistributedOptimizer`` with the order of arguments that
    ``horovod.tensorflow`` has.

    Args:
        optimizer: an optimizer of Keras 3 or Keras 2, or its name in the package ``keras``.
        name: a new name for the optimizer.
        use_locking: Horovod's argument; without effect.
        device_dense: Horovod's argument; without effect.
        device_sparse: Horovod's argument; without effect.
        compression: of gradients on the way: ``hvd.Compression.none`` (the default) or ``fp16``.
        sparse_as_dense: whether to average sparse gradients, of embeddings say, as dense ones.
        backward_passes_per_step: how many gradients are accumulated before an update, as with
            Keras's ``gradient_accumulation_steps``.
        op: ``hvd.Average`` (the default) or ``hvd.Sum``, over the ranks of a node.
        gradient_predivide_factor: a number f: gradients are divided by f before they are added, and
            the average is multiplied by f.
        average_aggregated_gradients: whether accumulated gradients are averaged; by default they
            are added.
        num_groups: in how many groups gradients are averaged, each as one operation; 0 leaves the
            choice to the library.
        groups: in place of ``num_groups``: a number, or lists of variables that form the groups.
        process_set: the ranks that train with it; by default all. With fewer, which needs Keras 2,
            the result is Horovod's own optimizer, which takes only Horovod's arguments.
        scale_local_gradients: whether the gradients of variables that are given to its
            ``register_local_var`` are divided by the number of ranks.
        segments: the parts of the model that have a peer each, as for the Keras adapter.
        method and the other shared options: see ``SHARED_OPTIONS`` in ``adapter/options.py``.
        gossip: the options of the method, such as ``peers``, ``topology`` and ``period``.

    Returns:
        The same optimizer, which now has the attribute ``gossip``. For one of TensorFlow 1 it is
        Horovod's own.

    Raises:
        ConfigError: for an option that is unknown, cannot work here, or differs between ranks, and
            for any with an optimizer of TensorFlow 1.
        ValueError: for arguments that Horovod refuses too.

    Example:
        >>> optimizer = hvd.DistributedOptimizer(tf.keras.optimizers.SGD(0.1), method="crossover")
        >>> weight = tf.Variable(3.0)
        >>> optimizer.apply([tf.constant(10.0)], [weight])
        >>> float(weight)  # the only rank: 3 - 0.1 * 10
        2.0
    """
    gossip |= specified(
        method=method,
        recipe=recipe,
        lr_correction=lr_correction,
        timing=timing,
        wire_dtype=wire_dtype,
        bits=bits,
        staleness=staleness,
        nan_policy=nan_policy,
        seed=seed,
    )
    if isinstance(optimizer, tf.compat.v1.train.Optimizer):
        cause = f"{type(optimizer).__name__} is an optimizer of TensorFlow 1"
        if not may_hand_to_horovod(gossip, segments):
            raise ConfigError(
                f"{cause}, which only Horovod serves, in scope 'world' and without a method. "
                "Use one of keras.optimizers, or DistributedGradientTape."
            )
        tell_of_handing_over(f"{cause}.")
        return horovod.DistributedOptimizer(
            *(optimizer, name, use_locking, device_dense, device_sparse, compression),
            *(sparse_as_dense, backward_passes_per_step, op, gradient_predivide_factor),
            *(average_aggregated_gradients, num_groups, groups),
            horovod.global_process_set if process_set is None else process_set,
            scale_local_gradients,
        )
    return adapter.DistributedOptimizer(
        optimizer,
        name,
        device_dense,
        device_sparse,
        compression,
        sparse_as_dense,
        gradient_predivide_factor,
        op,
        backward_passes_per_step,
        average_aggregated_gradients,
        num_groups,
        groups,
        process_set,
        scale_local_gradients,
        segments=segments,
        **gossip,
    )
