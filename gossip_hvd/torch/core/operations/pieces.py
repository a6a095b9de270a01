"""Passes tensors through the host in pieces, so that no check or broadcast copies a whole one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch

from gossip_hvd.buffer import pieces as cutting
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.job.pipelining import Finish, transfer_in_batches
from gossip_hvd.torch.core.operations.tensors import are_plain, overwrite


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Whether its values lie in other tensors, as those of DTensor, torchao and Quanto do."""
    return hasattr(tensor, "__tensor_flatten__")


def size_of(tensor: torch.Tensor) -> int:
    """Return the bytes of a dense tensor's values."""
    return tensor.numel() * tensor.element_size()


def pieces(tensor: torch.Tensor, itemsize: int = 0) -> list[torch.Tensor]:
    """Return views of a dense tensor that are small enough to copy, in the order of its values.

    Args:
        tensor: on any device.
        itemsize: the bytes that the work needs for one element, if more than the element has.
    """
    itemsize = max(itemsize, tensor.element_size())
    if tensor.numel() * itemsize <= cutting.PIECE:
        return [tensor] if tensor.numel() else []
    return [tensor[index] for index in cutting.pieces_of(tensor.shape, itemsize)]


def bytes_of(piece: torch.Tensor) -> torch.Tensor:
    """Return the bits of a dense tensor as flat bytes on its device; a view if that is possible."""
    if piece.is_quantized:
        piece = piece.int_repr()
    piece = piece.resolve_conj().resolve_neg().contiguous()
    return piece.as_strided((piece.numel(),), (1,)).view(torch.uint8)


def host_bytes(piece: torch.Tensor) -> Bytes:
    """Return ``bytes_of`` a tensor as an array, which shares its memory if that is possible."""
    if are_plain([piece], on_gpus=False, most=cutting.PIECE):  # NumPy's views are quicker.
        return piece.numpy().ravel().view(np.uint8)
    return bytes_of(piece).cpu().numpy()


def write_bytes(piece: torch.Tensor, data: torch.Tensor) -> None:
    """Overwrite a dense tensor with bits that ``bytes_of`` has returned."""
    aligned = data.clone() if data.storage_offset() % piece.element_size() else data
    overwrite(piece, aligned.view(piece.dtype).view(piece.shape))


def transfer_pieces(
    tensors: Iterable[torch.Tensor],
    begin: Callable[[Sequence[torch.Tensor], int], Finish],
    what: str,
) -> None:
    """Call ``transfer_in_batches`` with the pieces of dense tensors."""
    every = [piece for tensor in tensors for piece in pieces(tensor.detach())]
    transfer_in_batches(every, [*map(size_of, every)], begin, what)


@torch.no_grad()
def broadcast_in_pieces(
    tensors: Iterable[torch.Tensor], broadcast: Callable[[Bytes], object], what: str
) -> None:
    """Overwrite dense tensors with those of another rank; all ranks must call.

    Args:
        tensors: of any dtype, on any device.
        broadcast: overwrites bytes in the host's memory with those of that rank.
        what: names the transfer in the terminal.
    """

    def send(batch: Sequence[torch.Tensor], _: int) -> Finish:
        data = torch.cat([bytes_of(piece).cpu() for piece in batch])
        broadcast(data.numpy())
        parts = torch.split(data, [*map(size_of, batch)])
        return lambda: [*map(write_bytes, batch, parts)]

    transfer_pieces(tensors, send, what)
