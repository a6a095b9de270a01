"""Chooses between TensorFlow's builds for the CPU and for NVIDIA's GPUs, and installs the latter.

The two are different packages that have the same files. The GPU build also cannot share an
environment with PyTorch's CUDA build: they need cuDNN and NCCL for different versions of CUDA,
whose wheels overwrite each other's files. Then PyTorch keeps the GPUs.
"""

from __future__ import annotations

import re

from device import installed_torch
from environment import Environment
from prerequisites import output_of

CPU_BUILD, GPU_BUILD = "tensorflow-cpu", "tensorflow"
ON_GPUS = "TensorFlow is for GPUs; Horovod averages its gradients in host memory, without NCCL"
BESIDE_TORCH = (
    "TensorFlow is for the CPU only, since its CUDA libraries would overwrite PyTorch's. For Keras "
    "on GPUs set KERAS_BACKEND=torch, or: make clean && "
    "make setup FRAMEWORKS=tensorflow DEVICE=cuda"
)
WITHOUT_GPU = "TensorFlow is for the CPU, since this machine shows no GPU; for GPUs say DEVICE=cuda"


def wants_gpus(device: str, environment: Environment) -> bool:
    """Whether TensorFlow is to use GPUs.

    Under ``auto`` an installed GPU build stays, since a cluster's login node often has no GPU.
    """
    if device != "auto":
        return device == "cuda"
    has_gpu = output_of("nvidia-smi", "--list-gpus").startswith("GPU")
    return has_gpu or _is_installed(GPU_BUILD, environment)


def has_cuda_torch(environment: Environment) -> bool:
    """Whether the environment has a CUDA build of PyTorch."""
    torch = installed_torch(environment)
    return torch is not None and bool(torch.cuda)


def install_gpu_build(environment: Environment, version: str) -> None:
    """Install the GPU build with NVIDIA's libraries, in place of the CPU build."""
    if _is_installed(CPU_BUILD, environment):
        environment.pip("uninstall", "--yes", CPU_BUILD, log="tensorflow-uninstall.log")
    environment.install(f"{GPU_BUILD}[and-cuda]=={version}", log="tensorflow.log")
    # Some releases do not search all folders of NVIDIA's wheels, but all search their own.
    packages = environment.packages
    for library in packages.glob("nvidia/*/lib/*.so*"):
        link = packages / "tensorflow" / library.name
        link.unlink(missing_ok=True)
        link.symlink_to(library)


def remove_gpu_build(environment: Environment) -> None:
    """Remove the GPU build if it is installed, with NVIDIA's wheels unless PyTorch needs them."""
    if not _is_installed(GPU_BUILD, environment):
        return
    for link in filter(lambda path: path.is_symlink(), environment.packages.glob("tensorflow/*")):
        link.unlink()
    nvidia = [name for name in environment.versions() if re.fullmatch(r"nvidia-.*-cu\d+", name)]
    unused = [] if has_cuda_torch(environment) else nvidia
    environment.pip("uninstall", "--yes", GPU_BUILD, *unused, log="tensorflow-uninstall.log")


def describe(device: str, environment: Environment) -> str:
    """Tell the user what the installed TensorFlow runs on, and how to change that."""
    if _is_installed(GPU_BUILD, environment):
        return ON_GPUS
    if device == "cpu":
        return "TensorFlow is for the CPU"
    return BESIDE_TORCH if has_cuda_torch(environment) else WITHOUT_GPU


def _is_installed(build: str, environment: Environment) -> bool:
    """Looks at folders only, since every run of the set-up asks."""
    about = f"lib/python3*/site-packages/{build.replace('-', '_')}-[0-9]*.dist-info"
    return any(environment.folder.glob(about))
