"""Reports installed versions, how they were built, and all settings."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import math
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gossip_hvd import __version__
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.failures.redaction import HIDDEN, redacted
from gossip_hvd.info.launch import launch_lines
from gossip_hvd.methods import method_of
from gossip_hvd.methods.recipes import AUTO, BASELINE
from gossip_hvd.settings import PREFIX, VARIABLES, given, setting, stall_limits
from gossip_hvd.transport.mpi.tuning import settings as tuned

PACKAGES = (
    "horovod",
    "torch",
    "tensorflow-cpu",
    "tensorflow",
    "keras",
    "mpi4py",
    "numpy",
    "ml_dtypes",
)
FRAMEWORKS = {"pytorch": ("torch",), "tensorflow": ("tensorflow-cpu", "tensorflow")}
"""Horovod's names of the frameworks, and the packages that contain them."""


def report(nodes: Sequence[dict[str, Any]], tuning: dict[str, dict[str, str]]) -> dict[str, Any]:
    """The whole report as values for JSON.

    Args:
        nodes: of this launch, from ``launch``.
        tuning: from ``mpi_settings``, before MPI was started.
    """
    built = horovod_build()
    return {
        "gossip_hvd": __version__,
        "python": platform.python_version(),
        "system": f"{platform.platform()}, {os.cpu_count()} processors",
        "packages": {name: version for name in PACKAGES if (version := version_of(name))},
        "mpi": mpi_build(),
        "horovod": built,
        "nodes": list(nodes),
        "settings": settings(),
        "options": options(),
        "mpi_settings": tuning,
    }


def mpi_settings() -> dict[str, dict[str, str]]:
    """The settings of Open MPI that this library changes; call it before MPI starts."""
    return {name: {"value": value, "from": source} for name, (value, source) in tuned().items()}


def as_text(facts: dict[str, Any]) -> str:
    """The report as text for the terminal."""
    lines = [f"gossip_hvd {facts['gossip_hvd']}, Python {facts['python']}, {facts['system']}"]
    lines += [f"  {name:16}{version}" for name, version in facts["packages"].items()]
    lines += [f"  {'MPI':16}{facts['mpi']['library']}"]
    lines += [f"  {'mpirun':16}{facts['mpi']['mpirun'] or 'is not on PATH'}"]
    lines += ["Horovod"]
    lines += [f"  {line}" for line in horovod_lines(facts["horovod"])]
    lines += ["this launch", *(f"  {line}" for line in launch_lines(facts["nodes"]))]
    lines += ["settings (an argument in your script beats the environment)"]
    lines += [
        f"  {name:32}{one['value']!s:14}{one['from']:14}{one['meaning']}"
        for name, one in facts["settings"].items()
    ]
    lines += ["options of DistributedOptimizer, if your script gives no others"]
    # The framework's adapter replaces the engine's default.
    timing = {"value": "backward", "from": "default in PyTorch, where possible; else blocking"}
    shown = facts["options"] | {"timing": timing}
    lines += [f"  {name:32}{one['value']!s:14}{one['from']}" for name, one in shown.items()]
    lines += ["settings of Open MPI that init() makes where you have not"]
    lines += [
        f"  {name:32}{one['value']:14}{one['from']}" for name, one in facts["mpi_settings"].items()
    ]
    return "\n".join(lines)


def settings() -> dict[str, dict[str, Any]]:
    """The value of every environment variable, and its source.

    Horovod's variables for stalled waits count where ours are not set.
    """
    limits = dict(zip(("STALL_WARNING", "STALL_TIMEOUT"), stall_limits(), strict=True))
    found = {}
    for name, variable in VARIABLES.items():
        value, source = limits.get(name, setting(name)), _source(name)
        if source == "default" and value != variable.default:
            source = "Horovod's"
        value = "never" if value == math.inf else value
        if (name == "JOB" or variable.is_secret) and source != "default":
            value = HIDDEN  # Whoever knows it can join the job.
        elif isinstance(value, str):
            value = redacted(value)
        found[PREFIX + name] = {"value": value, "from": source, "meaning": variable.meaning}
    return found


def options() -> dict[str, dict[str, Any]]:
    """The method's options, the segments, and how the engine runs; each with its source."""
    defaults = EngineOptions.take({})
    engine = {name: getattr(defaults, name) for name in EngineOptions.names()}
    named = setting("METHOD")
    method = {} if named in (None, AUTO, BASELINE) else method_of(named).options()
    values = {**method, "segments": "blocks", **engine}
    return {name: {"value": value, "from": _source(name.upper())} for name, value in values.items()}


def _source(name: str) -> str:
    """Where the value of a setting comes from."""
    return "environment" if given(name) else "default"


def version_of(package: str) -> str:
    """The installed version of a package; empty if it is not installed."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


ABOUT_MPI = """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
print(MPI.Get_library_version())
"""


def mpi_build() -> dict[str, str]:
    """The MPI that mpi4py uses, and the launcher on PATH.

    This runs in another process, which does not start MPI: on some clusters an MPI that was started
    without its launcher ends its process.
    """
    mpirun = shutil.which("mpirun") or ""
    if importlib.util.find_spec("mpi4py") is None:
        return {"library": "mpi4py is not installed; torchrun does not need it", "mpirun": mpirun}
    command = [sys.executable, "-W", "ignore", "-c", ABOUT_MPI]
    answer = subprocess.run(command, check=False, capture_output=True, text=True)
    lines = answer.stdout.replace(chr(0), "").splitlines()
    problem = (answer.stderr.strip().splitlines() or ["mpi4py finds none"])[-1]
    return {"library": lines[0] if lines else problem, "mpirun": mpirun}


def horovod_build() -> dict[str, Any]:
    """What Horovod was built for; imports none of it.

    Returns:
        ``folder``; ``frameworks`` with the version that Horovod was ``built`` for, the one that is
        ``installed``, and whether that part uses ``nccl``; ``libraries``; ``nccl``, whether any
        part does. Empty without Horovod.
    """
    spec = importlib.util.find_spec("horovod")
    if spec is None or not spec.submodule_search_locations:
        return {}
    folder = Path(spec.submodule_search_locations[0])
    try:
        metadata = json.loads((folder / "metadata.json").read_text(encoding="utf-8"))
    except (OSError, ValueError):
        metadata = {}
    libraries = sorted(folder.glob("*/mpi_lib*.so"))
    with_nccl = {path.parent.name for path in libraries if b"NCCLAllreduce" in path.read_bytes()}
    return {
        "folder": f"{folder}",
        "frameworks": {
            name: {
                "built": metadata[name],
                "installed": next(filter(None, map(version_of, packages)), ""),
                "nccl": name.removeprefix("py") in with_nccl,
            }
            for name, packages in FRAMEWORKS.items()
            if name in metadata
        },
        "libraries": [f"{path.relative_to(folder)}" for path in libraries],
        "nccl": bool(with_nccl),
    }


def horovod_lines(built: dict[str, Any]) -> list[str]:
    """The result of ``horovod_build`` as text; says if it was built for another version."""
    if not built:
        return ["is not installed: make setup builds it, or see docs/reference/installing.md"]
    lines = [f"in {built['folder']}"]
    for name, one in built["frameworks"].items():
        same = one["built"].partition("+")[0] == one["installed"].partition("+")[0]
        other = "" if same else f"; {one['installed'] or 'none'} is installed: build Horovod anew"
        nccl = "with" if one["nccl"] else "without"
        averages = "" if one["nccl"] else ", which are averaged in host memory"
        lines.append(
            f"built for {name} {one['built']}, {nccl} NCCL for GPU tensors{averages}{other}"
        )
    return lines
