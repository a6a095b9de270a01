"""``DistributedOptimizer`` for Keras: the optimizer's class changes, the object stays the same.

So it keeps its state, its variables and its place in a model. A saved model names the original
class, so it loads without this library. The step itself is in ``distributed``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from importlib import import_module
from typing import Any

import keras

from gossip_hvd.adapter.effects import names_given
from gossip_hvd.adapter.options import (
    NanPolicy,
    RecipeName,
    Timing,
    WireDtype,
    choose,
    specified,
    with_shared_options,
)
from gossip_hvd.adapter.subsets import require_plain_horovod
from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.adapter.variables.training import Wrapping
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.first_lines import Start
from gossip_hvd.methods import Method
from gossip_hvd.tensorflow.keras.arguments import (
    accumulate,
    fitted,
    node_average,
    require_eager_tensorflow,
    warn_of_rounds_without_update,
)
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.distributed import (
    Distributed,
    distribute,
    make_ordinary,
    wrapping_of,
)
from gossip_hvd.tensorflow.keras.examination import examine
from gossip_hvd.tensorflow.keras.local_variables import weights_of
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.saved_arguments import texts_of
from gossip_hvd.tensorflow.keras.versions import MULTI, version_of
from gossip_hvd.tensorflow.keras.watching import watch


@with_shared_options
def DistributedOptimizer(  # noqa: N802, D417 - Horovod's name; see the decorator
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = None,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: Any = None,
    backward_passes_per_step: int = 1,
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
    **options: Any,
) -> Any:
    """Make a Keras optimizer train together with all other ranks.

    Gradients are averaged over the ranks of a node, and weights are exchanged between nodes after
    the update.

    By default, segments follow the variables' paths: ``conv2_block1_1_conv/kernel`` is in
    ``conv2_block1``, and a layer outside a numbered block is a segment of its own.

    Args:
        optimizer: an optimizer of Keras 3 or Keras 2, or its name in the package ``keras``.
        name: a new name for the optimizer.
        device_dense: Horovod's argument; without effect.
        device_sparse: Horovod's argument; without effect.
        compression: of gradients on the way: ``hvd.Compression.none`` (the default) or ``fp16``.
        sparse_as_dense: whether to average sparse gradients, of embeddings say, as dense ones.
        gradient_predivide_factor: a number f: gradients are divided by f before they are added, and
            the average is multiplied by f.
        op: ``hvd.Average`` (the default) or ``hvd.Sum``, as over all ranks.
        backward_passes_per_step: how many gradients are accumulated before an update, as with
            Keras's ``gradient_accumulation_steps``.
        average_aggregated_gradients: whether accumulated gradients are averaged; by default they
            are added.
        num_groups: in how many groups gradients are averaged, each as one operation; 0 leaves the
            choice to the library.
        groups: in place of ``num_groups``: a number, or lists of variables that form the groups.
        process_set: the ranks that train with it; by default all. With fewer, which needs Keras 2,
            the result is Horovod's own optimizer, which takes only Horovod's arguments.
        scale_local_gradients: whether the gradients of variables that are given to its
            ``register_local_var`` are divided by the number of ranks.
        segments: the parts of the model that are exchanged with different nodes: ``"blocks"`` for
            the model's own blocks, ``"one"`` for the whole model, a number of equally large parts,
            a function from a variable's path to the name of its segment, or a dict from names of
            segments to lists of paths.
        method and the other shared options: see ``SHARED_OPTIONS`` in ``adapter/options.py``.
        options: those of the method, such as ``peers``, ``topology`` and ``period``.

    Returns:
        The same optimizer, which now has the attribute ``gossip``. Under Keras 3's policy
        ``mixed_float16`` it is inside a ``LossScaleOptimizer``, where ``model.compile`` would put
        it too, so that gradients are averaged before they are checked for infinities.
        An optimizer that was wrapped before gives a new one without state, as in Horovod.

    Raises:
        ConfigError: for an option that is unknown, cannot work here, or differs between ranks.
        ValueError: for arguments that Horovod refuses too.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(1e-3), timing="delayed")
        >>> model.compile(optimizer=optimizer, loss="mse")
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), verbose=0)
        >>> optimizer.gossip.method.name
        'crossover'
    """
    backend = framework()
    session.current()  # It raises outside of a job.
    require_eager_tensorflow(optimizer)
    watch()
    optimizer = version_of(optimizer).keras.optimizers.get(optimizer)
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
    arguments = {
        "compression": compression,
        "op": op,
        "sparse_as_dense": sparse_as_dense,
        "gradient_predivide_factor": gradient_predivide_factor,
        "backward_passes_per_step": backward_passes_per_step,
        "average_aggregated_gradients": average_aggregated_gradients,
        "num_groups": num_groups,
        "groups": groups,
    }
    devices = {"device_dense": device_dense, "device_sparse": device_sparse}
    is_for_all = process_set in (None, backend.hvd.global_process_set)
    if not is_for_all and version_of(optimizer).major == 2:  # Under Keras 3 it averages nothing.
        require_plain_horovod(options | specified(method=method), segments)
        arguments |= {"process_set": process_set, "scale_local_gradients": scale_local_gradients}
        given = specified(**arguments, **devices)
        return import_module("horovod.tensorflow.keras").DistributedOptimizer(
            optimizer, name, **given
        )
    optimizer = _new_if_wrapped(optimizer)
    _make_ordinary(optimizer)
    wrapping, start = _wrapping(optimizer, method, segments, options, arguments, process_set)
    wrapping = replace(wrapping, ignored=names_given(**devices))
    if name is not None:
        version_of(optimizer).rename(optimizer, name)
    return _enter_job(optimizer, wrapping, start, scale_local_gradients)


def _wrapping(
    optimizer: Any,
    method: str | Method | None,
    segments: Segments,
    options: dict[str, Any],
    horovods: Mapping[str, Any],
    process_set: Any,
) -> tuple[Wrapping, Start]:
    """Validate the arguments; Horovod's concern the node, ours what happens between nodes."""
    passes, groups = horovods["backward_passes_per_step"], horovods["groups"]
    how = node_average(
        framework(),
        compression=horovods["compression"],
        op=horovods["op"],
        predivide=horovods["gradient_predivide_factor"],
        sparse_as_dense=horovods["sparse_as_dense"],
        groups=horovods["num_groups"] if groups is None else groups,
        passes=passes,
        average_passes=horovods["average_aggregated_gradients"],
        process_set=process_set,
    )
    named = {"method": method, "segments": None if segments is BLOCKS else segments}
    texts = texts_of({**named, **options, **horovods})
    chosen, engine, start = choose(method, options, segments=segments)
    facts = examine(optimizer, chosen, engine)
    chosen = fitted(chosen, optimizer, facts)
    engine = facts.fit_options(engine, chosen)
    return Wrapping(chosen, engine, segments, how, passes, (), texts, facts), start


