"""Finds a module by the name that it had in an earlier release, and warns."""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "gossip_hvd.node": "gossip_hvd.topology.nodes",
    "gossip_hvd.ranks": "gossip_hvd.job.ranks",
    "gossip_hvd.rounds": "gossip_hvd.methods.plan",
    "gossip_hvd.segments": "gossip_hvd.buffer.layout",
    "gossip_hvd.session": "gossip_hvd.job.session",
}
"""Old names of modules, and their names today."""


def todays(name: str) -> ModuleType:
    """The module that had this name. The warning points at the line that has asked for it."""
    warnings.warn(f"{name} is {MOVED[name]} now.", DeprecationWarning, stacklevel=3)
    return import_module(MOVED[name])


class OldNames(Loader):
    """For ``sys.meta_path``: an old name is the very module that it stands for, not a copy."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Answer for the names of ``MOVED`` only."""
        return ModuleSpec(name, self) if name in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        """Put today's module in the place of the empty one that Python has made."""
        sys.modules[module.__name__] = todays(module.__name__)
