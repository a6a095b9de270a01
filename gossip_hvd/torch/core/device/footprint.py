"""Says how much memory the sparse recipe adds, and refuses a model for which it is not free.

The method's arrays begin on the host and may stay there (``engine/weights/method_arrays.py``), so a
GPU needs only the scratch memory of one batch. Activations are not known before the first step, and
are free again when a round needs that memory. So they are not counted.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.buffer import device
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.job import ranks
from gossip_hvd.job.backend import backend
from gossip_hvd.quantities import amount
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory

SCRATCH_PER_VALUE = 40
"""The most bytes on a GPU for each value of a batch; a turn has at most half of all values."""

ROOT = Path("/")
"""Of the files in which Linux reports the limits of a container."""


def check_memory(
    model: Model,
    memory: TorchMemory,
    parameters: Sequence[torch.Tensor],
    optimizer: torch.optim.Optimizer,
) -> None:
    """Compare what the method adds with what is free; under ``run``, also print it.

    Args:
        model: whose engine is about to be built for the first time.
        memory: for that engine.
        parameters: those that are trained.
        optimizer: the program's.

    Raises:
        ConfigError: if it cannot fit. Under ``run`` the program ends instead, and is not restarted.
    """
    if not model.method.needs.shared or model.session.roster.stays_alone:
        return
    layout = memory.layout
    on_host = _host_bytes(model, layout)
    if setting("CHECKS") == "on":
        _require_host_memory(on_host, layout)
        if isinstance(memory, DeviceMemory):
            _require_gpu_memory(memory, _still_to_allocate(layout, parameters, optimizer))
    if isinstance(memory, DeviceMemory):
        sentence = (
            f"The sparse recipe takes {amount(on_host)} of host memory, or of the GPU's if there "
            f"is room, and up to {amount(scratch_bytes(layout))} more on a GPU."
        )
    else:
        if any(parameter.device.type != "cpu" for parameter in parameters):
            on_host += ranks.local_size() * layout.nbytes  # The host mixes a copy of the weights.
        sentence = f"The sparse recipe takes {amount(on_host)} of host memory."
    backend().tell_memory(sentence)


def scratch_bytes(layout: Layout) -> int:
    """Return the most that a step or a merge of the sparse recipe allocates on a GPU."""
    in_batch = min(device.BATCH, _count_weights(layout) // 2)
    return SCRATCH_PER_VALUE * in_batch


def free_host_bytes() -> int:
    """Return how much more this process may use, swap included."""
    free = psutil.virtual_memory().available
    for group in _own_cgroups():
        with suppress(OSError, ValueError, KeyError):  # Without a limit the file says "max".
            limit = int((group / "memory.max").read_text())
            free = min(free, limit - _numbers_in(group / "memory.stat")["anon"])
    return int(max(0, free) + psutil.swap_memory().free)


def _host_bytes(model: Model, layout: Layout) -> int:
    """Return the bytes of the method's arrays for all ranks of this machine."""
    sharers = 1 if model.sharded else len(model.session.node_ranks)
    copies = len(model.method.arrays) / sharers + len(model.method.replicas)
    return int(ranks.local_size() * copies * layout.nbytes)


def _still_to_allocate(
    layout: Layout, parameters: Sequence[torch.Tensor], optimizer: torch.optim.Optimizer
) -> int:
    """Return the bytes of the gradients and of Adam's state, unless they exist already."""
    copies = 0
    if all(parameter.grad is None for parameter in parameters):
        copies += 1
    if type(optimizer) in (torch.optim.Adam, torch.optim.AdamW) and not optimizer.state:
        copies += 2
    return copies * layout.nbytes


def _require_host_memory(needed: int, layout: Layout) -> None:
    free = free_host_bytes()
    if needed <= free:
        return
    weights = _count_weights(layout)
    _refuse(
        f"the sparse recipe needs {amount(needed)} of host memory for {weights:,} trained weights, "
        f"and this machine has {amount(free)} free. Give it {amount(needed - free)} more, or train "
        f"fewer than {weights * free // needed:,} weights, as with LoRA."
    )


def _require_gpu_memory(memory: DeviceMemory, coming: int) -> None:
    needed = scratch_bytes(memory.layout)
    free = memory.streams.capacity() - memory.streams.allocated() - coming
    if needed <= free:
        return
    _refuse(
        f"the sparse recipe needs up to {amount(needed)} on the GPU, where weights, gradients and "
        f"the optimizer's state leave {amount(max(0, free))}. Free {amount(needed - free)} with an "
        "8-bit or paged optimizer, LoRA, or quantized frozen weights; a smaller batch frees none."
    )


def _refuse(why: str) -> None:
    backend().refuse(f"{why} GOSSIP_HVD_CHECKS=off tries all the same.")


def _count_weights(layout: Layout) -> int:
    return sum(field.size for field in layout.fields)


def _own_cgroups() -> list[Path]:
    """Return the folders of this process's cgroup (version 2) and of all above it."""
    try:
        found = re.search(r"^0::/(.*)$", (ROOT / "proc/self/cgroup").read_text(), re.MULTILINE)
    except OSError:
        return []
    own = Path(found[1] if found else "")
    return [ROOT / "sys/fs/cgroup" / group for group in (own, *own.parents)]


def _numbers_in(path: Path) -> dict[str, int]:
    """Read lines that begin with a name and a number."""
    pairs = re.findall(r"^(\w+) (\d+)", path.read_text(), re.MULTILINE)
    return {name: int(number) for name, number in pairs}
