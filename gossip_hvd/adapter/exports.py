"""Makes ``__all__`` of a public module from its imports, so that each name is listed once.

Such a module imports ``name as name``, which tells type checkers that the name is public.
"""

from __future__ import annotations

import inspect
from typing import Any

from gossip_hvd.adapter import horovods_names

HOROVODS = tuple(inspect.get_annotations(horovods_names))


def of_horovod(horovod: Any) -> dict[str, Any]:
    """The values of ``HOROVODS`` in one framework's Horovod."""
    return {name: getattr(horovod, name) for name in HOROVODS}


def publish(names: dict[str, Any], *more: str) -> None:
    """Set ``__all__`` in a module's globals: all but modules and constants, and ``more``."""
    public = (n for n in names if not (n[0] == "_" or n.isupper() or inspect.ismodule(names[n])))
    names["__all__"] = sorted({*public, *more})
