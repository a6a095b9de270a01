"""Builds Horovod 0.28.1 from its released source for the environment's frameworks and MPI.

Horovod is released as source only, and the frameworks must be installed before it is compiled. So
it cannot be an ordinary dependency of this package. The CMake files in ``cmake/`` set what current
versions of PyTorch and TensorFlow need, and correct a buffer overflow in Horovod's ``join``.

Each framework's part is built as a wheel of its own, so that one can be added later. The wheels are
joined before they are installed.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import re
import shutil
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from console import run_logged
from device import Device, cuda_variables, cuda_wheels, installed_torch
from environment import Environment, contents_hash
from prerequisites import cxx, output_of

CMAKE_FILES = Path(__file__).resolve().parent / "cmake"
GIGABYTES_PER_COMPILER = 2.5
SWITCHES = {"torch": "PYTORCH", "tensorflow": "TENSORFLOW"}
STEERING = ("CC", "CXX", "CFLAGS", "CXXFLAGS", "CPPFLAGS", "LDFLAGS", "AR", "NVCC_APPEND_FLAGS")
"""Variables that change the build, beside those that begin with ``HOROVOD_``."""
ABOUT_TENSORFLOW = """
import hashlib, importlib.metadata
for name in ("tensorflow-cpu", "tensorflow"):
    try:
        found = importlib.metadata.distribution(name)
    except importlib.metadata.PackageNotFoundError:
        continue
    files = hashlib.sha256((found.read_text("RECORD") or "").encode()).hexdigest()
    print(name, found.version, files[:16])
"""
ABOUT_PYTHON = """
import platform, sys, sysconfig
print(sys.version.replace("\\n", " "), sysconfig.get_config_var("EXT_SUFFIX"), sys.base_prefix)
"""


def build_wheel(
    environment: Environment, horovod: str, frameworks: Sequence[str], device: Device
) -> Path:
    """Compile Horovod into a wheel for this environment only.

    Args:
        environment: the environment; the wheel and the log go to its records.
        horovod: Horovod's version.
        frameworks: ``torch``, ``tensorflow`` or both.
        device: the CPU or GPUs.

    Returns:
        The wheel's path.

    Raises:
        SetupError: the build failed; the text names the log, and the reason if it is known.
    """
    folder = environment.records / "wheel"
    shutil.rmtree(folder, ignore_errors=True)
    # The wheel contains paths of this environment, so pip must not cache it for others.
    options = ["--verbose", "--no-cache-dir", "--no-deps", "--no-build-isolation"]
    source = ["--no-binary", "horovod", f"horovod=={horovod}", "--wheel-dir", f"{folder}"]
    run_logged(
        [f"{environment.python}", "-m", "pip", "wheel", *options, *source],
        log=environment.records / "horovod.log",
        environment=build_variables(environment, frameworks, device),
        progress=compiled_so_far,
    )
    return next(folder.glob("horovod-*.whl"))


def join_wheels(environment: Environment, wheels: Sequence[Path]) -> Path:
    """Make one wheel of Horovod from wheels that were built for one framework each.

    They differ in their library, and in the file that says what it was built for.
    """
    if len(wheels) == 1:
        return wheels[0]
    folder = environment.records / "wheel"
    shutil.rmtree(folder, ignore_errors=True)
    files = folder / "files"
    metadata = files / "horovod" / "metadata.json"
    built_for: dict[str, str] = {}
    for wheel in reversed(wheels):  # The first one's requirements count: PyTorch's part needs more.
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(files)
        built_for.update(json.loads(metadata.read_text(encoding="utf-8")))
    metadata.write_text(json.dumps(built_for), encoding="utf-8")
    pack = [f"{environment.python}", "-m", "wheel", "pack", "--dest-dir", f"{folder}", f"{files}"]
    run_logged(pack, log=environment.records / "horovod-join.log")
    shutil.rmtree(files)
    return next(folder.glob("horovod-*.whl"))


def build_variables(
    environment: Environment, frameworks: Sequence[str], device: Device
) -> dict[str, str]:
    """The environment variables of Horovod's build, including those of the caller."""
    # FRAMEWORKS and DEVICE decide; remove variables that contradict them.
    decided = re.compile(r"HOROVOD_(GPU|CUDA|NCCL|WITH|CPU_OPERATIONS)")
    inherited = {name: value for name, value in os.environ.items() if not decided.match(name)}
    chosen = {
        f"HOROVOD_{'WITH' if framework in frameworks else 'WITHOUT'}_{switch}": "1"
        for framework, switch in SWITCHES.items()
    }
    folders = [environment.programs]
    if device.toolkit is not None:
        chosen.update(cuda_variables(device.toolkit, environment))
        folders.append(device.toolkit / "bin")
    path = [*map(str, folders), os.environ.get("PATH", os.defpath)]
    return {
        **inherited,
        **chosen,
        "HOROVOD_WITH_MPI": "1",
        "HOROVOD_WITHOUT_GLOO": "1",  # only for the elastic launcher, which does not use MPI
        "HOROVOD_WITHOUT_MXNET": "1",
        "CMAKE_TOOLCHAIN_FILE": f"{CMAKE_FILES / 'toolchain.cmake'}",
        "CMAKE_POLICY_VERSION_MINIMUM": "3.5",  # else CMake 4 refuses older parts of Horovod
        "CPATH": os.pathsep.join(map(str, tensorflow_headers(environment))),
        "PATH": os.pathsep.join(path),
        "MAKEFLAGS": f"-j{compilers_at_once()}",
    }


