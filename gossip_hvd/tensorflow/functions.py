"""Python objects on all ranks, and waiting for all ranks; the same under every Keras backend."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, TypeVar

import cloudpickle  # type: ignore[import-untyped]  # Horovod needs it too
import numpy as np
from horovod.common.exceptions import HorovodInternalError

from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.errors import failing_as
from gossip_hvd.job import session as job
from gossip_hvd.tensorflow.joining import follow_until_all_join
from gossip_hvd.tensorflow.traced_lines import count_script_call
from gossip_hvd.tensorflow.variables import refuse_process_set, wait_for_receivers

T = TypeVar("T")


def __getattr__(name: str) -> Any:
    """Horovod has ``broadcast_variables`` here; ours needs TensorFlow, and this module does not."""
    if name == "broadcast_variables":
        return sys.modules["gossip_hvd.tensorflow"].broadcast_variables
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def broadcast_object(
    obj: T,
    root_rank: int = 0,
    session: Any = None,
    name: str | None = None,
    process_set: Any = None,
) -> T:
    """Send one rank's object to all ranks; all ranks must call.

    Objects are pickled, and unpickling can run code: trust the ranks of your job.

    Args:
        obj: anything that can be pickled; only that of ``root_rank`` is used.
        root_rank: the rank, among all ranks, whose object is sent.
        session: Horovod's argument, for TensorFlow 1; without effect.
        name: Horovod's argument; without effect.
        process_set: Horovod's argument; refused, because all ranks take part.

    Returns:
        The object of ``root_rank``: itself there, a copy on the other ranks.

    Raises:
        ConfigError: for a process set.

    Example:
        >>> settings = hvd.broadcast_object({"seed": 7}, root_rank=0)
        >>> settings["seed"]
        7
    """
    refuse_process_set(process_set, "broadcast_object")
    current = job.current()
    world, is_root = current.world, False

    def broadcast() -> list[bytes]:
        nonlocal is_root
        with current.collectives.steady():
            is_root = world.rank == root_rank
            data = cloudpickle.dumps(obj) if is_root else b""
            length = np.array([len(data)], np.int64)
            world.broadcast(length.view(np.uint8), root_rank, "broadcast_object")
            buffer = np.frombuffer(data.ljust(int(length[0]), b"\0"), np.uint8).copy()
            world.broadcast(buffer, root_rank, "broadcast_object")
        wait_for_receivers(world, "broadcast_object")
        return [buffer.tobytes()]

    current.service(ScriptCalls).count()
    (sent,) = current.collectives.exchange_objects("broadcast_object", broadcast)
    received: T = cloudpickle.loads(sent)
    return obj if is_root else received


def broadcast_object_fn(
    root_rank: int = 0, session: Any = None, name: str | None = None, process_set: Any = None
) -> Callable[[Any], Any]:
    """Make a function that broadcasts objects from one rank, as Horovod's estimators use it.

    Args:
        root_rank: the rank, among all ranks, whose objects are sent.
        session: Horovod's argument, for TensorFlow 1; without effect.
        name: Horovod's argument; without effect.
        process_set: Horovod's argument; refused when the function is called.

    Returns:
        A function of one argument, which does what ``broadcast_object`` does.

    Example:
        >>> broadcast = hvd.broadcast_object_fn(root_rank=0)
        >>> broadcast("the object of rank 0")
        'the object of rank 0'
    """
    return lambda obj: broadcast_object(obj, root_rank, process_set=process_set)


def allgather_object(
    obj: T, session: Any = None, name: str | None = None, process_set: Any = None
) -> list[T]:
    """Collect one object from every rank; all ranks must call, and all get the list.

    Objects are pickled, and unpickling can run code: trust the ranks of your job.

    Args:
        obj: this rank's object; anything that can be pickled.
        session: Horovod's argument, for TensorFlow 1; without effect.
        name: Horovod's argument; without effect.
        process_set: Horovod's argument; refused, because all ranks take part.

    Returns:
        A list with the objects of all ranks, in the order of ranks.

    Raises:
        ConfigError: for a process set.

    Example:
        >>> scores = hvd.allgather_object({"rank": hvd.rank(), "score": 0.5})
        >>> scores[0]
        {'rank': 0, 'score': 0.5}
    """
    refuse_process_set(process_set, "allgather_object")
    current, what = job.current(), "allgather_object"
    current.service(ScriptCalls).count()
    gathered = current.collectives.exchange_objects(
        what, lambda: current.world.allgather(cloudpickle.dumps(obj), what)
    )
    return [cloudpickle.loads(data) for data in gathered]


def barrier(process_set: Any = None) -> None:
    """Wait until every rank has called ``barrier`` or ``join``.

    Args:
        process_set: Horovod's argument; refused, because all ranks take part.

    Raises:
        ConfigError: for a process set.
        HorovodInternalError: if a rank ends, or calls another operation instead.

    Example:
        >>> hvd.barrier()
    """
    refuse_process_set(process_set, "barrier")
    count_script_call()

    def wait(**_: bool) -> int:
        return len(job.current().operations.submit("barrier", None).wait())

    with failing_as(HorovodInternalError):
        _now_or_in_graph(wait)


def join(device: int = -1) -> int:
    """Say that this rank has no more data, and wait until all ranks have said so.

    Until then the operations of the other ranks, such as ``allreduce``, count zeros for this one,
    and it repeats their steps of an optimizer or a tape with gradients of zero. After an
    all-reduce, and on a single node, all ranks then get the variables of the rank that called last.
    With a tape these do not include the optimizer's.

    Args:
        device: Horovod's argument; without effect.

    Returns:
        The rank that called last.

    Raises:
        HorovodInternalError: if one of the ranks can no longer call.
        ConfigError: as soon as another rank makes a step that this one cannot repeat, such as that
            of a tape that gossips between nodes of several ranks.

    Example:
        >>> last = hvd.join()
        >>> 0 <= last < hvd.size()
        True
    """
    with failing_as(HorovodInternalError):
        last: int = _now_or_in_graph(follow_until_all_join)
    return last


def _now_or_in_graph(action: Callable[..., int]) -> Any:
    """Call a function that waits for all ranks; while a graph is traced, make it a part of that."""
    tf = sys.modules.get("tensorflow")
    if tf is None or not tf.inside_function():
        return action(in_graph=False)
    with tf.device("/cpu:0"):
        result = tf.numpy_function(lambda: np.int32(action(in_graph=True)), [], tf.int32)
    return tf.ensure_shape(result, [])


for _function in (barrier, join):
    vars(_function)["autograph_info__"] = None  # ``do_not_convert``, without importing TensorFlow
