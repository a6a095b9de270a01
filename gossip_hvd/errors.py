"""All errors of this library; each says what happened, where, what was expected, what to do."""

from __future__ import annotations

import difflib
from collections.abc import Iterable


class GossipError(Exception):
    """Base class of all errors of this library.

    Catch it to catch any of them. Each error says what happened, where, and what to do.
    """


class ConfigError(GossipError, ValueError):
    """A setting, argument or environment variable that cannot work, or that differs between ranks.

    Raised by ``init``, ``DistributedOptimizer`` and other calls before anything is exchanged; if
    ranks differ, on every rank. Correct the value that the error names.
    """


class BrokenOffError(GossipError, RuntimeError):
    """A model whose last round failed half-way, in an error that the program has caught.

    Raised by every later call that would run a round of this model. Restore a checkpoint in a new
    job, or end this one.
    """


class PlanError(GossipError, RuntimeError):
    """A round that cannot be run: two nodes are in different rounds, or a value is too large.

    Raised during a round. Let all ranks take equally many steps and make the same calls in the same
    order. If the error names ``wire_dtype``, use ``"bfloat16"`` or None.
    """


class StallError(GossipError, TimeoutError):
    """A wait that took longer than its limit, or whose peer has left the job.

    Raised on the rank that waits; names rank, round, segment and peer. Look at the peer's output
    first. If it was only busy, raise ``GOSSIP_HVD_SHUTDOWN_TIMEOUT`` (seconds).
    """


class OrderError(GossipError, RuntimeError):
    """Ranks that wait for each other in different calls, so that none of these waits can end.

    Raised on the ranks that wait; names the calls. Let all ranks take the same steps and make the
    same calls in the same order. Often one rank has less data, or skips a step.
    """


class OperationError(GossipError, RuntimeError):
    """An operation of all ranks, such as an all-reduce, that cannot be carried out.

    Raised if ranks call it with different shapes, dtypes or arguments, or if a rank has left the
    job. Make the same call on every rank.
    """


class ProtocolError(GossipError, ValueError):
    """A message from another rank that cannot be read; names the rank.

    Raised by the rank that received it. Install the same version of this library on all ranks.
    """


class PeerLostError(GossipError, ConnectionError):
    """A transfer that MPI reports as failed: the peer has ended, or its link is broken.

    Raised on the rank that sends or receives. Look at the peer's output first, then at the network,
    and start the job again from its last checkpoint.
    """


class NodeLostError(GossipError, ConnectionError):
    """This node has been given up: the others train on without it, or it cannot reach them.

    Raised on its ranks with ``on_node_loss="continue"``; they end, and change nothing for the
    others. Look at the node's network, and whether one of its ranks was stopped.
    """


class NoJobError(NodeLostError):
    """The job that this node was to join has ended, or cannot be reached.

    Raised on the node's ranks, which end with exit code 69.
    """


class NotFiniteError(GossipError, ArithmeticError):
    """A NaN or an infinity in one node's values, which would spread to all nodes.

    Raised during a round with ``nan_policy="raise"``, the default; names the node. Look at its
    data, loss and learning rate. ``nan_policy="skip"`` keeps such values out of the exchange.
    """


class CheckpointError(GossipError, RuntimeError):
    """A checkpoint or a saved state that cannot be written, read or used.

    Raised on every rank, even if only one has failed; names the rank, the file and the reason. A
    failed ``save_checkpoint`` leaves older checkpoints as they were.
    """


class ModelsDifferError(GossipError, RuntimeError):
    """Machines that have merged their replicas end with different weights.

    The message names the tensors, and the machines that have changed them since the merge.
    """


class FailingAs:
    """Raises an ``OperationError`` as another kind of error, such as Horovod's."""

    def __init__(self, kind: type[Exception]) -> None:
        self._kind = kind

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if isinstance(error, OperationError):
            raise self._kind(str(error)) from error


failing_as = FailingAs
"""``with failing_as(HorovodInternalError): …``; a class, so that mypy knows it hides no error."""


def unknown(what: str, value: object, known: Iterable[str]) -> ConfigError:
    """A ``ConfigError`` for a name that does not exist; suggests the nearest one that does.

    Args:
        what: the kind of thing that was named, such as ``"method"``.
        value: what was given.
        known: the names that exist.
    """
    names = sorted(known)
    return ConfigError(
        f"unknown {what} {value!r}: known are {', '.join(names)}{nearest(value, names)}"
    )


def nearest(value: object, known: Iterable[str]) -> str:
    """The end of a sentence: a question with the nearest known name, or a full stop."""
    near = difflib.get_close_matches(str(value), sorted(known), n=1, cutoff=0.0)
    return f"; did you mean {near[0]!r}?" if near else "."