def _enter_job(optimizer: Any, wrapping: Wrapping, start: Start, scales_local: bool) -> Any:
    """Return the optimizer with this wrapping, once it has met those of the other ranks."""
    accumulate(optimizer, wrapping.passes)
    if version_of(optimizer).compile_wraps_scaler and not isinstance(optimizer, MULTI):
        optimizer = _with_loss_scaling(optimizer)
    distribute(optimizer, wrapping)
    optimizer._local.scales = scales_local
    optimizer.enter_job()
    start.announce(len(session.current().cluster.nodes))
    warn_of_rounds_without_update(optimizer)
    return optimizer


def PartialDistributedOptimizer(  # noqa: N802 - Horovod's name
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = None,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: Any = None,
    groups: Any = None,
    process_set: Any = None,
    local_layers: Any = None,
    scale_local_gradients: bool = True,
    **options: Any,
) -> Any:
    """Make a ``DistributedOptimizer`` under which each rank trains some layers by itself.

    Args:
        optimizer: see ``DistributedOptimizer``.
        name: likewise.
        device_dense: likewise.
        device_sparse: likewise.
        compression: likewise.
        sparse_as_dense: likewise.
        gradient_predivide_factor: likewise.
        op: likewise.
        groups: likewise.
        process_set: likewise.
        local_layers: a built layer, or several, whose gradients are not averaged.
        scale_local_gradients: whether these gradients are divided by the number of ranks.
        options: the other arguments of ``DistributedOptimizer``.

    Returns:
        The result of ``DistributedOptimizer``.

    Raises:
        ConfigError: for local layers in a job that may gossip.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), *map(keras.layers.Dense, (3, 2))])
        >>> model.compile(hvd.PartialDistributedOptimizer("sgd", local_layers=model.layers[0]))
    """
    local = weights_of(local_layers)
    first = optimizer, name, device_dense, device_sparse, compression, sparse_as_dense
    options |= {"groups": groups, "process_set": process_set}
    options["scale_local_gradients"] = scale_local_gradients
    made = DistributedOptimizer(*first, gradient_predivide_factor, op, **options)
    for variable in local:
        made.register_local_var(variable)
    return made


def _with_loss_scaling(optimizer: Any) -> Any:
    """The optimizer of Keras 3 as ``compile`` would use it under the global policy."""
    scaler, policy = keras.optimizers.LossScaleOptimizer, keras.mixed_precision.global_policy()
    wanted = policy.name == "mixed_float16" and not isinstance(optimizer, scaler)
    return scaler(optimizer) if wanted else optimizer


def _in_this_job(optimizer: Any) -> bool:
    """Whether an optimizer exchanges weights in the running job."""
    gossip = getattr(optimizer, "__dict__", {}).get("gossip")
    return gossip is not None and training_of(gossip).model.session is session.current()


def _new_if_wrapped(optimizer: Any) -> Any:
    """A new optimizer with the same configuration, if this one is in use; else this one.

    Horovod leaves its argument alone, so a script may wrap it again for each ``compile``.
    """
    scaler = getattr(optimizer, "_gossip_hvd_held_by", lambda: None)()
    used = next(filter(_in_this_job, (optimizer, scaler)), None)
    if used is None:
        return optimizer
    kind = vars(type(optimizer)).get("_original_class", type(optimizer))
    new = kind.from_config(optimizer.get_config())
    passes = wrapping.passes if (wrapping := wrapping_of(used)) else 1
    for one in nested(new):  # Undo ``accumulate``: the new call has its own argument.
        if getattr(one, "gradient_accumulation_steps", None) == passes:
            one.gradient_accumulation_steps = None
    return new


def _make_ordinary(optimizer: Any) -> None:
    """Let copies that have not trained, and optimizers of an ended job, forget their arguments.

    Raises:
        ConfigError: if an optimizer inside it takes part in this job.
    """
    for one in nested(optimizer):
        if not isinstance(one, Distributed):
            continue
        if _in_this_job(one):
            raise ConfigError(
                f"the inner {type(one).__name__} is distributed already: wrap it once."
            )
        make_ordinary(one)
