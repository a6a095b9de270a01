"""The oldest supported version of each package, and the message for an older one."""

from __future__ import annotations

import importlib.metadata
import re
import sys
from collections.abc import Iterable

from gossip_hvd.errors import ConfigError

FLOORS = {
    "numpy": "1.23",
    "ml_dtypes": "0.2",
    "mpi4py": "3.1",
    "horovod": "0.28",
    "torch": "2.0",
    "tensorflow": "2.13",
    "keras": "2.13",
    "tf_keras": "2.14",
}
"""By the name that is imported."""

CORE = ("numpy", "ml_dtypes", "mpi4py")
"""What every job needs."""


def release(version: str) -> tuple[int, ...]:
    """Major and minor number of a version such as ``2.1.0a0+nv23.5``; empty if it has none."""
    found = re.match(r"(\d+)\.(\d+)", version)
    return tuple(map(int, found.groups())) if found else ()


def version_in_use(name: str) -> str:
    """The version of a package that is imported, else of the installed one; empty if unknown."""
    if version := getattr(sys.modules.get(name), "__version__", None):
        return str(version)
    for distribution in (name, f"{name}-cpu"):
        try:
            return importlib.metadata.version(distribution) or ""
        except importlib.metadata.PackageNotFoundError:
            continue
    return ""


def too_old(names: Iterable[str] = FLOORS) -> dict[str, str]:
    """A sentence for each of these packages that is older than its floor; imports none of them."""
    found = {name: version_in_use(name) for name in names if name in FLOORS}
    return {
        name: f"{name} {version} is too old: gossip_hvd needs {name} {FLOORS[name]} or newer."
        for name, version in found.items()
        if () < release(version) < release(FLOORS[name])
    }


def require_supported(*names: str) -> None:
    """Refuse a version below its floor, of these packages and of those that every job needs.

    Raises:
        ConfigError: names each such package, its version and the floor.
    """
    if found := too_old((*CORE, *names)):
        raise ConfigError(" ".join(found.values()))
