"""Under ``same_batch``, lets all machines skip a batch that one of them skips, or warns.

Where machines divide rows, each sees only its own, so only one may find the NaN for which the plain
program skips the whole batch. To agree on that, they must wait for each other's forward pass. They
do so only if some machine's program is expected to skip; ``Report.may_skip`` says that.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from gossip_hvd import messages
from gossip_hvd.job.batches.step_division import NAME
from gossip_hvd.job.batches.step_planner import Gathering

REMOVE_ROWS = "Remove such rows from the data before training, or leave the option out."


class _Vote(NamedTuple):
    machine: int
    skips: bool


def is_skipped_anywhere(machine: int, skips: bool) -> bool:
    """Return whether any machine skips the present pass; all ranks must call."""
    votes = Gathering(_Vote(machine, skips)).wait()
    return any(vote.skips for ranks in votes.values() for vote in ranks)


def warn_of_partial_skip(cause: str, remedy: str) -> None:
    """Say once for each cause that a batch was skipped on some machines only."""
    messages.warn(
        f"partly skipped batch: {cause}",
        f"Warning: {cause}. With {NAME}, the machines divide the rows of each batch, so one may "
        "skip its rows while the others train on theirs. The result then differs from the plain "
        f"program's, which skips the whole batch. {remedy}",
        once=True,
    )


def warn_of_zero_loss(loss: torch.Tensor, accumulation_name: str, machines: int) -> None:
    """Warn if the loss of a machine's rows is 0, by which programs skip a batch."""
    if not loss.detach().any():
        warn_of_partial_skip(
            "the loss of this machine's rows was exactly 0, as if the program had skipped them",
            f"If it skips batches in this way, {whole_batches(accumulation_name, machines)}.",
        )


def whole_batches(accumulation_name: str, machines: int) -> str:
    """Return the advice that makes skipping right for a trainer."""
    return f"set {accumulation_name} to at least {machines}, so that machines take whole batches"
