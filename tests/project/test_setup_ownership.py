"""The set-up and ``make clean`` change only an environment that their clone has made."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import ownership
import pytest
from console import SetupError
from environment import Environment

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A clone with what ``make clean`` needs."""
    folder = tmp_path / "a clone"
    shutil.copytree(ROOT / "tools", folder / "tools")
    shutil.copy(ROOT / "Makefile", folder)
    return folder


def environment_of(clone: Path) -> Environment:
    return Environment(ownership.folder_of(clone))


def fill(clone: Path) -> None:
    folder = ownership.folder_of(clone)
    (folder / "lib" / "__pycache__").mkdir(parents=True, exist_ok=True)
    (folder / "pyvenv.cfg").touch()


def set_up(clone: Path) -> None:
    ownership.claim(environment_of(clone), clone)
    fill(clone)


def make_clean(clone: Path) -> str:
    command = ["make", "clean", f"PYTHON={sys.executable}"]
    return subprocess.run(command, cwd=clone, check=True, capture_output=True, text=True).stdout


def assert_left_alone(clone: Path, remedy: str) -> None:
    folder = ownership.folder_of(clone)
    before = sorted(folder.rglob("*"))
    with pytest.raises(SetupError, match=f"which this clone has not made.*{remedy}"):
        set_up(clone)
    assert "keeps what this clone has not made" in make_clean(clone)
    assert sorted(folder.rglob("*")) == before


def test_the_users_own_environment_is_left_alone(clone: Path) -> None:
    fill(clone)
    assert_left_alone(clone, "Move it away")


def test_the_users_file_in_our_environment_stays(clone: Path) -> None:
    set_up(clone)
    (clone / ".venv" / "thesis.tex").touch()
    assert "has not made: thesis.tex" in make_clean(clone)
    assert [path.name for path in (clone / ".venv").iterdir()] == ["thesis.tex"]


def test_the_users_files_beside_what_was_built_stay(clone: Path) -> None:
    ours = ["build/matrix/a", "build/lib/a.py", "dist/gossip_hvd-1.whl", "gossip_hvd.egg-info/a"]
    theirs = ["build/results.txt", "mine.egg-info/a"]
    for name in ours + theirs:
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).touch()
    assert "build keeps what this clone has not made: results.txt" in make_clean(clone)
    assert [name for name in [*ours, *theirs, "dist"] if (clone / name).exists()] == theirs


def test_a_folder_to_which_build_is_a_link_is_left_alone(clone: Path) -> None:
    (theirs := clone.with_name("disk") / "lib").mkdir(parents=True)
    (clone / "build").symlink_to(theirs.parent)
    make_clean(clone)
    assert theirs.exists()


def test_the_users_environment_in_the_folder_build_is_left_alone(clone: Path) -> None:
    (clone / ".venv").symlink_to(clone / "build" / "mine")
    fill(clone)
    assert_left_alone(clone, "ln -sfn")


@pytest.mark.parametrize("moved", ["nothing", "the clone", "the environment"])
def test_an_environment_of_an_earlier_version_is_ours(clone: Path, moved: str) -> None:
    fill(clone)
    environment_of(clone).write_record("venv", f"/usr/bin/python3\n3.11.7\n{clone / '.venv'}")
    if moved == "the clone":
        clone = clone.rename(clone.with_name("moved"))
    if moved == "the environment":
        (clone / ".venv").symlink_to((clone / ".venv").rename(clone.with_name("disk")))
    make_clean(clone)
    assert list((clone / ".venv").glob("*")) == []
    assert (clone / ".venv").exists() == (moved == "the environment")


def test_a_moved_clone_keeps_its_linked_environment_and_no_other_gets_it(clone: Path) -> None:
    disk = clone.with_name("disk")
    (clone / ".venv").symlink_to(disk)
    stranger = shutil.copytree(clone, clone.with_name("stranger"), symlinks=True)
    set_up(clone)
    copy = shutil.copytree(clone, clone.with_name("copy"), symlinks=True)
    assert_left_alone(copy, "ln -sfn")

    moved = clone.rename(clone.with_name("moved"))
    assert_left_alone(stranger, "ln -sfn")
    set_up(moved)
    assert_left_alone(copy, "ln -sfn")
    make_clean(moved)
    assert list(disk.iterdir()) == []
