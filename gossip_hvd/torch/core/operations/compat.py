"""What differs between the supported versions of PyTorch; no other file asks for the version."""

from __future__ import annotations

import functools
import importlib
import inspect
import math
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar, cast

import torch

from gossip_hvd.allreduce.host import peak_loop
from gossip_hvd.minimum_versions import release, require_supported

require_supported("torch")

VERSION = release(torch.__version__)

HAS_FSDP2 = VERSION >= (2, 6)

CAN_FORCE_EAGER = VERSION >= (2, 6)
"""Whether ``torch.compiler.set_stance`` can turn compilation off for a while."""

GLOO_HAS_BFLOAT16 = VERSION >= (2, 2)

NEWER_DTYPES = {
    "float8_e4m3fn": "2.1",
    "float8_e5m2": "2.1",
    "uint16": "2.3",
    "uint32": "2.3",
    "uint64": "2.3",
}
"""The first version that has each."""

GradScaler: Any = getattr(torch.amp, "GradScaler", None) or torch.cuda.amp.GradScaler

Function = TypeVar("Function", bound=Callable[..., Any])


class Hook(Protocol):
    """The handle of a hook."""

    def remove(self) -> None:
        """Call the hook no more."""


@dataclass
class _Undo:
    """A ``Hook`` for what PyTorch has no hook for."""

    remove: Callable[[], None]


@functools.cache
def itemsize(dtype: torch.dtype) -> int:
    """``dtype.itemsize``, which PyTorch has from 2.1 on."""
    return torch.empty(0, dtype=dtype, device="cpu").element_size()


def all_gather_flat(whole: torch.Tensor, own: torch.Tensor, group: Any) -> Any:
    """Begin an all-gather of ``torch.distributed`` into one tensor, and return its work."""
    name = "all_gather_single" if VERSION >= (2, 13) else "all_gather_into_tensor"
    return getattr(torch.distributed, name)(whole, own, group, async_op=True)


def reduce_scatter_flat(own: torch.Tensor, whole: torch.Tensor, group: Any) -> Any:
    """Begin a reduce-scatter of ``torch.distributed`` that sums one tensor, and return its work."""
    name = "reduce_scatter_single" if VERSION >= (2, 13) else "reduce_scatter_tensor"
    return getattr(torch.distributed, name)(own, whole, group=group, async_op=True)


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy each source into its target; from PyTorch 2.1 on a GPU needs few kernels for all."""
    if VERSION >= (2, 1) and targets:
        torch._foreach_copy_([*targets], [*sources])
        return
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def collectives_begun(device: torch.device) -> int:
    """Return how many collectives the groups of ``torch.distributed`` have begun on a device."""
    dist: Any = torch.distributed
    is_used, count = dist.is_available() and dist.is_initialized(), 0
    for group in [*dist.distributed_c10d._world.pg_map] if is_used else ():
        # A group may lack that device, and only gloo and NCCL count.
        with suppress(RuntimeError, AttributeError):
            backend = group._get_backend(device)
            counter = backend if hasattr(backend, "_get_sequence_number_for_group") else group
            count += counter._get_sequence_number_for_group()
    return count


def norms(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the norms of tensors on one GPU as one tensor, each computed in 32 bits or more."""
    wide = functools.reduce(torch.promote_types, {t.dtype for t in tensors}, torch.float32)
    if VERSION >= (2, 4):
        return torch.stack(torch._foreach_norm([*tensors], 2, dtype=wide))
    if all(tensor.dtype == wide for tensor in tensors):
        return torch.stack(torch._foreach_norm([*tensors]))
    return torch.stack([torch.linalg.vector_norm(tensor, dtype=wide) for tensor in tensors])


def peaks(tensors: Sequence[Any]) -> torch.Tensor:
    """Return the largest magnitude of each of some dense tensors, none empty, as one tensor.

    On a GPU, one operation reads all tensors.
    """
    real = [torch.view_as_real(one) if one.is_complex() else one for one in tensors]
    if VERSION >= (2, 4) and real[0].is_cuda:
        found = [*torch._foreach_norm(real, math.inf)]
    else:  # On the CPU that norm takes ten times as long.
        found = [*map(_peak, real)]
    return torch.stack([one.to(real[0].device) for one in found])


def _peak(tensor: torch.Tensor) -> torch.Tensor:
    """The C loop reads the values once, and PyTorch twice; each step in fp16 waits for that."""
    if not (tensor.is_cpu and tensor.is_contiguous()):
        return torch.stack([tensor.amin(), tensor.amax()]).abs().amax()
    width = tensor.element_size()
    bits = peak_loop(width)(tensor.numel(), tensor.data_ptr())
    return tensor.new_tensor(bits, dtype=getattr(torch, f"int{8 * width}")).view(tensor.dtype)


