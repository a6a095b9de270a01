"""Variables on all ranks: one rank's values for all, the mean of all, and who trains them.

It serves Keras on every backend, so it does not import TensorFlow.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np

from gossip_hvd.adapter import buffers as rule
from gossip_hvd.adapter.checks.checks import drifted_in_one_node
from gossip_hvd.adapter.local_parameters import warn_of_local
from gossip_hvd.adapter.registry import Adapter, broadcasting, everywhere, running
from gossip_hvd.adapter.replaced_weights import note_replaced
from gossip_hvd.adapter.variables import comparison
from gossip_hvd.adapter.variables.front import VariablesGossip, front_of
from gossip_hvd.adapter.variables.training import backend_variable, trainings
from gossip_hvd.buffer.memory import aligned_bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import digest_of_array, find_differing, gather_values
from gossip_hvd.job.means import mean_over
from gossip_hvd.job.pipelining import Finish, transfer_in_batches
from gossip_hvd.tensorflow.buffers import buffers_among


def broadcast_variables(
    variables: Iterable[Any], root_rank: int, process_set: Any = None, inplace: bool = False
) -> None:
    """Overwrite variables with those of one rank; all ranks must call.

    Ranks compare hashes first, and a variable that is equal on all of them is not sent. Inside a
    ``tf.function`` the same happens whenever the graph comes to this call.

    Args:
        variables: Keras's or TensorFlow's, such as ``model.variables``; the same in the same order
            on all ranks. The state of random generators, as dropout has it, stays that of each
            rank.
        root_rank: the rank, among all ranks, whose values are kept.
        process_set: Horovod's argument; refused, because all ranks take part.
        inplace: Horovod's argument; without effect, variables are always overwritten.

    Raises:
        ConfigError: on every rank, if names, shapes, dtypes or ``root_rank`` differ between ranks.
            From within a graph TensorFlow raises an error of its own in its place.

    Example:
        >>> import keras
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> hvd.broadcast_variables(model.variables, root_rank=0)
    """
    refuse_process_set(process_set, "broadcast_variables")
    broadcast_with_state(variables, root_rank)


vars(broadcast_variables)["autograph_info__"] = None  # ``do_not_convert``, without TensorFlow


def broadcast_with_state(
    variables: Iterable[Any], root_rank: int, state: Sequence[Any] = ()
) -> None:
    """``broadcast_variables``; the names of those that are also in ``state`` are not compared."""
    variables = without_generators(without_tables(variables))
    action = partial(_broadcast_now, variables, root_rank, state)
    if (tf := sys.modules.get("tensorflow")) is not None and tf.inside_function():
        import_module("gossip_hvd.tensorflow.host_calls").call_with_variables(action, variables)
    else:
        action()


def _broadcast_now(variables: Sequence[Any], root_rank: int, state: Sequence[Any]) -> None:
    current = session.current()
    world = current.world
    require_same_variables("broadcast_variables", variables, state, root_rank=root_rank)

    def sent(adapter: Adapter) -> list[bool]:
        return [one for training in trainings([adapter]) for one in training.among(variables)]

    with broadcasting(world, "finish exchanges", root_rank, sent), current.collectives.steady():
        differing = copy_from_rank(variables, root_rank, "broadcast_variables")
        if not differing:  # A wrong root_rank is an error in any case.
            current.operations.compute("broadcast", "root_rank", [np.zeros(1)], root=root_rank)
    if differing:
        note_replaced(root_rank, partial(_digest_of, variables[differing[0]]))
    _renew_constants(variables)
    for training in trainings(running()):
        training.made_equal(variables)
    current.replicas.mark_equal()
    wait_for_receivers(world, "broadcast_variables")


def copy_from_rank(variables: Sequence[Any], root_rank: int, what: str) -> list[int]:
    """Overwrite those variables that differ between the ranks; all must call, with the same.

    Returns:
        Their positions.
    """
    current, digests, kinds, sizes = session.current(), [], [], []
    for variable in variables:
        values = np.asarray(_values(variable))
        digests.append(digest_of_array(values))
        kinds.append((values.dtype, values.shape))
        sizes.append(values.nbytes)
    differing = find_differing(current.world, digests, what)

    def send(batch: Sequence[int], number: int) -> Finish:
        is_root = current.world.rank == root_rank
        rooms = [] if is_root else [aligned_bytes(sizes[i]) for i in batch]
        data = rooms or [np.ravel(_values(variables[i])).view(np.uint8) for i in batch]
        shapes, name = [one.shape for one in data], f"{what}.{number}"
        handle = current.operations.submit("broadcast", name, data, shapes, rooms, root=root_rank)

        def assign_received() -> None:
            handle.wait()
            if not is_root:
                for i, room in zip(batch, rooms, strict=True):
                    dtype, shape = kinds[i]
                    _assign_sharing(variables[i], room.view(dtype).reshape(shape))

        return assign_received

    shown = "copying the variables that differ between the machines"
    transfer_in_batches(differing, [sizes[i] for i in differing], send, shown)
    return differing


def _digest_of(variable: Any) -> str:
    return digest_of_array(np.asarray(_values(variable)))


def _assign_sharing(variable: Any, values: Array) -> None:
    """Give a variable values that nobody else uses; TensorFlow would copy an array twice."""
    if _is_of_tensorflow(variable):
        values = import_module("gossip_hvd.tensorflow.variable_memory").tensor_sharing(values)
    variable.assign(values)


def average_variables(variables: Sequence[Any]) -> None:
    """Replace variables by their exact mean, in place; all ranks must call.

    If a distributed optimizer or tape trains one of the variables, every node counts equally,
    whatever its number of ranks. This also holds for variables that are not trained, such as the
    moving statistics of batch norm. Otherwise every rank counts equally.

    Variables that a plain optimizer trains, beside those of a distributed one, are local to their
    rank, like sharded embedding tables. They stay as they are, with a warning if they differ.
    Those of ``register_local_var`` and ``local_layers`` stay without a warning.

    A layer's non-trainable weights that are no running statistics, such as a codebook, get the
    values of rank 0, with a warning. To average them, give them without any trainable variable.
    If their shapes differ between ranks, each rank keeps those of that layer.

    Args:
        variables: Keras's or TensorFlow's, such as ``model.variables``; the same in the same order
            on all ranks. Other integers stay as they are.

    Raises:
        ConfigError: on every rank, if names, shapes or dtypes differ between ranks.

    Example:
        >>> import keras
        >>> weight = keras.Variable([1.0, 2.0])
        >>> hvd.average_variables([weight])
    """
    current = session.current()
    variables = _without_declared(without_tables(variables))
    given, buffers = variables, buffers_among(variables)
    variables = [v for i, v in enumerate(given) if i not in buffers]
    require_same_variables("average_variables", variables, **{"the buffers": sorted(buffers)})
    current.replicas.mark_handled()
    every = trainings(everywhere(current.world, "average_variables"))
    trainers = [one for one in every if any(map(one.trains, variables))]
    for training in trainers:
        front_of(training).average_parameters()
    if drifted_in_one_node(current, (one.checks for one in trainers), "average_variables"):
        for variable in variables:
            if any(training.trains(variable) for training in trainers):
                _average(variable, by_node=False)
        for training in trainers:
            training.made_equal(variables)
    rest = [v for v in variables if not any(training.trains(v) for training in trainers)]
    for variable in _without_local(rest) if trainers and rest else rest:
        _average(variable, by_node=bool(trainers))
    if buffers:
        _merge_buffers(given, buffers, by_node=bool(trainers))
    _renew_constants(variables)
    current.replicas.mark_equal()


def average_parameters(model: Any) -> None:
    """Replace a model's weights by their exact mean, in place; all ranks must call.

    This is ``average_variables(model.weights)``, under the name that it has for PyTorch.

    Args:
        model: a Keras model or layer, a ``tf.Module``, or a list of variables.

    Raises:
        ConfigError: on every rank, if names, shapes or dtypes differ between ranks.

    Example:
        >>> import keras
        >>> hvd.average_parameters(keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)]))
    """
    is_of_keras = hasattr(model, "get_weights")
    average_variables(model.weights if is_of_keras else getattr(model, "variables", model))


def _merge_buffers(variables: Sequence[Any], layers: Mapping[int, int], *, by_node: bool) -> None:
    """Apply the rule of ``adapter.buffers`` at the positions in ``layers``; all ranks must call."""
    current, call, mine = session.current(), "average_variables", {}
    for i, layer in layers.items():  # By position: Keras numbers the names of layers.
        values = np.asarray(_values(variables[i]))
        if values.dtype.kind not in "OSU":
            kind = f"{values.shape} {values.dtype}"
            mine[f"{i}"] = rule.Buffer(f"{layer}", kind, digest_of_array(values))
    differing, unlike = (
        [variables[int(i)] for i in s] for s in rule.differences(current, call, mine)
    )
    rule.warn_of_unlike(call, [*map(_path, unlike)])
    copying = any(getattr(v, "trainable", True) for v in variables)
    if copying and differing:
        current.collectives.from_rank_0(partial(copy_from_rank, differing, 0, call))
    for variable in () if copying else differing:
        _average(variable, by_node)
    floats = [_path(v) for v in differing if copying and "float" in dtype_name(v)]
    rule.warn_of_copied(call, floats, f"call hvd.{call} with them alone, before the merge")


LOCAL = "_gossip_hvd_local"
"""The attribute of a variable that a plain optimizer has stepped without a distributed tape."""


def mark_local(variables: Iterable[Any]) -> None:
    """Note that each rank trains these variables by itself."""
    for variable in variables:
        setattr(backend_variable(variable), LOCAL, True)


DECLARED = "_gossip_hvd_declared_local"
"""The attribute of a variable that the script has registered as local with an optimizer or tape."""


def declare_local(variable: Any) -> None:
    """Note that the script means each rank to have its own values of this variable."""
    setattr(backend_variable(variable), DECLARED, True)


def local_among(variables: Sequence[Any]) -> list[Any]:
    """Return those that this rank trains by itself; none unless the job trains others together."""
    every = trainings(running())
    others = [v for v in variables if not any(training.trains(v) for training in every)]
    marked = (v for v in others if any(hasattr(backend_variable(v), m) for m in (LOCAL, DECLARED)))
    return [v for v in marked if getattr(v, "trainable", True) and len(others) < len(variables)]


def _without_declared(variables: list[Any]) -> list[Any]:
    """Return the variables without the declared ones, unless there are no others."""
    shared = [v for v in variables if not hasattr(backend_variable(v), DECLARED)]
    return shared or variables


def _without_local(variables: Sequence[Any]) -> list[Any]:
    """The variables that no rank trains by itself; all ranks must call."""
    current = session.current()
    mine = [
        (i, _digest_of(v))
        for i, v in enumerate(variables)
        if hasattr(backend_variable(v), LOCAL) and getattr(v, "trainable", True)
    ]
    every = gather_values(current.world, mine, "average_variables")
    named = [{_path(variables[i]): found for i, found in one} for one in every]
    warn_of_local(current, "average_variables", named)
    local = {i for one in every for i, _ in one}
    return [v for i, v in enumerate(variables) if i not in local]


RENEW = "_gossip_hvd_renew"
"""The attribute of a variable that refers, weakly, to a method that makes constants of it."""


def _renew_constants(variables: Sequence[Any]) -> None:
    """Let layers that compute with constants make them of the variables' new values."""
    for variable in variables:
        if hasattr(variable, RENEW) and (renew := getattr(variable, RENEW)()) is not None:
            renew()


