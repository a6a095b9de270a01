"""Gives all machines the same weights before the first step, and never loses trained ones.

``attach`` makes the weights equal, as DDP's constructor does inside one machine. A script may have
loaded a checkpoint before, on some machines only. So the weights come from the machine whose
optimizer has taken the most steps. SGD without momentum shows none, and the step of a script is
known only when its loop begins. Until then every machine therefore keeps the tensors that the
broadcast has replaced. So does the script's own ``gossip.broadcast_parameters``.
"""

from __future__ import annotations

import io
import shutil
import tempfile
import weakref
from collections import Counter
from contextlib import suppress
from typing import IO

import torch

from gossip_hvd.adapter.furthest import compare_progress
from gossip_hvd.adapter.replaced_weights import (
    kept_weights,
    warn_of_older_optimizer,
    warn_of_replaced,
)
from gossip_hvd.buffer.pieces import PIECE
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.model.broadcasting import broadcast_differing, send_tensors
from gossip_hvd.torch.core.model.loaded_weights import find_loaded, writes_of
from gossip_hvd.torch.core.model.resuming import steps_of
from gossip_hvd.torch.core.operations.digests import digest_of
from gossip_hvd.torch.core.operations.pieces import bytes_of, pieces, size_of, write_bytes

ADVICE = (
    "Tell gossip_hvd where your loop begins, by `for step in gossip.steps(steps, start=…)`; then "
    "all machines get the state and the step of the furthest. Or copy the newest checkpoint to "
    "all machines."
)


class _KeptValues:
    """The values that tensors had before a broadcast; large ones wait in a temporary file."""

    def __init__(self, tensors: list[torch.Tensor]) -> None:
        self._tensors = tensors
        self._received: list[tuple[int, str]] = []
        self._file = _room_for(sum(map(size_of, tensors)))
        weakref.finalize(self, self._file.close)
        for tensor in tensors:
            for piece in pieces(tensor):
                self._file.write(bytes_of(piece).cpu().numpy().data)

    def note_received(self) -> None:
        self._received = [(tensor._version, digest_of(tensor)) for tensor in self._tensors]

    @torch.no_grad()
    def write_back(self) -> None:
        """Restore the tensors that still have what the broadcast has given them."""
        start = 0
        for tensor, received in zip(self._tensors, self._received, strict=True):
            self._file.seek(start)
            start += size_of(tensor)
            if (tensor._version, digest_of(tensor)) == received:
                for piece in pieces(tensor):
                    data = bytearray(self._file.read(size_of(piece)))
                    write_bytes(piece, torch.frombuffer(data, dtype=torch.uint8))


def _room_for(nbytes: int) -> IO[bytes]:
    """Return a temporary file, or one in memory if it is small or the disk lacks the room."""
    with suppress(OSError):
        if PIECE < nbytes < shutil.disk_usage(tempfile.gettempdir()).free // 2:
            return tempfile.TemporaryFile()
    return io.BytesIO()


class FirstWeights:
    """The start of one optimizer's training on machines that meet by address.

    Only its model's ``check_start`` refers to it, so what it keeps is freed when training begins.

    Args:
        optimizer: the one that is attached.
        wrappers: the number of its model's ``DistributedDataParallel`` wrappers.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, wrappers: int) -> None:
        self._optimizer, self._wrappers = weakref.ref(optimizer), wrappers
        self._replaced: list[_KeptValues] = []
        self._writes_by_broadcasts: Counter[int] = Counter()  # by the index of a parameter
        self._replacing_root: int | None = None
        self._discarded = ""  # says whose loaded weights a broadcast has replaced
        kept_weights.add(self)

    def broadcast(self, model: torch.nn.Module, root_rank: int = 0) -> None:
        """Give all ranks the root's weights, or those of one that is further; all must call."""
        standings = compare_progress(session.current().world, [self._steps], "attach")
        if root_rank in standings.behind:
            root_rank = standings.furthest
        before = self._writes_by_script
        loaded = find_loaded(session.current().world, before, root_rank, self._wrappers)
        if broadcast_differing(model.state_dict(), root_rank, send=self._send_and_keep):
            self._replacing_root, self._discarded = root_rank, self._discarded or loaded
        for i, (then, now) in enumerate(zip(before, self._writes_by_script, strict=True)):
            self._writes_by_broadcasts[i] += now - then

    def _send_and_keep(self, tensors: list[torch.Tensor], root_rank: int) -> None:
        is_root = session.current().world.rank == root_rank
        kept = None if is_root else _KeptValues(tensors)
        send_tensors(tensors, root_rank)
        if kept is not None:
            kept.note_received()
            self._replaced.append(kept)

    def take_back(self) -> None:
        """Undo the broadcasts on this rank, except where the script has loaded weights since."""
        while self._replaced:
            self._replaced.pop().write_back()

    def require_same_step(self, round_number: int) -> None:
        """Compare the machines in the first step of a loop that has not said where it begins.

        Raises:
            ConfigError: on every rank, if one machine has resumed and another has not.
        """
        mine = [self._steps, round_number]
        standings = compare_progress(session.current().world, mine, "the first step")
        steps, rounds = standings.progress[standings.furthest]
        fewest, earliest = standings.progress[standings.last]
        host = standings.hosts[standings.furthest]
        other = standings.hosts[standings.last]
        if rounds != earliest or (steps and not fewest):
            at = f" at step {max(steps, rounds)}" if max(steps, rounds) > 1 else ""
            raise ConfigError(
                f"the machines begin at different steps: {host} has resumed{at}, "
                f"and {other} begins at step {max(fewest, earliest)}. Nothing has "
                f"been trained or saved yet. {ADVICE}"
            )
        if self._discarded:
            raise ConfigError(f"{self._discarded} {ADVICE}")
        if self._replacing_root is not None:
            warn_of_replaced(self._replacing_root, ADVICE)
        warn_of_older_optimizer(standings, standings.last, ADVICE)

    @property
    def _writes_by_script(self) -> list[int]:
        """How often the script has changed each of the optimizer's parameters in place."""
        groups = getattr(self._optimizer(), "param_groups", ())
        writes = writes_of(parameter for group in groups for parameter in group["params"])
        return [count - self._writes_by_broadcasts[i] for i, count in enumerate(writes)]

    @property
    def _steps(self) -> int:
        optimizer = self._optimizer()
        return 0 if optimizer is None else steps_of(optimizer)
