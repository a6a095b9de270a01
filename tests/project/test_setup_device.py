"""The device for which Horovod is built: PyTorch or the user chooses it."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from console import SetupError
from device import COMPILER_WHEELS, NEEDED_FILES, Device, choose_device, installed_torch
from environment import Environment
from horovod_build import CMAKE_FILES, build_variables, compilers_at_once
from launch import SLOWER


@dataclass(frozen=True)
class PreparedEnvironment(Environment):
    """An environment whose files a test creates. It installs nothing and records the requests."""

    requested: list[str] = field(default_factory=list)
    problem: str = ""

    def install(self, *arguments: str, log: str) -> None:
        self.requested.extend(arguments)
        if self.problem:
            raise SetupError(self.problem)


def prepared_environment(folder: Path, cuda: str | None, problem: str = "") -> PreparedEnvironment:
    """An environment with a PyTorch that was built for this version of CUDA, or for the CPU."""
    command = [sys.executable, "-m", "venv", "--without-pip", folder / "env"]
    subprocess.run(command, check=True)
    made = PreparedEnvironment(folder / "env", problem=problem)
    torch = made.packages / "torch"
    torch.mkdir()
    (torch / "__init__.py").write_text("raise ImportError('not needed')\n")
    (torch / "version.py").write_text(
        f"__version__ = '2.99.0'\ncuda = {cuda!r}\ngit_version = 'abc'\n"
    )
    return made


def create_wheels(made: PreparedEnvironment) -> None:
    """Create empty files with the names of the files in NVIDIA's wheels."""
    nvidia = made.packages / "nvidia"
    files = [nvidia / "cu13" / name for name in (*NEEDED_FILES, "lib/libcudart.so.13")]
    files += [nvidia / "nccl" / name for name in ("include/nccl.h", "lib/libnccl.so.2")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


def test_the_version_of_pytorch_is_read_without_importing_it(tmp_path: Path) -> None:
    torch = installed_torch(prepared_environment(tmp_path, "13.0"))
    assert torch is not None
    assert (torch.version, torch.cuda, torch.commit) == ("2.99.0", "13.0", "abc")


@pytest.mark.parametrize(("wanted", "cuda"), [("auto", None), ("cpu", "13.0"), ("cpu", None)])
def test_for_the_cpu_nothing_is_installed(wanted: str, cuda: str | None, tmp_path: Path) -> None:
    made = prepared_environment(tmp_path, cuda)
    assert choose_device(wanted, made) == Device(None, "for the CPU")
    assert made.requested == []


def test_cuda_is_refused_with_a_pytorch_for_the_cpu(tmp_path: Path) -> None:
    with pytest.raises(SetupError, match=r"needs a CUDA build of PyTorch, and 2\.99\.0 is for the"):
        choose_device("cuda", prepared_environment(tmp_path, None))


def test_a_toolkit_is_made_of_links_into_the_wheels(tmp_path: Path) -> None:
    made = prepared_environment(tmp_path, "13.0")
    create_wheels(made)
    device = choose_device("auto", made)
    assert device.words == "for GPUs with NCCL, CUDA 13.0"
    assert made.requested == [f"{name}==13.0.*" for name in COMPILER_WHEELS]
    toolkit = device.toolkit
    assert toolkit is not None
    for name in ("bin/nvcc", "include/cuda_runtime.h", "nvvm/bin/cicc", "lib64/libcudart.so"):
        assert (toolkit / name).exists(), name
    for name in ("lib64/libnccl.so", "lib64/libnccl.so.2", "lib64/libcudart_static.a"):
        assert (toolkit / name).exists(), name
    assert choose_device("auto", made) == device, "a second run must find the same device"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cuda", "problem", "words"),
    [
        ("13.0", "The package index cannot be reached.", "The package index cannot be reached."),
        ("13.0", "", "NVIDIA's wheels lack "),
        ("12.8", "", "wheels for CUDA 12.8 do not make a toolkit"),
    ],
)
def test_an_incomplete_toolkit_means_the_cpu_or_an_error(
    cuda: str, problem: str, words: str, tmp_path: Path
) -> None:
    made = prepared_environment(tmp_path, cuda, problem)
    device = choose_device("auto", made)
    assert device.toolkit is None
    assert "for the CPU, where tensors on a GPU would be copied through the host" in device.words
    assert words in device.words
    with pytest.raises(SetupError, match=words):
        choose_device("cuda", made)


def test_variables_of_another_build_do_not_change_the_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = prepared_environment(tmp_path, "13.0")
    create_wheels(made)
    monkeypatch.setenv("HOROVOD_GPU_OPERATIONS", "MPI")
    monkeypatch.setenv("HOROVOD_WITHOUT_PYTORCH", "1")
    monkeypatch.setenv("HOROVOD_BUILD_ARCH_FLAGS", "-mavx")
    cpu = build_variables(made, ("torch",), Device(None, "for the CPU"))
    assert "HOROVOD_GPU_OPERATIONS" not in cpu
    assert "HOROVOD_WITHOUT_PYTORCH" not in cpu
    assert cpu["HOROVOD_BUILD_ARCH_FLAGS"] == "-mavx"
    gpu = build_variables(made, ("torch",), choose_device("auto", made))
    assert gpu["HOROVOD_GPU_OPERATIONS"] == "NCCL"
    assert gpu["PATH"].split(os.pathsep)[1] == f"{made.records / 'cuda' / 'bin'}"