def _average(variable: Any, by_node: bool) -> None:
    """Replace a variable by its mean, in which all nodes or all ranks count equally.

    Integers stay as they are.
    """
    values = np.asarray(_values(variable))
    if values.dtype.kind not in "fc" and dtype_name(variable) != "bfloat16":
        return
    current = session.current()
    if current.world.uplinks:  # Sites count by their ranks.
        values = values.copy(order="C")
        current.world.uplinks.mean(values.reshape(-1), "average_variables")
        variable.assign(values)
        return
    weight = 1 / len(current.node_ranks) if by_node and not current.cluster.machines else 1.0
    mean = mean_over(current.world, values, "average_variables", weight)
    variable.assign(mean.astype(values.dtype))


def gossip_of(variables: Sequence[Any]) -> VariablesGossip:
    """Find the gossip that trains some variables.

    An optimizer has it as ``optimizer.gossip``. For a ``DistributedGradientTape`` this is the only
    way to get it, because scripts make a new tape in every step.

    Args:
        variables: the model's trainable variables, or some of them.

    Returns:
        The gossip, with its methods and counters: ``round``, ``consensus_distance()`` and others.

    Raises:
        ConfigError: if nothing trains these variables, or no step has been made yet.

    Example:
        >>> import keras
        >>> weight = keras.Variable([1.0, 2.0])
        >>> optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
        >>> optimizer.apply([keras.ops.ones(2)], [weight])
        >>> hvd.gossip_of([weight]) is optimizer.gossip
        True
    """
    for training in reversed(trainings(running())):
        if any(training.trains(v) for v in variables):
            return front_of(training)
    raise ConfigError(
        "no distributed optimizer or tape trains these variables; it learns of them in its first "
        "step."
    )


