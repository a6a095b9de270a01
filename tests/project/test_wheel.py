"""The wheel of gossip_hvd: its files, its requirements, and a test with an installed Horovod."""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest
from environment import Environment
from launch import LEAN, SLOWER
from packaging.requirements import Requirement
from test_setup_versions import PROJECT

from gossip_hvd import __version__

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
HERE = Environment(Path(sys.prefix))
SOURCES = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
ADDRESS = "https://github.com/owner/name"
DEPENDENCIES = PROJECT["dependencies"]
SETTING = "GOSSIP_SOURCE_URL"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built from a copy of the sources."""
    folder = tmp_path_factory.mktemp("wheel")
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "gossip_hvd", folder / "source" / "gossip_hvd", ignore=ignored)
    for name in SOURCES:
        shutil.copy(ROOT / name, folder / "source")
    command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation"]
    command += ["--no-cache-dir", "--wheel-dir", f"{folder}", f"{folder / 'source'}"]
    variables = {**os.environ, SETTING: "https://me:secret@github.com/owner/name.git"}
    subprocess.run(command, check=True, capture_output=True, env=variables, timeout=180 * SLOWER)
    (made,) = folder.glob("*.whl")
    return made


@pytest.mark.extended
def test_the_wheel_contains_the_package_and_nothing_else(wheel: Path) -> None:
    assert wheel.name == f"gossip_hvd-{__version__}-py3-none-any.whl"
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


@pytest.mark.release
def test_the_wheel_works_with_an_installed_horovod(wheel: Path, tmp_path: Path) -> None:
    """The wheel is installed into an environment that has all other packages from this one."""
    other = Environment(tmp_path / "other")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", other.folder], check=True)
    (other.packages / "borrowed.pth").write_text(f"{HERE.packages}\n", encoding="utf-8")
    command = [sys.executable, "-m", "pip", "--python", f"{other.python}", "install"]
    command += ["--no-index", "--no-deps", f"{wheel}"]
    subprocess.run(command, check=True, capture_output=True, timeout=120 * SLOWER)
    path = os.pathsep.join(map(str, (other.programs, HERE.programs, os.environ["PATH"])))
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
