"""Passes tensors through the host in pieces, so that no check or broadcast copies a whole one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import torch

from gossip_hvd.buffer import pieces as cutting
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.job.transfers import report_transfer_once
from gossip_hvd.torch.core.operations.tensors import overwrite


def is_wrapper(tensor: torch.Tensor) -> bool:
    """Whether its values lie in other tensors, as those of DTensor, torchao and Quanto do."""
    return hasattr(tensor, "__tensor_flatten__")


def size_of(tensor: torch.Tensor) -> int:
    """Return the bytes of a dense tensor's values."""
    return tensor.numel() * tensor.element_size()


def pieces(tensor: torch.Tensor, itemsize: int = 0) -> Iterator[torch.Tensor]:
    """Yield views of a dense tensor that are small enough to be copied, in the order of its values.

    Args:
        tensor: on any device.
        itemsize: the bytes that the work needs for one element, if more than the element has.
    """
    for index in cutting.pieces_of(tensor.shape, max(itemsize, tensor.element_size())):
        yield tensor[index] if index else tensor


def bytes_of(piece: torch.Tensor) -> torch.Tensor:
    """Return the bits of a dense tensor as flat bytes on its device; a view if that is possible."""
    if piece.is_quantized:
        piece = piece.int_repr()
    piece = piece.resolve_conj().resolve_neg().contiguous()
    return piece.as_strided((piece.numel(),), (1,)).view(torch.uint8)


def write_bytes(piece: torch.Tensor, data: torch.Tensor) -> None:
    """Overwrite a dense tensor with bits that ``bytes_of`` has returned."""
    aligned = data.clone() if data.storage_offset() % piece.element_size() else data
    overwrite(piece, aligned.view(piece.dtype).view(piece.shape))


def batches_to_transfer(tensors: Iterable[torch.Tensor], what: str) -> Iterator[list[torch.Tensor]]:
    """Yield the pieces of dense tensors, small ones together, and show how many bytes are done.

    Args:
        tensors: they have the same shapes and dtypes on all ranks, and so the same batches.
        what: names the transfer in the terminal.
    """
    every = [piece for tensor in tensors for piece in pieces(tensor.detach()) if piece.numel()]
    total = sum(map(size_of, every))
    done = 0
    batch: list[torch.Tensor] = []
    batch_size = 0
    report_transfer_once(what, done, total)
    for piece in every:
        if batch and batch_size + size_of(piece) > cutting.PIECE:
            yield batch
            done += batch_size
            report_transfer_once(what, done, total)
            batch = []
            batch_size = 0
        batch.append(piece)
        batch_size += size_of(piece)
    if batch:
        yield batch
        report_transfer_once(what, total, total)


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
    for batch in batches_to_transfer(tensors, what):
        data = torch.cat([bytes_of(piece).cpu() for piece in batch])
        broadcast(data.numpy())
        for piece, part in zip(batch, torch.split(data, [*map(size_of, batch)]), strict=True):
            write_bytes(piece, part)