def average_existing(
    average: Callable[[Sequence[Any], Sequence[Any]], list[Any]],
    gradients: Sequence[Any],
    variables: Sequence[Any],
) -> list[Any]:
    """Average the gradients that exist; variables without one keep None.

    Args:
        average: averages gradients, given them and their variables.
        gradients: one for each variable, or None.
        variables: those that are trained.
    """
    existing = [i for i, gradient in enumerate(gradients) if gradient is not None]
    averaged = average([gradients[i] for i in existing], [variables[i] for i in existing])
    found = dict(zip(existing, averaged, strict=True))
    return [found.get(i) for i in range(len(gradients))]


def refuse_process_set(process_set: Any, what: str) -> None:
    """Refuse a process set where all ranks must take part; the others would wait for ever.

    Raises:
        ConfigError: says what to do instead.
    """
    if getattr(process_set, "process_set_id", 0):
        raise ConfigError(
            f"{what}: process_set={process_set}: here all ranks take part. Use Horovod's own "
            f"{what} for a process set, in scope 'world'."
        )


def require_same_variables(
    what: str, variables: Sequence[Any], unnamed: Sequence[Any] = (), **arguments: object
) -> None:
    """Refuse variables or arguments that differ between ranks; variables are matched by order.

    Raises:
        ConfigError: on every rank.
    """
    skipped = set(map(id, unnamed))
    names = ["state" if id(v) in skipped else _path(v) for v in variables]
    kinds = [(_shape_of(v), dtype_name(v)) for v in variables]
    comparison.require_same_variables(session.current().world, what, names, kinds, **arguments)


