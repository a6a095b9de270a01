"""The wheel of gossip_hvd: its build, files and requirements, and training once it is installed."""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from pathlib import Path
from typing import Any

import pytest
from environment import Environment
from launch import LEAN, PROGRAMS, SLOWER
from packaging.requirements import Requirement
from test_setup_versions import PROJECT

from gossip_hvd import __version__
from gossip_hvd.buffer import library_file

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
HERE = Environment(Path(sys.prefix))
SOURCES = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
ADDRESS = "https://github.com/owner/name"
DEPENDENCIES = PROJECT["dependencies"]
SETTING = "GOSSIP_SOURCE_URL"
COMPILERS = re.compile(r"(.*-)?(cc|gcc|clang|c89|c99|c\+\+|g\+\+|clang\+\+|as|ld)(-.*)?")
LIBRARY = library_file.library_path().relative_to(library_file.PACKAGE.parent)
PIP = (sys.executable, "-m", "pip")
OFFLINE = ("--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir")


def run(*command: object, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a command that cannot import this checkout; both streams are in ``stdout``."""
    inherited = {name: v for name, v in os.environ.items() if not name.startswith("PYTHON")}
    return subprocess.run(
        [*map(str, command)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300 * SLOWER,
        cwd=cwd,
        env=inherited | variables,
    )


def output_of(*command: object, cwd: Path, **variables: str) -> str:
    done = run(*command, cwd=cwd, **variables)
    assert done.returncode == 0, done.stdout
    return done.stdout


def copy_sources(folder: Path) -> Path:
    """A copy of the sources in which nothing has been built."""
    ignored = shutil.ignore_patterns("__pycache__", "loops-*")
    shutil.copytree(ROOT / "gossip_hvd", folder / "source" / "gossip_hvd", ignore=ignored)
    for name in SOURCES:
        shutil.copy(ROOT / name, folder / "source")
    return folder / "source"


def installed(what: object, folder: Path) -> Environment:
    """A new environment with this package, which has all other packages from this one."""
    other = Environment(folder / "other")
    output_of(sys.executable, "-m", "venv", "--without-pip", other.folder, cwd=folder)
    (other.packages / "borrowed.pth").write_text(f"{HERE.packages}\n", encoding="utf-8")
    output_of(
        other.python, "-m", "pip", "install", *OFFLINE, "--ignore-installed", what, cwd=folder
    )
    return other


@pytest.fixture(scope="module")
def no_compiler(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The variables of a machine that has all programs of this one but its compilers."""
    folder = tmp_path_factory.mktemp("programs")
    files = (file for path in reversed(os.get_exec_path()) for file in Path(path).glob("*"))
    for name, file in {file.name: file for file in files}.items():
        if not COMPILERS.fullmatch(name):
            (folder / name).symlink_to(file.absolute())
    return {"PATH": f"{folder}", "CC": ""}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, from the folder ``source`` beside it, in which earlier builds have left files."""
    folder = tmp_path_factory.mktemp("wheel")
    source = copy_sources(folder)
    for build in (source, source / "lib"):
        (build / LIBRARY).parent.mkdir(parents=True, exist_ok=True)
        (build / LIBRARY).with_name("loops-00000000.so").touch()
    (source / "setup.cfg").write_text("[build]\nbuild_lib = lib\n", encoding="utf-8")
    variables = {SETTING: "https://me:secret@github.com/owner/name.git", "CFLAGS": "-ffast-math"}
    output_of(*PIP, "wheel", *OFFLINE, source, cwd=folder, **variables)
    (made,) = folder.glob("*.whl")
    return made


@pytest.mark.extended
def test_the_wheel_contains_the_package_and_nothing_else(wheel: Path) -> None:
    platform = sysconfig.get_platform().replace("-", "_")
    assert wheel.name == f"gossip_hvd-{__version__}-py3-none-{platform}.whl"
    names = set(zipfile.ZipFile(wheel).namelist())
    files = (p for p in (ROOT / "gossip_hvd").rglob("*") if p.is_file())
    ours = {f"{p.relative_to(ROOT)}" for p in files if p.parent.name != "__pycache__"}
    about = f"gossip_hvd-{__version__}.dist-info"
    assert {name for name in names if not name.startswith(about)} == ours
    assert f"{about}/licenses/LICENSE" in names


@pytest.mark.extended
def test_the_wheel_requires_the_promised_packages_and_not_horovod(wheel: Path) -> None:
    about = f"gossip_hvd-{__version__}.dist-info/METADATA"
    lines = zipfile.ZipFile(wheel).read(about).decode().splitlines()
    needs = [line for line in lines if line.startswith("Requires-Dist") and "extra" not in line]
    assert {Requirement(line.split(": ")[1]) for line in needs} == {*map(Requirement, DEPENDENCIES)}
    assert not re.search("horovod|mpi4py", " ".join(needs))
    assert 'Requires-Dist: mpi4py<5,>=3.1; extra == "mpi"' in lines
    assert "Dynamic: requires-dist" not in lines
    assert "Requires-Python: <3.15,>=3.10" in lines


@pytest.mark.extended
def test_the_wheel_has_urls_and_no_relative_link(wheel: Path) -> None:
    text = zipfile.ZipFile(wheel).read(f"gossip_hvd-{__version__}.dist-info/METADATA").decode()
    assert f"Project-URL: Source, {ADDRESS}\n" in text
    assert f"]({ADDRESS}/blob/HEAD/docs/guide/first-run.md)" in text
    assert re.findall(r"\]\((?!https://|#).*|me:secret", text) == []


@pytest.fixture
def build(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The names of setup.py."""
    monkeypatch.delenv(SETTING, raising=False)
    return runpy.run_path(f"{ROOT / 'setup.py'}")


@pytest.mark.parametrize(
    ("remote", "address"),
    [
        (f"{ADDRESS}/", ADDRESS),
        ("https://me:p@ss@github.com/owner/name.git", ADDRESS),
        ("git@github.com:owner/name.git", ADDRESS),
        (f"{ADDRESS}?token=secret", ""),
        ("file:///home/me/name", ""),
    ],
)
def test_an_address_is_a_web_page_without_secrets(
    build: dict[str, Any], remote: str, address: str
) -> None:
    assert build["web_address"](remote) == address


def test_a_picture_links_to_its_raw_file(build: dict[str, Any]) -> None:
    assert build["standing_alone"]("![a](a.png)", ADDRESS) == f"![a]({ADDRESS}/raw/HEAD/a.png)"


def test_no_address_is_made_up(build: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    assert build["urls"](build["source_address"]()) == {}
    assert build["standing_alone"]("[a](docs/a.md)", "") == "a (`docs/a.md`)"
    monkeypatch.setenv(SETTING, "owner/name")
    with pytest.raises(SystemExit, match=f"{SETTING} must be https://"):
        build["source_address"]()


@pytest.mark.extended
def test_a_build_leaves_the_loops_in_the_clone_too(wheel: Path) -> None:
    """After ``pip install .``, the guide runs ``python -m gossip_hvd`` in the clone."""
    library = wheel.with_name("source") / LIBRARY
    assert [*library.parent.glob("loops-*")] == [library]


@pytest.mark.extended
def test_the_source_archive_has_the_c_files_and_no_library(wheel: Path, tmp_path: Path) -> None:
    program = f"from setuptools.build_meta import build_sdist; build_sdist({str(tmp_path)!r})"
    output_of(sys.executable, "-c", program, cwd=wheel.with_name("source"))
    with tarfile.open(*tmp_path.glob("*.tar.gz")) as archive:
        names = {name.partition("/gossip_hvd/")[2] for name in archive.getnames()}
    found = {name for name in names if name.endswith((".c", ".h", ".so"))}
    assert found == {*library_file.SOURCES, library_file.HEADER}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("compiler", "cause"), [("", "none is on PATH"), ("icx -O2", "icx, which CC names, was not")]
)
def test_a_build_without_a_compiler_says_what_to_install(
    no_compiler: dict[str, str], tmp_path: Path, compiler: str, cause: str
) -> None:
    variables = no_compiler | {"CC": compiler}
    done = run(*PIP, "wheel", *OFFLINE, copy_sources(tmp_path), cwd=tmp_path, **variables)
    assert done.returncode
    assert f"Building gossip_hvd needs a C compiler, and {cause}" in done.stdout
    assert "apt-get install gcc" in done.stdout
    assert "Traceback" not in done.stdout


def train(python: Path, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Train on two nodes, from this folder."""
    pytest.importorskip("torch")
    script = shutil.copy(PROGRAMS / "installed_training.py", folder)
    torchrun = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2
    variables |= {"GOSSIP_HVD_NODE_SIZE": "1", "GLOO_SOCKET_IFNAME": "lo", **LEAN}
    return run(python, *torchrun, script, cwd=folder, **variables)


@pytest.mark.extended
def test_the_wheel_trains_without_a_compiler(
    wheel: Path, no_compiler: dict[str, str], tmp_path: Path
) -> None:
    other = installed(wheel, tmp_path)
    done = train(other.python, tmp_path, **no_compiler)
    assert done.returncode == 0, done.stdout
    assert f"trained with {other.packages / LIBRARY}" in done.stdout


@pytest.mark.release
def test_an_installation_from_a_git_url_trains(tmp_path: Path) -> None:
    source = copy_sources(tmp_path)
    git = "git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"
    for words in ("init", "add .", "commit --message all"):
        output_of(*git, *words.split(), cwd=source)
    other = installed(f"git+{source.as_uri()}", tmp_path)
    shutil.rmtree(source)
    done = train(other.python, tmp_path)
    assert done.returncode == 0, done.stdout
    assert f"trained with {other.packages / LIBRARY}" in done.stdout


@pytest.mark.release
def test_a_clone_that_was_never_built_needs_the_loops_only_to_train(tmp_path: Path) -> None:
    source = copy_sources(tmp_path)
    for command in ("--help", "info"):
        output_of(sys.executable, "-m", "gossip_hvd", command, cwd=source, **LEAN)
    done = train(HERE.python, source)
    assert done.returncode
    assert f"the C loops in {source / 'gossip_hvd'} have not been built" in done.stdout
    assert "run `make setup`" in done.stdout


@pytest.mark.release
def test_the_wheel_works_with_an_installed_horovod(
    wheel: Path, no_compiler: dict[str, str], tmp_path: Path
) -> None:
    other = installed(wheel, tmp_path)
    path = os.pathsep.join(map(str, (other.programs, HERE.programs, no_compiler["PATH"])))
    variables = {name: v for name, v in os.environ.items() if not name.startswith("PYTHON")}
    libraries = HERE.folder / "lib"
    if any(libraries.glob("libmpi.so*")):  # MPI was installed from a wheel
        variables |= {"LD_LIBRARY_PATH": f"{libraries}", "OPAL_PREFIX": f"{HERE.folder}"}
    done = subprocess.run(
        [other.programs / "gossip_hvd", "info", "--check", "--json"],
        capture_output=True,
        text=True,
        timeout=600 * SLOWER,
        check=False,
        cwd=tmp_path,
        env={**variables, **LEAN, "PATH": path},
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    report = json.loads(done.stdout)
    assert report["gossip_hvd"] == __version__
    assert report["horovod"]["folder"] == f"{HERE.packages / 'horovod'}"
    verdicts = {one["name"]: one["verdict"] for one in report["check"]}
    assert {verdicts.pop("GPU"), verdicts.pop("keras: GPU")} <= {"ok", "none"}
    assert set(verdicts.values()) == {"ok"}, report["check"]
    for framework in ("torch", "keras"):
        for scope in ("node", "world"):
            for what in ("all-reduce", "crossover", "save and restore"):
                assert f"{framework}: scope {scope}, {what}" in verdicts
