"""``digest_of``: the hash by which ranks compare tensors without sending them.

A tensor passes through the host in pieces. One on a GPU that has not changed, such as a frozen base
model, is hashed once. PyTorch's count of in-place writes misses those through ``.data``, so a
checksum that is computed on the tensor's own device must be unchanged too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from gossip_hvd.job.agreement import Gatherer, digest, gather_if_different, quick_digest
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.pieces import (
    bytes_of,
    host_bytes,
    is_wrapper,
    pieces,
    size_of,
)

Hasher = Callable[[Iterable[bytes | memoryview]], str]

REMEMBERED_FROM = 1 << 16
"""The bytes from which a checksum costs less than a copy to the host, or than SHA-256."""

MOST_REMEMBERED = 1 << 16

ROW = 1021
"""The 32-bit words in a row of the checksum; odd, so that changed signs do not cancel."""

_remembered: dict[object, tuple[object, str]] = {}
"""By a tensor's place in memory: its count of writes with its checksum, and its hash."""


class Comparison(NamedTuple):
    """Positions in a list of tensors; they are the same on all ranks.

    Attributes:
        differing: of those whose bits differ between ranks.
        offloaded: of those that cannot be compared, because some rank has them on ``meta``.
    """

    differing: list[int]
    offloaded: list[int]


def digest_of(tensor: torch.Tensor) -> str:
    """Return a hash of a tensor's bits, which is the same on every device.

    It accepts every dtype and layout, and quantized tensors. Of a sharded tensor it hashes this
    rank's shard. A tensor on the device ``meta`` has no values, so all such have one hash.
    """
    return _digest(tensor, quick_digest)


def digest_to_store(tensor: torch.Tensor) -> str:
    """Return the hash of a tensor that files hold; it takes longer than ``digest_of``."""
    return _digest(tensor, digest)


def compare_tensors(ranks: Gatherer, tensors: Sequence[torch.Tensor], what: str) -> Comparison:
    """Find out which of these tensors have other bits on some rank; all ranks must call."""
    mine = [None if tensor.is_meta else digest_of(tensor) for tensor in tensors]
    every = gather_if_different(ranks, mine, f"hashes of {what}") or [mine]
    found = Comparison([], [])
    for i, hashes in enumerate(zip(*every, strict=True)):
        if None in hashes:
            found.offloaded.append(i)
        elif len(set(hashes)) > 1:
            found.differing.append(i)
    return found


def dense_parts(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the ordinary tensors that hold a tensor's values; none if it is on ``meta``."""
    tensor = dtensors.local(tensor)
    if tensor.is_meta:
        return []
    if is_wrapper(tensor):
        names, _ = tensor.__tensor_flatten__()  # type: ignore[attr-defined]
        return [part for name in names for part in dense_parts(getattr(tensor, name))]
    tensor = tensor.detach()
    if tensor.is_quantized:
        if tensor.qscheme() == torch.per_tensor_affine:
            scale = [tensor.q_scale(), tensor.q_zero_point()]
            return [tensor, torch.tensor(scale, dtype=torch.float64, device="cpu")]
        return [tensor, tensor.q_per_channel_scales(), tensor.q_per_channel_zero_points()]
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse().coalesce()
        return [sparse.indices(), sparse.values()]
    return [tensor]


def _digest(tensor: torch.Tensor, hasher: Hasher) -> str:
    hashes = [_dense_digest(part, hasher) for part in dense_parts(tensor)]
    return hashes[0] if len(hashes) == 1 else hasher(one.encode() for one in hashes)


def _dense_digest(tensor: torch.Tensor, hasher: Hasher) -> str:
    if size_of(tensor) < REMEMBERED_FROM or (tensor.is_cpu and hasher is quick_digest):
        return _hash(tensor, hasher)
    place = (hasher, tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride())
    writes = 0 if tensor.is_inference() else tensor._version
    state = (writes, quick_digest(_checksums(tensor)))
    known_state, known_hash = _remembered.get(place, (None, ""))
    if known_state == state:
        return known_hash
    if len(_remembered) >= MOST_REMEMBERED:
        _remembered.clear()
    found = _hash(tensor, hasher)
    _remembered[place] = (state, found)
    return found


def _hash(tensor: torch.Tensor, hasher: Hasher) -> str:
    return hasher(host_bytes(piece).data for piece in pieces(tensor))


def _checksums(tensor: torch.Tensor) -> Iterator[memoryview]:
    """Yield the sums of the words of each piece by rows and by columns, and its other bytes."""
    for piece in pieces(tensor):
        data = bytes_of(piece)
        start = -int(data.storage_offset()) % 4
        stop = start + max(0, data.numel() - start) // (4 * ROW) * (4 * ROW)
        found = [data[:start], data[stop:]]
        if stop > start:
            words = data[start:stop].view(torch.int32).view(-1, ROW)
            found += [words.sum(dim, dtype=torch.int32).view(torch.uint8) for dim in (0, 1)]
        yield host_bytes(torch.cat(found)).data
