"""The PyTorch adapter: ``import gossip_hvd.torch as hvd`` in place of ``import horovod.torch``.

Its names are looked up when they are first used, so that ``gossip_hvd.torch.ddp`` runs where
Horovod is not installed.

The files beside this one are the public modules. Horovod's interface is in ``horovod_api/``, and
the code for DDP and the trainers in the package's ``anywhere/``. Both build on ``core/``.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gossip_hvd.torch import compression as compression
    from gossip_hvd.torch import elastic as elastic
    from gossip_hvd.torch import mpi_ops as mpi_ops
    from gossip_hvd.torch.horovod_api.names import *  # noqa: F403

EXPORTED_MODULES = ("compression", "elastic", "mpi_ops")
"""Modules that ``import *`` gives."""

MODULES = (*EXPORTED_MODULES, "functions", "optimizer", "sync_batch_norm")
"""Modules that scripts reach as attributes of Horovod's package."""

WITHOUT_HOROVOD = {
    "average_parameters": "core.model.averaging",
    "recalibrate_batch_norm": "core.model.recalibration",
    "restore": "core.model.checkpoint",
    "save_checkpoint": "core.model.checkpoint",
}
"""Functions that also work after ``ddp.attach``, with their modules."""


def __getattr__(name: str) -> Any:
    if name in WITHOUT_HOROVOD and not find_spec("horovod"):
        return getattr(import_module(f"{__name__}.{WITHOUT_HOROVOD[name]}"), name)
    special = name.startswith("_") and name != "__all__"
    if not special and (name in MODULES or not find_spec(f"{__name__}.{name}")):
        if not find_spec("horovod"):
            raise ModuleNotFoundError(
                f"{__name__}.{name} needs Horovod, which is not installed. Under torchrun use "
                "gossip_hvd.torch.ddp and torch.distributed: see docs/reference/from-ddp.md.",
                name="horovod",
            )
        names = import_module(f"{__name__}.horovod_api.names")
        for module in MODULES:
            import_module(f"{__name__}.{module}")
        for public in names.__all__:
            globals().setdefault(public, getattr(names, public))
        globals().setdefault("__all__", sorted([*names.__all__, *EXPORTED_MODULES]))
    if name not in globals():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*__getattr__("__all__"), *globals()})
