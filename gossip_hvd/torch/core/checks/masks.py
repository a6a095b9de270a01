"""Refuses the mean of models that were pruned differently."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from gossip_hvd.advice import either
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.core.hooks import modules
from gossip_hvd.torch.core.operations.digests import digest_of
from gossip_hvd.torch.core.operations.pieces import is_wrapper, pieces
from gossip_hvd.torch.core.reduction.gradients import Names

COUNTING_BYTES = 16
"""Bytes for each element that are enough to count its ones; CUDA counts in 64-bit integers."""


def untrained_beside(names: Names) -> dict[str, torch.Tensor]:
    """Buffers and frozen parameters of the modules that hold these, named after one of these."""
    return {
        f"{min(names[p] for p in modules.own(module) if p in names)}: {name}": tensor
        for module in modules.holders(names)
        for name, tensor in (*module.named_buffers(), *module.named_parameters(recurse=False))
        if not tensor.requires_grad
    }


def masks_among(
    tensors: Mapping[str, torch.Tensor], shapes: set[torch.Size]
) -> dict[str, torch.Tensor]:
    """Return the tensors of zeros and ones that have one of these shapes of parameters."""
    return {n: t for n, t in tensors.items() if t.shape in shapes and _is_mask(n, t)}


def require_equal_masks(tensors: Mapping[str, torch.Tensor], shapes: set[torch.Size]) -> None:
    """Refuse masks that differ between the ranks."""
    every = digests_of_ranks(masks_among(tensors, shapes))
    for rank, masks in enumerate(every):
        if differing := masks.items() ^ every[0].items():
            remedy = either(
                horovod="Call hvd.average_parameters(model) before you prune, or take one rank's "
                "masks: hvd.broadcast_parameters(model.named_buffers(), root_rank=0).",
                attach="Call gossip.average_parameters() before you prune, or take one rank's "
                "masks: ddp.broadcast(tensor) for each tensor of model.buffers().",
            )
            raise ConfigError(
                f"average_parameters: rank {rank} and rank 0 differ in the mask "
                f"{min(differing)[0]!r}, and the mean of models that were pruned differently is "
                f"no pruned model. {remedy} If it is no mask, pass check_masks=False."
            )


def _is_mask(name: str, tensor: torch.Tensor) -> bool:
    if tensor.dim() < 2 and not name.endswith("_mask"):  # as PyTorch names them
        return False  # Flags or counts, one for each class say, have the shape of a bias.
    if (
        tensor.layout != torch.strided
        or tensor.is_quantized
        or tensor.is_meta
        or is_wrapper(tensor)
    ):
        return False
    ones = 0
    for piece in pieces(tensor.detach(), COUNTING_BYTES):
        if piece.is_floating_point() and piece.element_size() == 1:
            piece = piece.half()  # FP8 has no comparisons on some devices.
        found = int((piece == 1).count_nonzero())
        if found != int((piece != 0).count_nonzero()):
            return False  # The first piece of a weight matrix ends here.
        ones += found
    return 0 < ones < tensor.numel()


def digests_of_ranks(tensors: Mapping[str, torch.Tensor]) -> list[dict[str, str]]:
    """Every rank's hashes of its tensors, by name; all must call."""
    mine = {name: digest_of(tensor) for name, tensor in tensors.items()}
    return gather_values(session.current().world, mine, "average_parameters")
