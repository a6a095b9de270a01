"""Gives all machines the same weights before the first step, and never loses trained ones.

``attach`` makes the weights equal, as DDP's constructor does inside one machine. A script may have
loaded a checkpoint before, on some machines only. So the weights come from the machine whose
optimizer has taken the most steps. SGD without momentum shows none, and the step of a script is
known only when its loop begins. Until then every machine therefore keeps the tensors that the
broadcast has replaced.
"""

from __future__ import annotations

import socket
import weakref

import torch

from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.core.groups.torchrun import warn
from gossip_hvd.torch.core.model.broadcasting import broadcast_differing, digest_of, send_tensors
from gossip_hvd.torch.core.model.resuming import steps_of
from gossip_hvd.torch.core.operations.tensors import overwrite

ADVICE = (
    "Tell gossip_hvd where your loop begins, by `for step in gossip.steps(steps, start=…)`; then "
    "all machines get the state and the step of the furthest. Or copy the newest checkpoint to "
    "all machines."
)


_waiting: weakref.WeakSet[FirstWeights] = weakref.WeakSet()


def take_back_own_weights() -> None:
    """Undo the broadcasts of ``attach`` on this rank, whose machine turns out to be furthest."""
    for one in _waiting:
        one.take_back()


class FirstWeights:
    """The start of one optimizer's training on machines that meet by address.

    Only its model's ``check_start`` refers to it, so what it keeps is freed when training begins.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = weakref.ref(optimizer)
        self._replaced: list[tuple[torch.Tensor, torch.Tensor, int, str]] = []
        _waiting.add(self)

    def broadcast(self, model: torch.nn.Module) -> None:
        """Give all ranks the weights of the first that is furthest; all ranks must call."""
        steps = gather_values(session.current().world, self._steps, "attach")
        broadcast_differing(model.state_dict(), steps.index(max(steps)), send=self._send_and_keep)

    def _send_and_keep(self, tensors: list[torch.Tensor], root_rank: int) -> None:
        is_root = session.current().world.rank == root_rank
        before = [] if is_root else [tensor.detach().to("cpu", copy=True) for tensor in tensors]
        send_tensors(tensors, root_rank)
        self._replaced = [
            (tensor, own, tensor._version, digest_of(tensor))
            for tensor, own in zip(tensors, before, strict=False)
        ]

    @torch.no_grad()
    def take_back(self) -> None:
        """Undo the broadcast on this rank, except where the script has loaded weights since."""
        for tensor, own, version, received in self._replaced:
            if tensor._version == version and digest_of(tensor) == received:
                overwrite(tensor, own.to(tensor.device))
        self._replaced = []

    def require_same_step(self, round_number: int) -> None:
        """Compare the machines in the first step of a loop that has not said where it begins.

        Raises:
            ConfigError: on every rank, if one machine has resumed and another has not.
        """
        mine = self._steps, round_number, socket.gethostname()
        every = gather_values(session.current().world, mine, "the first step")
        (steps, rounds, host), (fewest, earliest, other) = max(every), min(every)
        if rounds != earliest or (steps and not fewest):
            at = f" at step {max(steps, rounds)}" if max(steps, rounds) > 1 else ""
            raise ConfigError(
                f"the machines begin at different steps: {host} has resumed{at}, "
                f"and {other} begins at step {max(fewest, earliest)}. Nothing has "
                f"been trained or saved yet. {ADVICE}"
            )
        if steps != fewest:
            warn(
                f"the optimizer on {host} has taken {steps} steps, and that on {other} {fewest}. "
                f"Unless a loss scaler has skipped some, one checkpoint is older. {ADVICE}"
            )

    @property
    def _steps(self) -> int:
        optimizer = self._optimizer()
        return 0 if optimizer is None else steps_of(optimizer)