def made_from(
    environment: Environment,
    horovod: str,
    frameworks: Sequence[str],
    device: Device,
    mpi_compiler: str,
) -> Mapping[str, str]:
    """Describe everything that a built wheel depends on, for the key of the cache.

    Args:
        environment: the environment with Python, the frameworks and NVIDIA's wheels.
        horovod: Horovod's version.
        frameworks: ``torch``, ``tensorflow`` or both.
        device: the CPU or GPUs.
        mpi_compiler: the path of MPI's ``mpicxx``.
    """
    torch = installed_torch(environment) if "torch" in frameworks else None
    tensorflow = environment.ask(ABOUT_TENSORFLOW) if "tensorflow" in frameworks else ""
    steering = {
        name: value
        for name, value in sorted(os.environ.items())
        if name in STEERING or name.startswith("HOROVOD_")
    }
    versions = environment.versions()
    compiler = cxx()
    return {
        "horovod": horovod,
        "frameworks": " ".join(frameworks),
        "place": f"{environment.folder.resolve()}",
        "python": environment.ask(ABOUT_PYTHON),
        "torch": f"{torch}",
        "tensorflow": tensorflow,
        "mpi": about_mpi(mpi_compiler),
        "device": cuda_wheels(environment) if device.toolkit is not None else "cpu",
        "compiler": f"{shutil.which(compiler[0])} {output_of(*compiler, '--version')}",
        "cmake": output_of("cmake", "--version"),
        "cmake files": ", ".join(map(contents_hash, sorted(CMAKE_FILES.rglob("*.cmake")))),
        "build tools": " ".join(f"{name} {versions.get(name)}" for name in ("setuptools", "wheel")),
        "variables": f"{steering}",
        "machine": f"{platform.machine()} {processor_features()}",
    }


def about_mpi(compiler: str) -> str:
    """MPI's compiler with its version and flags, and a hash of the MPI library."""
    flags = output_of(compiler, "-show")  # Open MPI and MPICH
    folders = output_of(compiler, "--showme:libdirs").split() or re.findall(r" -L(\S+)", flags)
    names = ("libmpi.so*", "libmpich.so*")
    libraries = [path for one in folders for n in names for path in sorted(Path(one).glob(n))]
    hashed = (hashlib.sha256(path.read_bytes()).hexdigest()[:16] for path in libraries[:1])
    version = output_of(compiler, "--showme:version").strip()
    return f"{compiler} {version} {flags.strip()} {''.join(hashed)}"


def processor_features() -> str:
    """The features of this processor that Horovod's build uses."""
    try:
        text = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    except OSError:
        return ""
    found = re.search(r"^flags\s*:(.*)$", text, re.MULTILINE)
    flags = found[1].split() if found else []
    return " ".join(name for name in ("avx", "f16c", "fma") if name in flags)


def tensorflow_headers(environment: Environment) -> list[Path]:
    """Folders of headers that TensorFlow includes, but installs in other places."""
    packages = environment.folder.glob("lib/python3*/site-packages/tensorflow/include/external")
    inner = ("highwayhash", "farmhash_archive/src")
    return [external / folder for external in packages for folder in inner]


def compilers_at_once() -> int:
    """Number of compilers to run at once: one for each core, or fewer if memory is small."""
    asked = re.search(r"-j\s*(\d+)", os.environ.get("MAKEFLAGS", ""))
    if asked is not None:
        return int(asked[1])
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return max(1, min(len(os.sched_getaffinity(0)), int(memory / GIGABYTES_PER_COMPILER)))


def compiled_so_far(log: str) -> str:
    """The last percentage that CMake printed."""
    percentages = re.findall(r"^\s*\[\s*(\d+)%\]", log, re.MULTILINE)
    return f"compiling, {percentages[-1]} %" if percentages else "configuring"
