"""``DistributedOptimizer`` with the arguments of ``horovod.tensorflow``, in their order."""

from __future__ import annotations

from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.adapter.options import NanPolicy, RecipeName, Timing, WireDtype
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Method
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
        process_set: Horovod's argument; only the set of all ranks is accepted.
        scale_local_gradients: Horovod's argument; without effect, because no gradient stays local.
        method: how nodes train together: a name or an object from ``gossip_hvd.methods``. By
            default ``GOSSIP_HVD_METHOD``, else ``"crossover"``.
        segments: the parts of the model that have a peer each, as for the Keras adapter.
        recipe: by default ``GOSSIP_HVD_RECIPE``. ``"auto"`` measures the link, and chooses
            ``timing`` and ``wire_dtype`` for ``method`` unless they are given. The others are
            tested combinations, in place of ``method``. ``"accurate"`` is an all-reduce of
            gradients quantized to 7 bits, so all nodes keep equal weights. With
            ``timing="delayed"``, also if ``"auto"`` chooses that, it sends 4 bits instead of 7.
            ``"decentralized"`` is gossip with three peers in 4 bits, after 25 steps of all-reduce.
            ``"sparse"`` sends 250 times fewer bytes, or as its option ``compression_ratio`` says.
        lr_correction: True gives the steps the length that they have under Horovod. With Adam,
            other normalizing optimizers or clipping, gossip shortens them by up to √nodes; the job
            measures that factor, and multiplies the learning rate by it during each step. By
            default ``GOSSIP_HVD_LR_CORRECTION``, else off with a warning, which False silences.
        timing: when nodes communicate. ``"backward"``, the default, overlaps communication with
            the backward pass. ``"blocking"`` (``"atc"``) communicates after it. ``"delayed"``
            (``"awc"``) overlaps communication with the next step, and mixes one step late.
            ``"auto"`` measures the first steps and chooses.
        wire_dtype: quantization of the weights that gossip sends: ``"int8"``, ``"int6"``,
            ``"int4"``, ``"bfloat16"``, ``"float16"``, or ``"auto"`` to measure and choose. By
            default they travel as they are. ``"int4+int8"`` is for weights and optimizer state.
        bits: bit width of a quantized all-reduce, such as ``recipe="accurate"``: 2 to 8.
        staleness: with ``timing="delayed"``, how many steps an exchange may be late before a step
            waits for it; by default 0. It helps against stragglers, and nodes mix more slowly.
        nan_policy: for a NaN or an infinity in a node's weights: ``"raise"`` (the default) ends
            the job, ``"skip"`` leaves that part out of the exchange, ``"ignore"`` sends it.
        seed: of the random peers and rounding. By default ``GOSSIP_HVD_SEED``, else 0.
        gossip: options of the method, such as ``peers``, ``topology`` and ``period``, and of
            the transport: ``chunk_bytes``, ``asks`` and ``progress``.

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
        method=method,
        segments=segments,
        recipe=recipe,
        lr_correction=lr_correction,
        timing=timing,
        wire_dtype=wire_dtype,
        bits=bits,
        staleness=staleness,
        nan_policy=nan_policy,
        seed=seed,
        **gossip,
    )
