"""``DistributedOptimizer`` with the arguments of ``horovod.tensorflow``, in their order."""

from __future__ import annotations

from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras import optimizer as adapter


def DistributedOptimizer(  # noqa: N802 - Horovod's name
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
        process_set: Horovod's argument; only the set of all ranks is accepted.
        scale_local_gradients: Horovod's argument; without effect, because no gradient stays local.
        gossip: ``method`` and ``segments``, as for the Keras adapter; options of the exchange
            (``seed``, ``timing``, …) and of the method (``peers``, ``topology``, …).

    Returns:
        The same optimizer, which now has the attribute ``gossip``.

    Raises:
        ConfigError: for an optimizer of TensorFlow 1, and for an option that is unknown, cannot
            work here, or differs between ranks.
        ValueError: for arguments that Horovod refuses too.

    Example:
        >>> optimizer = hvd.DistributedOptimizer(tf.keras.optimizers.SGD(0.1), method="crossover")
        >>> weight = tf.Variable(3.0)
        >>> optimizer.apply([tf.constant(10.0)], [weight])
        >>> float(weight)  # the only rank: 3 - 0.1 * 10
        2.0
    """
    if isinstance(optimizer, tf.compat.v1.train.Optimizer):
        raise ConfigError(
            f"{type(optimizer).__name__} is an optimizer of TensorFlow 1: use one of "
            "keras.optimizers, or DistributedGradientTape."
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
        **gossip,
    )
