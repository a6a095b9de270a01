"""A fake PyTorch device that refuses what a GPU refuses; it needs a process of its own.

Its tensors are not on the CPU: they have no ``numpy()``, no address that the host can read, and do
not mix with the host's. PyTorch runs their backward on its device thread. Its streams are those of
``stand_in``, which work as late as they may. Horovod cannot use it, and gets copies instead.
``LazyStreams.memory`` counts its live bytes, and limits them.

Within ``without_float64`` it has the limits of Apple's MPS instead.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from torch.utils import _pytree as pytree
from torch.utils import backend_registration

from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.model import saved
from gossip_hvd.torch.core.operations import optimizer_state
from gpu.interpreter import UNMAPPED
from gpu.stand_in import LazyStreams

NAME = "strict"
aten = torch.ops.aten

backward_threads: set[int] = set()
"""Threads that have computed a gradient on the device."""

refused: list[str] = []
"""The operations that ``without_float64`` has refused; a caller may have caught the error."""

_has_float64 = True


class DeviceTensor(torch.Tensor):
    """Has the form of ``memory``, a tensor of the host that only operations can reach."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, memory):
        tensor = torch.Tensor._make_wrapper_subclass(
            cls,
            memory.shape,
            memory.stride(),
            memory.storage_offset(),
            dtype=memory.dtype,
            device=f"{NAME}:0",
        )
        tensor.memory = memory
        LazyStreams.memory.add(memory)
        return tensor

    def data_ptr(self):
        """Distinct, as addresses are, but mapped nowhere."""
        return self.memory.data_ptr() | UNMAPPED

    def tolist(self):
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, operation, _, args=(), kwargs=None):
        if operation is aten.tanh_backward.default:
            backward_threads.add(threading.get_ident())
        return _on_the_host(operation, args, kwargs or {})


def _on_the_host(operation, args, kwargs):
    """Run an operation on the tensors' memory; its results are on the device, unless it copies."""
    given, shape = pytree.tree_flatten((args, kwargs))
    target = kwargs.get("device")
    originals = {}
    for i, value in enumerate(given):
        if isinstance(value, DeviceTensor):
            given[i] = value.memory
        elif isinstance(value, torch.device):
            given[i] = torch.device("cpu")
        elif isinstance(value, torch.Tensor) and value.ndim and operation is not aten.copy_.default:
            raise RuntimeError(f"{operation} was given tensors on both {NAME}:0 and cpu")
        if operation._schema.is_mutable:
            originals[id(given[i])] = value
    args, kwargs = pytree.tree_unflatten(given, shape)
    kwargs.pop("pin_memory", None)
    results = operation(*args, **kwargs)
    if not _has_float64:
        tensors = [one for one in pytree.tree_leaves((given, results)) if torch.is_tensor(one)]
        is_wide = any(one.dtype == torch.float64 and one.ndim for one in tensors)
        is_wide |= getattr(results, "dtype", None) == torch.float64
        if is_wide or operation is aten.take.default:
            refused.append(f"{operation}")
            raise TypeError(f"{NAME}:0 cannot run {operation}: it has neither float64 nor take")
    if target is not None and target.type == "cpu":
        return results
    return pytree.tree_map_only(
        torch.Tensor, lambda t: originals[id(t)] if id(t) in originals else DeviceTensor(t), results
    )


def is_supported() -> bool:
    """Whether this PyTorch lets Python define a device."""
    return hasattr(backend_registration, "_setup_privateuseone_for_python_backend")


@contextmanager
def installed() -> Iterator[torch.device]:
    """The device, which the library takes for a GPU; once in a process."""
    backend_registration._setup_privateuseone_for_python_backend(NAME)
    library = torch.library.Library("aten", "IMPL")
    # All other operations have a tensor of the device among their arguments.
    for factory in (aten.empty.memory_format, aten.empty_strided.default):
        library.impl(factory, lambda *a, _f=factory, **k: _on_the_host(_f, a, k), "PrivateUse1")
    kinds = (torch.Tensor, DeviceTensor)  # A GPU's tensors have the plain type.
    others = tuple(one for one in optimizer_state.KINDS if one.name != "torch.subclass")
    with (
        mock.patch.object(cuda, "streams_of", lambda d: LazyStreams(d) if d.type == NAME else None),
        mock.patch.multiple(optimizer_state, TENSORS=kinds, KINDS=others),
        mock.patch.dict(vars(saved.FORMAT), tensors=kinds, kinds=others),
    ):
        yield torch.device(NAME, 0)


@contextmanager
def without_float64() -> Iterator[None]:
    """Within ``installed``: the device has no streams, no float64 and no ``take``, as MPS.

    It refuses every operation in which float64 meets the device, also a copy to or from the host.
    MPS refuses some of these, and answers others with zeros.
    """
    with (
        mock.patch.dict(globals(), _has_float64=False),
        mock.patch.object(cuda, "streams_of", return_value=None),
    ):
        yield
