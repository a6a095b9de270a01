"""The PyTorch adapter: ``import gossip_hvd.torch as hvd`` in place of ``import horovod.torch``.

Its names are looked up when they are first used, so that ``gossip_hvd.torch.ddp`` runs where
Horovod is not installed.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gossip_hvd.torch.api import *  # noqa: F403

MODULES = ("compression", "elastic", "functions", "mpi_ops", "optimizer", "sync_batch_norm")
"""Modules that scripts reach as attributes of Horovod's package."""

WITHOUT_HOROVOD = {
    "average_parameters": "averaging",
    "recalibrate_batch_norm": "recalibration",
    "restore": "checkpoint",
    "save_checkpoint": "checkpoint",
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
                "gossip_hvd.torch.ddp and torch.distributed: see docs/from-ddp.md.",
                name="horovod",
            )
        api = import_module(f"{__name__}.api")
        for public in ("__all__", *api.__all__):
            globals().setdefault(public, getattr(api, public))
    if name not in globals():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*__getattr__("__all__"), *globals()})
