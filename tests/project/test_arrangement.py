"""Folders and files of the tests have names that hide no module, in pytest or on a rank."""

from __future__ import annotations

from collections import Counter

from launch import ROOT

TESTS = ROOT / "tests"


def test_no_folder_on_the_import_path_holds_one_that_is_named_as_a_framework() -> None:
    """pytest and the ranks put the folder of every test file and program on that path."""
    on_the_path = {file.parent for file in TESTS.rglob("*.py")}
    names = ("torch", "tensorflow", "keras", "horovod", "benchmarks", "examples", "tools")
    assert not [one / name for one in on_the_path for name in names if (one / name).is_dir()]


def test_modules_outside_packages_have_different_names() -> None:
    files = [*TESTS.rglob("*.py"), *(ROOT / "tools").glob("*.py")]
    names = Counter(file.stem for file in files if not file.with_name("__init__.py").exists())
    assert not [name for name, count in names.items() if count > 1]