def test_fewer_compilers_may_be_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MAKEFLAGS", "-j1")
    assert compilers_at_once() == 1


LISTS = """
cmake_minimum_required(VERSION 3.19)
project(horovod CXX)
set(CMAKE_MODULE_PATH ${CMAKE_MODULE_PATH} "${PROJECT_SOURCE_DIR}/cmake/Modules/")
set(SOURCES common/common.cc ops/mpi_operations.cc ops/cuda_operations.cc ops/nccl_operations.cc)
set(LINKER_LIBS /lib/libmpi.so /lib/libnccl.so)
find_package(CUDAToolkit QUIET)
set(HAVE_CUDA TRUE)
add_subdirectory(horovod/tensorflow)
find_package(Pytorch REQUIRED)
message(STATUS "seen: ${CUDAToolkit_FOUND};${Pytorch_CUDA};${Pytorch_LIBRARIES}")
message(STATUS "still: ${HAVE_CUDA};${LINKER_LIBS}")
"""
TENSORFLOW_LISTS = """
find_package(Tensorflow REQUIRED)
message(STATUS "TensorFlow: ${HAVE_CUDA};${SOURCES};${LINKER_LIBS}")
"""
TORCH_FINDER = """
set(Pytorch_FOUND TRUE)
set(Pytorch_CUDA TRUE)
set(Pytorch_LIBRARIES /lib/libtorch.so FOUND_LIB_cudart-NOTFOUND /lib/libtorch_cuda.so)
"""


@pytest.mark.extended
@pytest.mark.parametrize("gpu", [False, True])
def test_cmake_builds_for_the_chosen_device(gpu: bool, tmp_path: Path) -> None:
    """Runs the real CMake with a project that searches for packages in the same way as Horovod."""
    modules = tmp_path / "cmake" / "Modules"
    modules.mkdir(parents=True)
    (tmp_path / "CMakeLists.txt").write_text(LISTS)
    (tmp_path / "horovod" / "tensorflow").mkdir(parents=True)
    (tmp_path / "horovod" / "tensorflow" / "CMakeLists.txt").write_text(TENSORFLOW_LISTS)
    (modules / "FindPytorch.cmake").write_text(TORCH_FINDER)
    (modules / "FindTensorflow.cmake").write_text("set(Tensorflow_FOUND TRUE)\n")
    (modules / "FindCUDAToolkit.cmake").write_text("set(CUDAToolkit_FOUND TRUE)\n")
    variables = {name: v for name, v in os.environ.items() if name != "HOROVOD_GPU_OPERATIONS"}
    variables["CMAKE_TOOLCHAIN_FILE"] = f"{CMAKE_FILES / 'toolchain.cmake'}"
    if gpu:
        variables["HOROVOD_GPU_OPERATIONS"] = "NCCL"
    command = ["cmake", "-S", f"{tmp_path}", "-B", f"{tmp_path / 'build'}"]
    done = subprocess.run(
        command, capture_output=True, text=True, env=variables, check=False, timeout=60 * SLOWER
    )
    assert done.returncode == 0, done.stderr
    assert "still: TRUE;/lib/libmpi.so;/lib/libnccl.so" in done.stdout
    if gpu:
        assert "seen: TRUE;TRUE;/lib/libtorch.so;FOUND_LIB_cudart-NOTFOUND;" in done.stdout
        left = "common/common.cc;ops/mpi_operations.cc;/lib/libmpi.so"
        assert f"TensorFlow: FALSE;{left}\n" in done.stdout
    else:
        assert "seen: ;FALSE;/lib/libtorch.so\n" in done.stdout
        assert "ops/nccl_operations.cc" in done.stdout


def test_a_correction_of_horovod_that_does_not_apply_stops_the_build(tmp_path: Path) -> None:
    """No test on a CPU runs the corrections of NCCL's operations, so none may be lost unseen."""
    common = tmp_path / "horovod" / "common"
    common.mkdir(parents=True)
    overflows = "tensor_sizes.resize(requests.size());\ndevices(requests.size());\n"
    (common / "controller.cc").write_text(overflows)
    (common / "controller.h").write_text("class Controller {};\n")
    command = ["cmake", "-P", f"{CMAKE_FILES / 'corrections.cmake'}"]
    done = subprocess.run(
        command, capture_output=True, text=True, cwd=tmp_path, check=False, timeout=60 * SLOWER
    )
    assert done.returncode
    assert "controller.h cannot be corrected" in done.stderr
