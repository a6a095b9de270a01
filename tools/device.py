"""Chooses whether Horovod is built for the CPU or for NVIDIA's GPUs, and provides the CUDA toolkit.

PyTorch's CUDA build installs NVIDIA's runtime, headers and NCCL as wheels, and the compiler nvcc is
a wheel too. Their files are in several folders, and two links that the linker needs are missing. So
a folder of links is made that looks like an installed CUDA toolkit. Compiling needs neither a GPU
nor a driver.
"""

from __future__ import annotations

import json
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from console import SetupError
from environment import Environment

DEVICES = ("auto", "cpu", "cuda")
COMPILER_WHEELS = ("nvidia-cuda-nvcc", "nvidia-cuda-crt", "nvidia-nvvm", "nvidia-cuda-cccl")
NEEDED_FILES = (
    "bin/nvcc",
    "nvvm/bin/cicc",
    "include/cuda_runtime.h",
    "include/crt/host_config.h",
    "include/cusparse.h",
    "include/cublas_v2.h",
    "include/cusolverDn.h",
    "lib/libcudart_static.a",
)
WITHOUT_GPU = "tensors on a GPU would be copied through the host for every average inside a node"

ABOUT_TORCH = """
import importlib.util, json, pathlib, runpy
spec = importlib.util.find_spec("torch")  # reads one file; to import PyTorch takes seconds
said = runpy.run_path(str(pathlib.Path(spec.origin).with_name("version.py")))
print(json.dumps([said["__version__"], said["cuda"] or "", said["git_version"]]))
"""


@dataclass(frozen=True)
class InstalledTorch:
    """The version of the installed PyTorch, its CUDA version and its commit."""

    version: str
    cuda: str
    commit: str


@dataclass(frozen=True)
class Device:
    """What Horovod will be built for.

    Attributes:
        toolkit: the folder of the CUDA toolkit; None for the CPU.
        words: a description for the user.
    """

    toolkit: Path | None
    words: str


def installed_torch(environment: Environment) -> InstalledTorch | None:
    """The environment's PyTorch, None if it has none."""
    answer = environment.ask(ABOUT_TORCH)
    return InstalledTorch(*json.loads(answer)) if answer else None


def choose_device(wanted: str, environment: Environment) -> Device:
    """Choose what to build for, and install the wheels that the build needs.

    Args:
        wanted: ``auto``, ``cpu`` or ``cuda``; ``auto`` takes the device of the installed PyTorch.
        environment: the environment with PyTorch.

    Raises:
        SetupError: ``cuda`` is wanted and not possible.
    """
    torch = installed_torch(environment)
    if wanted == "cpu" or (wanted == "auto" and (torch is None or not torch.cuda)):
        return Device(None, "for the CPU")
    if torch is None:
        raise SetupError("Horovod is built for GPUs only with PyTorch, which is not installed.")
    if not torch.cuda:
        raise SetupError(
            f"DEVICE=cuda needs a CUDA build of PyTorch, and {torch.version} is for the CPU: say "
            f"VERSIONS=newest, or take the index of CPU builds and folders of wheels out of pip's "
            f"configuration, then make clean and make setup again."
        )
    try:
        toolkit = make_toolkit(torch.cuda, environment)
    except SetupError as error:
        if wanted == "cuda":
            raise
        return Device(None, cpu_instead(f"{error}"))
    return Device(toolkit, f"for GPUs with NCCL, CUDA {torch.cuda}")


def cpu_instead(reason: str) -> str:
    """Tells the user why Horovod is built for the CPU although PyTorch is built for GPUs."""
    return f"for the CPU, where {WITHOUT_GPU}, because: {reason}"


def make_toolkit(cuda: str, environment: Environment) -> Path:
    """Make a folder that looks like an installed CUDA toolkit, of links into NVIDIA's wheels.

    Args:
        cuda: the CUDA version that PyTorch was built with, such as ``13.0``.
        environment: the environment with the wheels; the compiler's wheels are installed here.

    Raises:
        SetupError: a wheel cannot be installed, or lacks a file.
    """
    major = cuda.partition(".")[0]
    if int(major) < 13:
        raise SetupError(
            f"NVIDIA's wheels for CUDA {cuda} do not make a toolkit; take PyTorch 2.11 or newer "
            f"from the ordinary index, which is built with CUDA 13."
        )
    # PyTorch's requirements demand one minor version for the compiler and the headers.
    there = environment.versions()
    lacking = [name for name in COMPILER_WHEELS if not there.get(name, "").startswith(f"{cuda}.")]
    if lacking:
        wheels = [f"{name}=={cuda}.*" for name in lacking]
        environment.install(*wheels, log="cuda-compiler.log")
    nvidia = environment.packages / "nvidia"
    home, nccl = nvidia / f"cu{major}", nvidia / "nccl"
    wanted = [home / name for name in NEEDED_FILES]
    wanted += [home / f"lib/libcudart.so.{major}", nccl / "include/nccl.h"]
    missing = [path for path in [*wanted, nccl / "lib/libnccl.so.2"] if not path.exists()]
    if missing:
        raise SetupError(
            f"NVIDIA's wheels lack {missing[0]}; install a CUDA toolkit's wheel of it."
        )
    toolkit = environment.records / "cuda"
    shutil.rmtree(toolkit, ignore_errors=True)
    (toolkit / "lib64").mkdir(parents=True)
    for name in ("bin", "include", "nvvm"):
        (toolkit / name).symlink_to(home / name)
    for library in sorted((home / "lib").glob("libcuda*")):
        (toolkit / "lib64" / library.name).symlink_to(library)
    (toolkit / "lib64" / "libcudart.so").symlink_to(f"libcudart.so.{major}")
    for name in ("libnccl.so", "libnccl.so.2"):
        (toolkit / "lib64" / name).symlink_to(nccl / "lib" / "libnccl.so.2")
    return toolkit


def cuda_variables(toolkit: Path, environment: Environment) -> dict[str, str]:
    """The environment variables of Horovod's build for GPUs."""
    nccl = environment.packages / "nvidia" / "nccl"
    return {
        "HOROVOD_GPU_OPERATIONS": "NCCL",
        "HOROVOD_CUDA_HOME": f"{toolkit}",
        "CUDA_HOME": f"{toolkit}",
        "HOROVOD_NCCL_INCLUDE": f"{nccl / 'include'}",
        "HOROVOD_NCCL_LIB": f"{toolkit / 'lib64'}",
        "HOROVOD_NCCL_LINK": "SHARED",  # the wheel has no static library
        "LIBRARY_PATH": f"{toolkit / 'lib64'}",
        # CMake needs one architecture at first; later Horovod lists all that the compiler supports.
        "CUDAARCHS": "75",
    }


def cuda_wheels(environment: Environment) -> str:
    """The versions of NVIDIA's wheels, for the key of a cached wheel of Horovod."""
    versions = environment.versions()
    named = (f"{name} {version}" for name, version in sorted(versions.items()))
    return ", ".join(one for one in named if re.match(r"nvidia-(cuda|nccl|nvvm|cu)", one))
