"""Which versions of packages the ranks of a job compare, and how a user overrides that.

A framework's minor release may change optimizers, samplers and the layout of their states, so it
must be equal. Its patch releases and builds, such as +cpu and +cu128, only round differently, as
processors do. The trainers' patch releases have changed losses, so these count in full. No result
depends on the version of NumPy or mpi4py.
"""

from __future__ import annotations

import importlib.metadata
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress

from gossip_hvd.settings import PREFIX, setting

FRAMEWORKS = ("torch", "tensorflow", "keras", "horovod")
"""``init`` compares those that the program uses."""

TRAINERS = (
    "transformers",
    "accelerate",
    "trl",
    "peft",
    "datasets",
    "lightning",
    "pytorch_lightning",
    "llamafactory",
    "axolotl",
)
"""They decide what is trained and in which order; ``run`` compares those that are installed."""

PACKAGE_OF_FACT = {f"the version of {name}": name for name in (*FRAMEWORKS, *TRAINERS)}
"""By the name of a fact in errors. A rank that lacks or ignores the package leaves the fact out."""


def imported_versions(names: Iterable[str]) -> dict[str, str]:
    """Return the facts to compare of those of these packages that are imported."""
    return _facts({name: getattr(sys.modules.get(name), "__version__", "") for name in names})


def installed_versions() -> dict[str, str]:
    """Return the facts to compare before a trainer's program starts; imports no package."""
    found = {}
    for name in ("torch", *TRAINERS):
        with suppress(importlib.metadata.PackageNotFoundError):
            found[name] = importlib.metadata.version(name)
    return _facts(found)


def override_advice(fact: str) -> str:
    """Say how to start although this fact differs; empty unless it is a package's version."""
    package = PACKAGE_OF_FACT.get(fact)
    if package is None:
        return ""
    if setting("RUN_DIR"):
        return f" To start anyway, add --ignore-version {package}."
    return f" To start anyway, set {PREFIX}IGNORE_VERSIONS={package}."


def _facts(versions: Mapping[str, str]) -> dict[str, str]:
    ignored = setting("IGNORE_VERSIONS") or ()
    facts = {}
    for name, version in versions.items():
        if version and name not in ignored:
            parts = version.partition("+")[0].split(".")
            facts[f"the version of {name}"] = ".".join(parts[:2] if name in FRAMEWORKS else parts)
    return facts
