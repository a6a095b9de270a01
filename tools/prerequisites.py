"""Checks what must be installed on the machine: Python, a C++20 compiler, make and CMake."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from console import SetupError

PYTHON_VERSIONS = ("3.10", "3.11", "3.12", "3.13", "3.14")
ABOUT_PYTHON = """
import importlib.util, platform, sys, sysconfig
print(getattr(sys, "_base_executable", sys.executable))
print(sys.version.split()[0])
print(sysconfig.get_path("include"))
print(importlib.util.find_spec("ensurepip") is not None)
print(platform.python_implementation())
print(bool(sysconfig.get_config_var("Py_GIL_DISABLED")))
print("--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""))
"""
SYSTEM_PROGRAMS = Path("/usr/bin")
OLDEST_CMAKE = (3, 19)  # cmake/adjustments.cmake defers a call


@dataclass(frozen=True)
class Python:
    """A Python interpreter that can make the environment."""

    executable: str
    version: str
    include: str
    can_make_venv: bool
    optimized: bool

    @property
    def minor(self) -> str:
        """The version as Debian names its packages, such as ``3.11``."""
        return ".".join(self.version.split(".")[:2])

    @property
    def has_headers(self) -> bool:
        """Whether extensions can be compiled for it."""
        return Path(self.include, "Python.h").is_file()

    @property
    def complete(self) -> bool:
        """Whether it has the parts that distributions put into packages of their own."""
        return self.has_headers and self.can_make_venv


@dataclass(frozen=True)
class SystemMPI:
    """An MPI that is installed on the machine.

    Attributes:
        compiler: the path of its ``mpicxx``.
        version: such as ``4.1.4``; empty if it cannot be used.
        refused: why it cannot be used; empty if it can.
        name: ``Open MPI`` or ``MPICH``.
    """

    compiler: str
    version: str = ""
    refused: str = ""
    name: str = "Open MPI"

    @property
    def is_default(self) -> bool:
        """Whether it is taken without ``MPI=system``: the wheel has the same version."""
        return self.name == "Open MPI" and self.version.startswith("4.1.")


def find_python(wanted: str, remembered: str) -> Python:
    """Find the interpreter to use: the wanted one, else the remembered one, else one on PATH.

    Of those on PATH an incomplete one is the last choice; ``check_tools`` says what it lacks.

    Args:
        wanted: a name or path that the user has given; may be empty.
        remembered: the interpreter that has made the environment; may be empty.

    Raises:
        SetupError: none can be used; the text lists those that were tried, each with the reason.
    """
    # The oldest comes last, since the default versions of packages need the next one.
    names = [f"python{version}" for version in (*PYTHON_VERSIONS[1:], PYTHON_VERSIONS[0])]
    refused: dict[str, str] = {}
    incomplete: list[Python] = []
    for name in [wanted] if wanted else [remembered, *names, "python3", "python"]:
        found = _inspect_python(os.path.expanduser(name)) if name else ""
        if isinstance(found, Python):
            if name in (wanted, remembered):
                return found
            found = _or_the_systems(found)
            if found.complete:
                return found
            incomplete.append(found)
        elif found:
            refused[name] = found
    if incomplete:
        return incomplete[0]
    if wanted:
        refused.update({name: why for name in names if (why := _verdict(name))})
    versions = " or ".join([", ".join(PYTHON_VERSIONS[:-1]), PYTHON_VERSIONS[-1]])
    tried = "".join(f"\n  {name}: {why}" for name, why in refused.items()) or "\n  none at all"
    start = f"PYTHON={wanted} does not serve" if wanted else "No Python serves"
    raise SetupError(
        f"{start}; CPython {versions} would. Tried:{tried}\n"
        f"Name one with make setup PYTHON=/path/to/python, or on Debian install one: "
        f"apt-get install python3 python3-dev python3-venv"
    )


def check_tools(python: Python) -> None:
    """Check everything that the build needs, before anything is downloaded.

    Raises:
        SetupError: names all that is missing, and the packages to install.
    """
    missing = dict(_missing_tools(python))
    if missing:
        raise SetupError(
            f"Missing on this machine: {', '.join(missing)}; "
            f"on Debian install: apt-get install {' '.join(missing.values())}"
        )


def find_system_mpi(ignore: Path) -> SystemMPI | None:
    """Find the MPI on PATH; None if there is none.

    Args:
        ignore: the environment's own folder of programs, which may be on PATH too.
    """
    folders = os.environ.get("PATH", os.defpath).split(os.pathsep)
    own = os.path.realpath(ignore)
    path = os.pathsep.join(folder for folder in folders if os.path.realpath(folder) != own)
    compiler = shutil.which("mpicxx", path=path)
    if compiler is None:
        return None
    mpirun = shutil.which("mpirun", path=path)
    if mpirun is None:
        return SystemMPI(compiler, refused=f"{compiler} has no mpirun beside it")
    launcher = output_of(mpirun, "--version")
    hydra = re.search(r"HYDRA build details:\s+Version:\s+(\S+)", launcher)
    found = re.search(r"Open MPI v?(\d+\.\d+\.\d+)", output_of(compiler, "--showme:version"))
    if found is None and hydra is not None:
        return SystemMPI(compiler, hydra[1], name="MPICH")
    if found is None and not re.search("Open MPI|OpenRTE", launcher):
        return SystemMPI(compiler, refused=f"{compiler} is neither Open MPI nor MPICH")
    if found is None or hydra is not None:
        return SystemMPI(compiler, refused=f"{compiler} and {mpirun} belong to different MPIs")
    if not found[1].startswith(("4.1.", "5.")):
        return SystemMPI(compiler, refused=f"{compiler} is Open MPI {found[1]}, not 4.1 or 5")
    return SystemMPI(compiler, found[1])


def cxx() -> list[str]:
    """The command of the C++ compiler; ``CXX`` may have several words, as in ``ccache g++``."""
    given = os.environ.get("CXX", "").strip()
    return [given] if shutil.which(given) else given.split() or ["c++"]


def output_of(*command: str) -> str:
    """The output of a command; empty if it cannot be started or fails."""
    try:
        finished = subprocess.run(command, check=False, capture_output=True, text=True)
    except OSError:
        return ""
    return finished.stdout if finished.returncode == 0 else ""


def _inspect_python(name: str) -> Python | str:
    """Find out about an interpreter; returns the reason if it cannot be used."""
    try:
        finished = subprocess.run(
            [name, "-c", ABOUT_PYTHON], check=False, capture_output=True, text=True
        )
    except OSError as error:
        return "not on PATH" if error.errno == 2 else f"does not start ({error.strerror})"
    answer = finished.stdout.splitlines()
    if finished.returncode != 0 or len(answer) != 7:
        said = (finished.stderr.strip().splitlines() or ["it says nothing"])[0]
        return f"{shutil.which(name) or name} is there and does not start: {said}"
    python = Python(answer[0], answer[1], answer[2], answer[3] == "True", answer[6] == "True")
    if answer[4] != "CPython":
        return f"is {answer[4]}, for which there are no wheels"
    if answer[5] == "True":
        return f"is Python {python.version} without the global lock, which Horovod cannot use"
    if python.minor not in PYTHON_VERSIONS:
        return f"is Python {python.version}, {python.executable}"
    return python


def _or_the_systems(python: Python) -> Python:
    """The system's interpreter of the same version, if this one was built without optimizations.

    pyenv builds so by default, and distributions do not. Theirs run Python code a third faster.
    """
    if python.optimized:
        return python
    other = _inspect_python(f"{SYSTEM_PROGRAMS}/python{python.minor}")
    return other if isinstance(other, Python) and other.complete else python


def _verdict(name: str) -> str:
    """Describe an interpreter that could be used instead; empty if there is none."""
    found = _inspect_python(name)
    if isinstance(found, Python):
        return f"would serve: Python {found.version}, {found.executable}"
    return "" if found == "not on PATH" else found


def _missing_tools(python: Python) -> Iterator[tuple[str, str]]:
    """What is missing, each with the Debian package that has it."""
    if not _compiles_cxx20():
        given = os.environ.get("CXX", "").strip()
        yield "a C++20 compiler" + (f" (CXX is {given!r})" if given else ""), "g++"
    if shutil.which("make") is None:
        yield "make", "make"
    cmake = _cmake_version()
    if cmake < OLDEST_CMAKE:
        found = f" (found {'.'.join(map(str, cmake))})" if cmake != (0,) else ""
        yield f"CMake {'.'.join(map(str, OLDEST_CMAKE))} or newer{found}", "cmake"
    if not python.has_headers:
        yield f"the headers of Python {python.minor}", f"python{python.minor}-dev"
    if not python.can_make_venv:
        yield f"the venv module of Python {python.minor}", f"python{python.minor}-venv"


def _compiles_cxx20() -> bool:
    """Whether the compiler can be started and has the headers of C++20."""
    command = [*cxx(), "-std=c++20", "-fsyntax-only", "-x", "c++", "-"]
    try:
        finished = subprocess.run(
            command, input=b"#include <span>\n", check=False, capture_output=True
        )
    except OSError:
        return False
    return finished.returncode == 0


def _cmake_version() -> tuple[int, ...]:
    """CMake's version; (0,) if it is not installed."""
    found = re.search(r"version (\d+)\.(\d+)", output_of("cmake", "--version"))
    return tuple(map(int, found.groups())) if found else (0,)
