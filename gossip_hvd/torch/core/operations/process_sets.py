"""Process sets: some ranks that communicate among themselves.

This library's operations know every set that was made from ranks. Horovod knows it too in scope
``world``, if it was given to ``init``, or if Horovod was started with dynamic process sets.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable, Sequence
from typing import Any

import horovod.torch as horovod
from horovod.common import process_sets as horovods

from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.errors import ConfigError, OperationError
from gossip_hvd.job import session
from gossip_hvd.job.context import Session

WORLD = 0

NOT_HOROVODS = 1 << 16
"""In scope ``world``, the first ``process_set_id`` of the sets that Horovod does not know."""


class _Numbers(dict[tuple[int, ...], int]):
    """By its ranks, the number by which this library's operations know a process set."""


class ProcessSet(horovods.ProcessSet):  # type: ignore[misc]
    """Some ranks that communicate among themselves; pass it as ``process_set`` to operations.

    Register it with ``init(process_sets=[…])`` or ``add_process_set`` before you use it. Its
    ranks may be on any nodes, and ``HOROVOD_DYNAMIC_PROCESS_SETS`` is not needed.

    Args:
        ranks_or_comm: a list of world ranks; in scope ``world`` also an mpi4py communicator.

    Example:
        >>> first_two = hvd.ProcessSet([0, 1])
        >>> first_two.ranks, first_two.included()
        ([0, 1], True)
    """

    def size(self) -> int | None:
        """The number of its ranks; None before it is registered."""
        return None if self.process_set_id is None else len(_ranks(self))

    def rank(self) -> int | None:
        """This rank's position in it; None before it is registered.

        Raises:
            ValueError: if this rank is not in it.
        """
        if self.process_set_id is None:
            return None
        ranks, me = _ranks(self), session.current().world.rank
        if me not in ranks:
            raise ValueError("Process is not part of provided process set.")
        return ranks.index(me)

    def included(self) -> bool | None:
        """Whether this rank is in it; None if its ranks are not yet known."""
        if self.ranks is None:
            return None
        return session.current().world.rank in _ranks(self)


class NodeProcessSet(ProcessSet):
    """The ranks of this rank's node; operations on it are Horovod's in both scopes.

    Args:
        ranks: world ranks.
        set_of_horovod: Horovod's process set of the same ranks.
    """

    def __init__(self, ranks: Iterable[int], set_of_horovod: Any) -> None:
        super().__init__(list(ranks))
        self.set_of_horovod, self.process_set_id = set_of_horovod, set_of_horovod.process_set_id


global_process_set = ProcessSet([])
global_process_set.process_set_id = WORLD


def _ranks(process_set: Any) -> list[int]:
    if process_set is global_process_set:
        return list(range(session.current().world.size))
    return list(process_set.ranks)


def is_world(process_set: Any) -> bool:
    """Whether a process set has all ranks: None, ours or Horovod's global one."""
    return process_set is None or process_set in (global_process_set, horovod.global_process_set)


def count_if_world(process_set: Any) -> None:
    """Count a wait for all ranks among the script's calls; other sets do not count."""
    if is_world(process_set) and session.is_initialized():
        session.current().service(ScriptCalls).count()


def horovod_set(current: Session, process_set: Any) -> Any:
    """Return Horovod's process set of the same ranks; None if Horovod has none."""
    if isinstance(process_set, NodeProcessSet):
        return process_set.set_of_horovod
    if current.scope == "node":
        return None
    if process_set is global_process_set or is_world(process_set):
        return horovod.global_process_set
    return process_set if _registered(process_set) < NOT_HOROVODS else None


def known_to_horovod(process_set: Any) -> Any:
    """Return Horovod's set of some ranks in scope ``world``, also on a rank that is not in it.

    Raises:
        ConfigError: if Horovod has no such set.
    """
    if isinstance(process_set, NodeProcessSet):
        return process_set.set_of_horovod
    if process_set.process_set_id is None or process_set.process_set_id >= NOT_HOROVODS:
        raise ConfigError(
            f"process_set: Horovod does not know the ranks {process_set.ranks} as a set. Pass it "
            "to init(process_sets=[…]), or pass process_sets='dynamic' before add_process_set."
        )
    return process_set


def has_own_operations(process_set: Any) -> bool:
    """Return whether this library's operations know a process set; equal on all its ranks."""
    current = session.current()
    if isinstance(process_set, NodeProcessSet):
        return current.scope == "world" and current.roster.stays_alone
    return is_world(process_set) or tuple(process_set.ranks) in current.service(_Numbers)


def number_of(process_set: Any) -> int:
    """The number by which this library's operations know a process set.

    Raises:
        ValueError: for a set that is not registered, or that this rank is not in.
    """
    if is_world(process_set) or isinstance(process_set, NodeProcessSet):
        return WORLD  # A node has operations of this library only if it is the world.
    _registered(process_set)
    return session.current().service(_Numbers)[tuple(process_set.ranks)]


