"""`make setup` first checks Python, the build tools and MPI, and refuses unsuitable ones."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from console import SetupError
from launch import SLOWER
from prerequisites import _compiles_cxx20, find_python, find_system_mpi

ROOT = Path(__file__).resolve().parents[2]


def program(folder: Path, name: str, text: str) -> Path:
    """Create an executable shell script."""
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n", encoding="utf-8")
    path.chmod(0o755)
    return path


def setup(*arguments: str, tmp_path: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `make setup` for a new environment."""
    return subprocess.run(
        [sys.executable, ROOT / "tools/setup_env.py", "--venv", tmp_path / "env", *arguments],
        capture_output=True,
        text=True,
        timeout=180 * SLOWER,
        check=False,
        env={**os.environ, **variables},
    )


def test_this_python_is_suitable() -> None:
    assert find_python(sys.executable, remembered="").version in sys.version


def test_a_python_that_does_not_start_is_reported_with_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program(tmp_path, "python3.12", "echo 'shim: python3.12: command not found' >&2; exit 127")
    program(tmp_path, "python3.13", "exit 0")
    (tmp_path / "python3.11").symlink_to(sys.executable)
    monkeypatch.setenv("PATH", f"{tmp_path}")
    with pytest.raises(SetupError) as caught:
        find_python("python3.12", remembered="")
    text = f"{caught.value}"
    assert "PYTHON=python3.12 does not serve; CPython 3.10, 3.11, 3.12, 3.13 or 3.14 would" in text
    assert f"{tmp_path}/python3.12 is there and does not start: shim: python3.12" in text
    assert "python3.13 is there and does not start: it says nothing" in text
    assert f"python3.11: would serve: Python {sys.version.split()[0]}" in text or (
        sys.version_info[:2] != (3, 11)
    )


def test_an_old_python_is_reported_with_its_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = "/usr/bin/python3.9\n3.9.2\n/usr/include/python3.9\nTrue\nCPython\nFalse\nTrue"
    program(tmp_path, "python3", f"/bin/cat <<X\n{answer}\nX")
    monkeypatch.setenv("PATH", f"{tmp_path}")
    with pytest.raises(SetupError, match=r"(?s)No Python serves.*python3: is Python 3\.9\.2"):
        find_python("", remembered="")