def wait_for_receivers(world: Any, what: str) -> None:
    """Wait until all ranks have what the root has sent.

    The root is done first. If it left the job at once, a rank that still receives would report
    that the root has left without sending.
    """
    world.barrier(what)


GENERATOR = "seed_generator_state"
"""The name of a variable in which Keras keeps the state of a random generator."""


def without_generators(variables: Iterable[Any]) -> list[Any]:
    """The variables without the states of random generators, which differ between ranks."""
    return [v for v in variables if not _path(v).endswith(GENERATOR)]


def without_tables(variables: Iterable[Any]) -> list[Any]:
    """The variables without the lookup tables that Keras 2 lists among a model's variables."""
    return [v for v in variables if not hasattr(v, "get_tensors")]


def _path(variable: Any) -> str:
    return str(getattr(variable, "path", None) or getattr(variable, "name", ""))


def _shape_of(variable: Any) -> tuple[int, ...]:
    """Return the shape of a variable's present values; TensorFlow's may leave theirs open."""
    if _is_of_tensorflow(variable) and not backend_variable(variable).shape.is_fully_defined():
        return np.shape(_values(variable))
    return tuple(variable.shape)


def _is_of_tensorflow(variable: Any) -> bool:
    return callable(getattr(backend_variable(variable), "value", None))


def _values(variable: Any) -> Any:
    """A variable's values on the host, whichever framework it belongs to; not to be written to."""
    if _is_of_tensorflow(variable):
        # ``numpy`` copies, but NumPy cannot take scalars of all dtypes by itself.
        tensor = backend_variable(variable).value()
        return np.asarray(tensor) if tensor.shape.rank else tensor.numpy()
    numpy = getattr(variable, "numpy", None)
    return numpy() if numpy is not None else variable


def dtype_name(variable: Any) -> str:
    """The name of a variable's dtype, whichever framework it belongs to."""
    return str(getattr(variable.dtype, "name", variable.dtype))


def assign(variables: Sequence[Any], values: Iterable[Any]) -> None:
    """Give each variable its values."""
    for variable, one in zip(variables, values, strict=True):
        variable.assign(one)
