"""The cache returns a wheel of Horovod only if all inputs of its build are the same."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import horovod_build
import pytest
import wheel_cache
from device import Device
from environment import Environment
from horovod_build import made_from
from prerequisites import output_of

pytestmark = pytest.mark.slow

HERE = Environment(Path(sys.prefix))
CPU = Device(None, "for the CPU")
BOTH = ("torch", "tensorflow")


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty cache folder for one test."""
    monkeypatch.setenv("XDG_CACHE_HOME", f"{tmp_path / 'cache'}")
    return tmp_path / "cache" / "gossip_hvd" / "horovod"


@pytest.fixture(scope="module", autouse=True)
def packages_listed_once() -> Iterator[None]:
    """All environments here have the same build tools, and listing all packages is slow."""
    versions = HERE.versions()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Environment, "versions", lambda _: versions)
        yield


@pytest.fixture(scope="module")
def mpicxx() -> str:
    """The compiler of the MPI that this environment uses."""
    found = shutil.which("mpicxx", path=f"{HERE.programs}{os.pathsep}{os.environ['PATH']}")
    assert found is not None
    return found


def parts(
    environment: Environment = HERE,
    mpi: str = "",
    frameworks: tuple[str, ...] = BOTH,
    device: Device = CPU,
    horovod: str = "0.28.1",
) -> Mapping[str, str]:
    return made_from(environment, horovod, frameworks, device, mpi)


@dataclass(frozen=True)
class OtherEnvironment(Environment):
    """An environment with the packages of this one. A test may replace some of them."""

    def put(self, file: str, text: str) -> None:
        """Add a file that Python finds before the file of this environment."""
        path = self.packages / file
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")


@pytest.fixture
def second_environment(tmp_path: Path) -> OtherEnvironment:
    """Another environment with the same Python and the same packages."""
    folder = tmp_path / "second_environment"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    made = OtherEnvironment(folder)
    (made.packages / "borrowed.pth").write_text(f"{HERE.packages}\n", encoding="utf-8")
    return made


@pytest.mark.extended
def test_equal_inputs_have_the_same_key(mpicxx: str) -> None:
    assert parts(mpi=mpicxx) == parts(mpi=mpicxx)
    assert "" not in parts(mpi=mpicxx).values(), "an input of the build is unknown"


@pytest.mark.extended
def test_every_choice_changes_the_key(mpicxx: str) -> None:
    keys = {
        wheel_cache.key_of(one)
        for one in (
            parts(mpi=mpicxx),
            parts(mpi=mpicxx, frameworks=("torch",)),
            parts(mpi=mpicxx, horovod="0.28.2"),
            parts(mpi=mpicxx, device=Device(Path("/nowhere"), "for GPUs")),
        )
    }
    assert len(keys) == 4


def test_another_folder_changes_the_key(second_environment: OtherEnvironment, mpicxx: str) -> None:
    ours, theirs = parts(mpi=mpicxx), parts(second_environment, mpicxx)
    assert theirs["torch"] == ours["torch"], "both environments must have the same packages"
    assert {name for name in ours if ours[name] != theirs[name]} == {"place"}


TORCH = "__version__ = '2.99.0+cpu'\ncuda = None\ngit_version = 'abc'\n"


@pytest.mark.extended
def test_another_pytorch_changes_the_key(second_environment: OtherEnvironment, mpicxx: str) -> None:
    before = parts(second_environment, mpicxx)
    second_environment.put("torch/__init__.py", "")
    second_environment.put("torch/version.py", TORCH)
    other = parts(second_environment, mpicxx)
    second_environment.put("torch/version.py", TORCH.replace("abc", "def"))  # from another commit
    third = parts(second_environment, mpicxx)
    assert {name for name in before if before[name] != other[name]} == {"torch"}
    assert {name for name in third if third[name] != other[name]} == {"torch"}


@pytest.mark.extended
def test_another_tensorflow_changes_the_key(
    second_environment: OtherEnvironment, mpicxx: str
) -> None:
    before = parts(second_environment, mpicxx)
    about = "tensorflow_cpu-2.99.0.dist-info"
    second_environment.put(f"{about}/METADATA", "Name: tensorflow-cpu\nVersion: 2.99.0\n")
    second_environment.put(f"{about}/RECORD", "tensorflow/lib.so,sha256=abc,1\n")
    other = parts(second_environment, mpicxx)
    second_environment.put(f"{about}/RECORD", "tensorflow/lib.so,sha256=def,1\n")
    third = parts(second_environment, mpicxx)
    assert {name for name in before if before[name] != other[name]} == {"tensorflow"}
    assert {name for name in third if third[name] != other[name]} == {"tensorflow"}


def test_another_python_changes_the_key(second_environment: OtherEnvironment, mpicxx: str) -> None:
    before = parts(second_environment, mpicxx)
    real = (second_environment.programs / "python").resolve()
    (second_environment.programs / "python").unlink()
    (second_environment.programs / "python").write_text(
        f"#!/bin/sh\nexec {real} -c 'import sys; sys.version = \"3.99.0\"; exec(sys.argv[4])' "
        '"$@"\n'
    )
    (second_environment.programs / "python").chmod(0o755)
    assert parts(second_environment, mpicxx)["python"] != before["python"]