@pytest.mark.parametrize("reason", ["", "optimized", "wanted", "remembered", "headers", "venv"])
def test_the_systems_python_replaces_a_slow_build_unless_there_is_a_reason(
    reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("own", "system"):
        (tmp_path / name).mkdir()
        facts = name, "3.11.1", tmp_path, reason != "venv", "CPython", False, reason == "optimized"
        program(tmp_path / name, "python3.11", "\n".join(f"echo {fact}" for fact in facts))
    if reason != "headers":
        (tmp_path / "Python.h").touch()
    monkeypatch.setenv("PATH", f"{tmp_path / 'own'}")
    monkeypatch.setattr("prerequisites.SYSTEM_PROGRAMS", tmp_path / "system")
    given = {name: "python3.11" if name == reason else "" for name in ("wanted", "remembered")}
    assert find_python(**given).executable == ("own" if reason else "system")


def test_a_python_without_headers_is_taken_only_if_it_is_named_or_none_has_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for minor, include in {"3.11": tmp_path / "none", "3.12": tmp_path}.items():
        facts = "python", f"{minor}.1", include, True, "CPython", False, True
        program(tmp_path, f"python{minor}", "\n".join(f"echo {fact}" for fact in facts))
    for name in ("PATH", "HOME"):
        monkeypatch.setenv(name, f"{tmp_path}")
    assert find_python("", remembered="").minor == "3.11"
    (tmp_path / "Python.h").touch()
    assert find_python("", remembered="").minor == "3.12"
    assert find_python("~/python3.11", remembered="").minor == "3.11"


def test_a_python_without_the_global_lock_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = "/usr/bin/python3.13t\n3.13.1\n/usr/include/python3.13t\nTrue\nCPython\nTrue\nTrue"
    program(tmp_path, "python3.13t", f"/bin/cat <<X\n{answer}\nX")
    monkeypatch.setenv("PATH", f"{tmp_path}")
    with pytest.raises(SetupError, match="without the global lock"):
        find_python("python3.13t", remembered="")


@pytest.mark.extended
@pytest.mark.parametrize("given", ["", " c++ ", "env c++", "c++ -pipe"])
def test_a_compiler_may_have_several_words(given: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", given)
    assert _compiles_cxx20()


def test_without_a_compiler_and_with_an_old_cmake_one_sentence_says_so(tmp_path: Path) -> None:
    program(tmp_path, "cmake", "echo 'cmake version 3.13.4'")
    (tmp_path / "make").symlink_to("/usr/bin/make")
    done = setup("--python", sys.executable, tmp_path=tmp_path, PATH=f"{tmp_path}", CXX="nothing")
    assert done.returncode == 1
    missing = "a C++20 compiler (CXX is 'nothing'), CMake 3.19 or newer (found 3.13)"
    assert f"Missing on this machine: {missing}" in done.stderr
    assert "apt-get install g++ cmake" in done.stderr
    assert not (tmp_path / "env").exists()


@pytest.mark.parametrize(
    ("option", "value", "words"),
    [
        ("--frameworks", "jax", "FRAMEWORKS takes torch and tensorflow, not jax"),
        ("--device", "tpu", "DEVICE takes auto, cpu or cuda, not tpu"),
        ("--versions", "2042", "VERSIONS takes default, "),
        ("--mpi", "intel", "MPI takes auto, system or wheel, not intel"),
    ],
)
def test_an_unknown_choice_is_refused_with_the_known_ones(
    option: str, value: str, words: str, tmp_path: Path
) -> None:
    done = setup(option, value, tmp_path=tmp_path)
    assert done.returncode == 1
    assert words in done.stderr
    assert "Traceback" not in done.stderr


MPICH = """case "$1" in
-show) echo "c++ -I/opt/include -L/opt/lib -lmpichcxx -lmpich";;
*) echo "c++: error: unrecognized option" >&2; exit 1;;
esac"""


HYDRA = "printf 'HYDRA build details:\\n    Version:       4.3.1\\n'"


def open_mpi(version):
    return (
        f"echo 'mpicxx: Open MPI {version} (Language: C++)'",
        f"echo 'mpirun (Open MPI) {version}'",
    )


@pytest.mark.parametrize(
    ("programs", "expected"),
    [
        (open_mpi("4.1.4"), "Open MPI 4.1.4, default"),
        (open_mpi("5.0.3"), "Open MPI 5.0.3"),
        ((MPICH, HYDRA), "MPICH 4.3.1"),
        (open_mpi("4.0.3"), "mpicxx is Open MPI 4.0.3, not 4.1 or 5"),
        ((MPICH, "echo 'Intel(R) MPI Library'"), "mpicxx is neither Open MPI nor MPICH"),
        ((MPICH, open_mpi("5.0.3")[1]), "mpicxx and mpirun belong to different MPIs"),
        ((open_mpi("5.0.3")[0], HYDRA), "mpicxx and mpirun belong to different MPIs"),
    ],
)
def test_the_machines_mpi_is_taken_or_refused_by_name(tmp_path, monkeypatch, programs, expected):
    for name, text in zip(("mpicxx", "mpirun"), programs, strict=True):
        program(tmp_path, name, text)
    monkeypatch.setenv("PATH", f"{tmp_path}")
    found = find_system_mpi(ignore=tmp_path / "bin")
    taken = f"{found.name} {found.version}" + ", default" * found.is_default
    assert (found.refused.replace(f"{tmp_path}/", "") or taken) == expected


def test_the_mpi_of_the_environment_does_not_count_as_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program(tmp_path, "mpicxx", "echo 'mpicxx: Open MPI 4.1.8 (Language: C++)'")
    (tmp_path / "link").symlink_to(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{tmp_path / 'link'}")
    assert find_system_mpi(ignore=tmp_path) is None
