"""Operations on the ranks of all machines, where ``torch.distributed`` knows only one machine.

They survive the loss of a machine. Each makes all machines wait for each other, so use them for
metrics and decisions, not in every step.
"""

from __future__ import annotations

from typing import Any, Literal, TypeVar

import numpy as np
import torch

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.anywhere.ddp.job import rank, size
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.errors import ConfigError, OperationError, unknown
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer
from gossip_hvd.job.context import Session
from gossip_hvd.job.means import mean_over
from gossip_hvd.job.ranks import note_question
from gossip_hvd.job.rendezvous import wait_for_all
from gossip_hvd.torch.core.model.saved import FORMAT
from gossip_hvd.torch.core.operations.tensors import overwrite

T = TypeVar("T")

OPERATIONS = ("sum", "mean", "min", "max")


@torch.no_grad()
def all_reduce(value: Any, op: Literal["sum", "mean", "min", "max"] = "sum") -> Any:
    """Reduce a tensor or a number over the ranks of all machines; all ranks must call.

    Args:
        value: a real tensor, which is overwritten, or a Python number.
        op: ``"sum"``, ``"mean"``, ``"min"`` or ``"max"``. A mean divides by the ranks that took
            part, also if a machine is lost meanwhile.

    Returns:
        The tensor itself, or the resulting number.

    Raises:
        ConfigError: for another operation, a complex tensor, or the mean of a tensor of integers.
    """
    if op not in OPERATIONS:
        raise unknown("op", op, OPERATIONS)
    is_tensor = isinstance(value, torch.Tensor)
    own = value.detach().cpu() if is_tensor else torch.from_numpy(np.array(value))
    if own.is_complex() or (is_tensor and op == "mean" and not own.is_floating_point()):
        raise ConfigError(f"all_reduce cannot take the {op} of a tensor of {own.dtype}.")
    wide = torch.float64 if own.is_floating_point() else torch.int64
    values, current = own.to(wide, copy=True).contiguous().numpy(), _job()

    def reduce() -> list[bytes]:
        if op == "mean":
            return [mean_over(current.world, values, "all_reduce").tobytes()]
        current.world.reduce(values, op.upper(), "all_reduce")
        return [values.tobytes()]

    if op == "mean":
        values = values.astype(np.float64, copy=False)
    current.service(ScriptCalls).count()
    (data,) = current.collectives.exchange_objects("ddp.all_reduce", reduce)
    values = np.frombuffer(bytearray(data), values.dtype).reshape(values.shape)
    if not is_tensor:
        return values.tolist()
    overwrite(value, torch.from_numpy(values).to(value.dtype).to(value.device))
    return value


@torch.no_grad()
def broadcast(value: T, root_rank: int | None = None) -> T:
    """Return one rank's value on the ranks of all machines; all ranks must call.

    Args:
        value: a tensor, which is overwritten, or anything that a checkpoint can hold: numbers,
            strings, tensors and containers of these. Nothing is pickled.
        root_rank: the ``ddp.rank()`` of the sender. By default the job's main process sends.

    Raises:
        OperationError: if no rank has the number ``root_rank``, as after the loss of a machine.
    """
    current, received = _job(), list[Any]()
    serializer = StateSerializer(FORMAT, lambda: value, received.append, "broadcast")

    def send(ranks: Gatherer) -> bytes:
        is_root = ranks.rank == 0 if root_rank is None else rank() == root_rank
        mine = serializer.serialize({}, None)[0] if is_root else b""
        return b"".join(ranks.allgather(mine, "broadcast"))

    current.service(ScriptCalls).count()
    (data,) = current.collectives.exchange_objects(
        "ddp.broadcast", lambda: [current.collectives.with_same_ranks(send)]
    )
    if not data:
        raise OperationError(
            f"broadcast: none of the {size()} ranks that take part has the number {root_rank}. Its "
            "machine may be lost. Leave root_rank out, so that the main process sends."
        )
    serializer.load(data)
    result: T = received[0]
    if isinstance(value, torch.Tensor) and isinstance(result, torch.Tensor):
        if value.shape != result.shape:
            raise OperationError(
                f"broadcast: the sender's tensor has the shape {tuple(result.shape)}, and this "
                f"rank's has {tuple(value.shape)}."
            )
        overwrite(value, result.to(value.device))
        return value
    return result


def barrier() -> None:
    """Wait for the ranks of all machines, for at most ``GOSSIP_HVD_SHUTDOWN_TIMEOUT`` seconds."""
    _job().service(ScriptCalls).count()
    wait_for_all("barrier")


def is_main_process() -> bool:
    """Return whether this is the one rank of the job that should log and upload.

    It is the first rank of the machine that has been in the job for longest. If that machine is
    lost, the role passes to a survivor, so ask each time instead of keeping the answer.
    """
    rank()
    note_question("is_main")
    return bool(session.number("is_main"))


def _job() -> Session:
    """Return the session, once no peer waits for a round of this rank."""
    rank()
    current = session.current()
    run_all_pending()
    return current