def accumulator_of(parameter: torch.Tensor) -> Any:
    """The node of autograd that adds to ``grad``. Whoever hooks it must keep it."""
    if VERSION >= (2, 2):
        return torch.autograd.graph.get_gradient_edge(parameter).node
    with torch.inference_mode(False), torch.enable_grad():
        node: Any = parameter.view_as(parameter).grad_fn
    return node.next_functions[0][0]


def after_accumulating(parameter: torch.Tensor, hook: Callable[[torch.Tensor], None]) -> Hook:
    """Call ``hook(parameter)`` whenever backward has added to the parameter's ``grad``."""
    if VERSION >= (2, 1):
        return cast(Hook, parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]

    def if_added(_: Any, added: Sequence[torch.Tensor | None]) -> None:
        if added[0] is not None and parameter.requires_grad:
            hook(parameter)

    node = accumulator_of(parameter)
    kept = [node.register_hook(if_added), node]

    def remove() -> None:
        if kept:
            kept[0].remove()
            kept.clear()

    return _Undo(remove)


def with_later_hooks(named: Iterable[tuple[str, Any]], ours: Mapping[int, Any]) -> set[int]:
    """Return the ids of the parameters on which another hook runs after ours, as far as is known.

    ``ours`` has the results of ``after_accumulating``, by the id of their parameter.
    """
    return {
        id(parameter)
        for _, parameter in (named if VERSION >= (2, 1) else ())
        if len(hooks := parameter._post_accumulate_grad_hooks or ()) > 1
        and next(reversed(hooks)) != getattr(ours.get(id(parameter)), "id", None)
    }


def after_loading(optimizer: torch.optim.Optimizer, hook: Callable[[Any], None]) -> Hook:
    """Call ``hook(optimizer)`` after each ``load_state_dict``; the handle does not hold it."""
    if VERSION >= (2, 1):
        return optimizer.register_load_state_dict_post_hook(hook)
    found, own = weakref.ref(optimizer), vars(optimizer).get("load_state_dict")
    hooks = [hook]

    def load_state_dict(state_dict: dict[str, Any]) -> None:
        itself: Any = found()
        own(state_dict) if own else type(itself).load_state_dict(itself, state_dict)
        for one in hooks:
            one(itself)

    def remove() -> None:
        hooks.clear()
        itself = found()
        if itself is not None and vars(itself).get("load_state_dict") is load_state_dict:
            del itself.load_state_dict
            vars(itself).update({"load_state_dict": own} if own else {})

    vars(optimizer)["load_state_dict"] = load_state_dict
    return _Undo(remove)


def increment_versions(tensors: Sequence[torch.Tensor]) -> None:
    """Tell autograd that tensors were changed in place; inference tensors have no version."""
    if VERSION >= (2, 5):
        torch.autograd.graph.increment_version(tensors)
        return
    for tensor in tensors:
        if tensor.is_inference():
            continue
        if VERSION >= (2, 1):
            torch.autograd.graph.increment_version(tensor)
        else:  # An empty view shares the tensor's counter.
            tensor.detach().as_strided((0,), (1,)).zero_()


def never_trace(package: str) -> None:
    """Let ``torch.compile`` call a package as it is. There is no public way to name a package."""
    rules = "trace_rules" if VERSION >= (2, 3) else "skipfiles"
    getattr(importlib.import_module("torch._dynamo"), rules).add(package)


def untraced(function: Function) -> Function:
    """The function, excluded from ``torch.compile``."""
    compiler = importlib.import_module("torch.compiler" if VERSION >= (2, 1) else "torch._dynamo")
    return cast(Function, compiler.disable(function))


HOOKED_STEP = torch.optim.Optimizer.profile_hook_step(torch.optim.Optimizer.step).__code__
"""The function that PyTorch puts around every ``step``, and that calls the hooks."""


def _hook_steps_again() -> None:
    """Let PyTorch's optimizers call their step hooks, where the compiler has stopped that."""
    base: Any = torch.optim.Optimizer
    for kind in vars(torch.optim).values():
        step: Any = getattr(kind, "step", None)
        if getattr(step, "hooked", False):
            found = inspect.unwrap(step, stop=lambda one: one.__code__ is HOOKED_STEP)
            if found.__code__ is not HOOKED_STEP:
                kind.step = base.profile_hook_step(step)


def _keep_step_hooks() -> None:
    """The first ``torch.compile`` of an old PyTorch turns off the step hooks of all optimizers.

    Nodes would then mix at other times than the method says, without any error. This cannot wait
    for ``DistributedOptimizer``: a learning rate scheduler keeps the ``step`` that it has found.
    """
    patcher = importlib.import_module("torch._dynamo").eval_frame.TorchPatcher
    patch = patcher.patch

    def patch_and_repair() -> None:
        patch()
        _hook_steps_again()

    patcher.patch = staticmethod(patch_and_repair)
    _hook_steps_again()


if VERSION < (2, 3):
    _keep_step_hooks()