def _registered(process_set: Any) -> int:
    """Return the ``process_set_id`` of a set that this rank may use; else raise ValueError."""
    number: int | None = process_set.process_set_id
    if number is None:
        raise ValueError(
            f"{process_set} has not been registered: pass it to init(process_sets=…) or "
            "add_process_set on all ranks."
        )
    if session.current().world.rank not in process_set.ranks:
        raise ValueError(f"Process is not part of provided process set: {process_set}.")
    return number


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Register a new process set; all ranks must call this, in the same order.

    Args:
        process_set: a ``ProcessSet`` or a list of world ranks.

    Returns:
        The process set, ready for use.

    Raises:
        ValueError: if a set of the same ranks exists, or a rank does not exist.
        NotImplementedError: for a set that was made from an MPI communicator.

    Example:
        >>> if hvd.size() > 1:  # a set of all ranks exists already
        ...     even = hvd.add_process_set(range(0, hvd.size(), 2))
        ...     if even.included():
        ...         hvd.allreduce(torch.ones(2), process_set=even)
    """
    current = session.current()
    if not isinstance(process_set, horovods.ProcessSet):
        process_set = ProcessSet(process_set)
    if process_set.ranks is None:
        raise NotImplementedError(
            "Dynamically adding process sets defined by an MPI communicator is not implemented. "
            "Please build the process set via a list of ranks."
        )
    number = _add_own(process_set)
    if current.scope == "node":
        process_set.process_set_id = number
    elif (node := _node_set(process_set)) is not None:
        process_set.process_set_id = node.process_set_id
    elif _is_dynamic():
        horovod.add_process_set(process_set)
    else:
        process_set.process_set_id = NOT_HOROVODS + number
    return process_set


def _add_own(process_set: Any) -> int:
    """Make a set known to this library's operations, and return its number; all must call."""
    current, ranks = session.current(), tuple(process_set.ranks)
    is_distinct = 0 < len(set(ranks)) == len(ranks)
    if not (is_distinct and 0 <= ranks[0] <= ranks[-1] < current.world.size):
        raise ValueError(f"process set {list(ranks)}: expected different ranks of the world.")
    if len(ranks) == current.world.size:
        raise ValueError(f"Attempted to add a duplicate process set: {process_set}")
    try:
        number = int(current.operations.submit("add_process_set", None, ranks=ranks).wait()[0][0])
    except OperationError as error:
        raise ValueError(str(error)) from error
    current.service(_Numbers)[ranks] = number
    # In a later job its number would be that of another set.
    unregister = functools.partial(setattr, process_set, "process_set_id", None)
    current.closers[f"process set {ranks}"] = unregister
    return number


def _is_dynamic() -> bool:
    """Return whether Horovod can add and remove sets, which costs a collective in each cycle."""
    return os.environ.get("HOROVOD_DYNAMIC_PROCESS_SETS", "0") not in ("", "0")


def remove_process_set(process_set: ProcessSet) -> bool:
    """Remove a process set that ``add_process_set`` has registered; all ranks must call this.

    Args:
        process_set: the set to remove.

    Returns:
        False if it was not registered, or cannot be removed.

    Example:
        >>> hvd.remove_process_set(hvd.global_process_set)  # this one always stays
        False
    """
    current, number = session.current(), process_set.process_set_id
    if not number or isinstance(process_set, NodeProcessSet):
        return False
    if (own := current.service(_Numbers).pop(tuple(process_set.ranks), None)) is not None:
        current.operations.submit("remove_process_set", None, process_set=own).wait()
    if current.scope == "world" and _is_dynamic() and _node_set(process_set) is None:
        return bool(horovod.remove_process_set(process_set))
    process_set.process_set_id = None
    return True


def _node_set(process_set: Any) -> Any:
    """Horovod's set of the same ranks, if they are a node: Horovod accepts no second one."""
    return session.current().node_sets["torch"].get(tuple(process_set.ranks or ()))


def register(process_sets: Any) -> None:
    """Register the ``process_sets`` of ``init`` with this library's operations.

    Raises:
        ConfigError: for anything but process sets of ranks, or ``"dynamic"``.
    """
    if process_sets is None or process_sets == "dynamic":
        return
    if session.current().scope == "world":  # Horovod has them already.
        for one in process_sets:
            if one.mpi_comm is None and one.process_set_id:
                _add_own(one)
        return
    for one in process_sets:
        if not isinstance(one, horovods.ProcessSet) or one.ranks is None:
            raise ConfigError(
                f"process_sets: expected ProcessSet objects made from lists of ranks, found "
                f"{one!r}. Sets made from MPI communicators need horovod_scope='world'."
            )
        add_process_set(one)


def node_process_set() -> NodeProcessSet | None:
    """Return the process set of this rank's node: the ranks that average their gradients.

    Returns:
        The process set; None if the node has one rank only. Do not pass None to an operation: it
        stands for all ranks there.

    Example:
        >>> node = hvd.node_process_set()
        >>> own = torch.tensor(2.0)
        >>> own if node is None else hvd.allreduce(own, process_set=node)
        tensor(2.)
    """
    current = session.current()
    set_of_horovod = current.process_sets["torch"]
    if set_of_horovod is None:
        return None
    return NodeProcessSet(current.node_ranks, set_of_horovod)