@pytest.mark.extended
def test_another_mpi_changes_the_key(tmp_path: Path, mpicxx: str) -> None:
    """The path and the flags may be the same: other bytes in the library are enough."""
    library = tmp_path / "lib" / "libmpi.so"
    library.parent.mkdir()
    library.write_bytes(b"one")
    wrapper = tmp_path / "mpicxx"
    wrapper.write_text(
        f'#!/bin/sh\n[ "$1" = --showme:libdirs ] && echo {library.parent} && exit\n'
        f'exec {mpicxx} "$@"\n'
    )
    wrapper.chmod(0o755)
    one = parts(mpi=f"{wrapper}")
    library.write_bytes(b"two")
    two = parts(mpi=f"{wrapper}")
    assert one["mpi"] != parts(mpi=mpicxx)["mpi"]
    assert {name for name in one if one[name] != two[name]} == {"mpi"}


@pytest.mark.extended
def test_another_compiler_flags_and_cmake_files_change_the_key(
    tmp_path: Path, mpicxx: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = parts(mpi=mpicxx)
    compiler = tmp_path / "c++"
    compiler.write_text('#!/bin/sh\necho "c++ 99.1"\n')
    compiler.chmod(0o755)
    with monkeypatch.context() as changed:
        changed.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
        other = parts(mpi=mpicxx)
    assert {name for name in plain if plain[name] != other[name]} == {"compiler"}
    with monkeypatch.context() as changed:
        changed.setenv("CXXFLAGS", "-O0")
        other = parts(mpi=mpicxx)
    assert {name for name in plain if plain[name] != other[name]} == {"variables"}
    copied = tmp_path / "cmake"
    shutil.copytree(horovod_build.CMAKE_FILES, copied)
    with (copied / "modules" / "FindPytorch.cmake").open("a") as file:
        file.write("# changed\n")
    monkeypatch.setattr(horovod_build, "CMAKE_FILES", copied)
    other = parts(mpi=mpicxx)
    assert {name for name in plain if plain[name] != other[name]} == {"cmake files"}


def test_only_a_wheel_with_the_same_key_is_found(tmp_path: Path) -> None:
    wheel = tmp_path / "horovod-0.28.1-cp311-cp311-linux_x86_64.whl"
    wheel.write_bytes(b"bytes of a wheel")
    target = tmp_path / "target"
    target.mkdir()
    assert wheel_cache.take({"torch": "1"}, target) is None
    assert wheel_cache.keep(wheel, {"torch": "1"})
    found = wheel_cache.take({"torch": "1"}, target)
    assert found == target / wheel.name
    assert found.read_bytes() == b"bytes of a wheel"
    assert wheel_cache.take({"torch": "2"}, target) is None


@pytest.mark.parametrize("damage", ["bytes", "parts", "json", "wheel gone"])
def test_a_damaged_entry_is_not_used(damage: str, tmp_path: Path, cache: Path) -> None:
    wheel = tmp_path / "horovod.whl"
    wheel.write_bytes(b"whole")
    target = tmp_path / "target"
    target.mkdir()
    wheel_cache.keep(wheel, {"torch": "1"})
    (entry,) = cache.iterdir()
    made = entry / "made_from.json"
    if damage == "bytes":
        (entry / "horovod.whl").write_bytes(b"torn")
    elif damage == "parts":
        made.write_text(made.read_text().replace('"torch": "1"', '"torch": "2"'))
    elif damage == "json":
        made.write_text("{")
    else:
        (entry / "horovod.whl").unlink()
    assert wheel_cache.take({"torch": "1"}, target) is None
    assert list(target.iterdir()) == []


def test_the_cache_keeps_twelve_wheels(tmp_path: Path, cache: Path) -> None:
    wheel = tmp_path / "horovod.whl"
    wheel.write_bytes(b"x")
    for number in range(wheel_cache.WHEELS_KEPT + 3):
        wheel_cache.keep(wheel, {"torch": f"{number}"})
        entry = cache / wheel_cache.key_of({"torch": f"{number}"})
        os.utime(entry, (number + 1e9, number + 1e9))
    assert len(list(cache.iterdir())) == wheel_cache.WHEELS_KEPT
    assert wheel_cache.take({"torch": "0"}, tmp_path / "cache") is None


def test_a_cache_that_cannot_be_written_is_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wheel = tmp_path / "horovod.whl"
    wheel.write_bytes(b"x")
    (tmp_path / "file").write_bytes(b"")
    monkeypatch.setenv("XDG_CACHE_HOME", f"{tmp_path / 'file'}")
    assert not wheel_cache.keep(wheel, {"torch": "1"})


def test_a_relative_cache_folder_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "relative")
    assert wheel_cache.folder() == Path.home() / ".cache" / "gossip_hvd" / "horovod"


def test_the_name_of_the_compiler_can_be_run() -> None:
    assert output_of("c++", "--version")
