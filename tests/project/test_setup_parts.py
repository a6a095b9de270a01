"""An environment grows in parts, also behind a link, and a clone removes only its own."""

from __future__ import annotations

import json
import sys
import zipfile
from dataclasses import replace
from pathlib import Path

import ownership
import pytest
from console import SetupError
from environment import Environment
from horovod_build import join_wheels
from setup_env import Choices, forecast, make_venv, read_choices, remember


def run(folder: Path, *arguments: str) -> Choices:
    """The choices of one run of the set-up, which the environment then remembers."""
    choices = read_choices(["--venv", f"{folder}", "--python", sys.executable, *arguments])
    remember(choices)
    return choices


def test_a_demo_installs_its_framework_only_and_takes_nothing_away(tmp_path: Path) -> None:
    assert run(tmp_path, "--demo", "torch").extras == ("torch", "examples")
    assert run(tmp_path, "--demo", "tensorflow").extras == ("torch", "tensorflow", "examples")
    whole = run(tmp_path)
    assert run(tmp_path, "--demo", "torch") == whole


def test_the_forecast_is_of_what_is_missing(tmp_path: Path) -> None:
    demo = run(tmp_path, "--demo", "torch")
    assert "CUDA build" in forecast(demo)
    demo.environment.write_record("packages", "\n".join(demo.extras))
    assert forecast(demo) == ""
    whole = run(tmp_path)
    assert {"torch", "tensorflow", "dev"} <= set(whole.extras)
    assert "GB of downloads" in forecast(whole)
    assert "CUDA build" not in forecast(whole)


def made_by(python: Path | str, version: str, folder: Path) -> Choices:
    """The choices of a run that finds a finished environment."""
    choices = run(folder)
    environment = choices.environment
    environment.programs.mkdir()
    environment.python.symlink_to(python)
    environment.write_record("packages", "\n".join(choices.extras))
    environment.write_record("venv", f"{python}\n{version}\n{folder}")
    return choices


def test_another_name_or_an_update_of_its_python_keeps_an_environment(tmp_path: Path) -> None:
    (tmp_path / "python3").symlink_to(run(tmp_path).python.executable)
    choices = made_by(tmp_path / "python3", f"3.{sys.version_info.minor}.0a1", tmp_path)
    assert forecast(choices) == ""
    assert make_venv(choices).endswith("is there")


def test_the_forecast_says_why_an_environment_is_made_anew(tmp_path: Path) -> None:
    said = forecast(made_by(sys.executable, "3.9.4", tmp_path))
    assert "made anew, without packages that you added: it has Python 3.9.4" in said
    assert "GB of downloads" in said


@pytest.mark.parametrize(
    ("version", "usual"), [("3.10.4", "python-3.10"), ("3.13.1", "default"), ("3.14.0", "newest")]
)
def test_a_python_gets_versions_that_exist_for_it(
    version: str, usual: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = replace(run(tmp_path / "other").python, version=version)
    monkeypatch.setattr("setup_env.find_python", lambda wanted, remembered: python)
    assert run(tmp_path).versions == usual
    assert run(tmp_path, "--versions", "oldest").versions == "oldest"


def test_a_link_is_followed_and_the_users_files_behind_it_stay(tmp_path: Path) -> None:
    link, disk = tmp_path / ".venv", tmp_path / "disk" / "not yet there"
    link.symlink_to(disk)
    environment = read_choices(["--venv", f"{link}", "--python", sys.executable]).environment
    ownership.claim(environment, tmp_path)
    (disk / "lib").mkdir()
    (disk / "lib64").symlink_to("lib")
    (disk / "thesis.tex").touch()
    ownership.claim(environment, tmp_path)
    ownership.empty(environment, tmp_path)
    assert [path.name for path in link.iterdir()] == ["thesis.tex"]


@pytest.mark.parametrize("of_a_clone", [True, False])
def test_another_environment_is_refused_and_left_as_it_is(of_a_clone: bool, tmp_path: Path) -> None:
    theirs = Environment(tmp_path / "theirs" / ".venv")
    if of_a_clone:
        ownership.claim(theirs, tmp_path / "theirs")
    theirs.programs.mkdir(parents=True)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(SetupError, match="which this clone has not made"):
        ownership.claim(theirs, tmp_path / "ours")
    ownership.empty(theirs, tmp_path / "ours")
    assert sorted(tmp_path.rglob("*")) == before


def test_a_joined_wheel_has_both_libraries_and_says_what_they_were_built_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Environment, "python", Path(sys.executable))
    built_for = {"pytorch": "2.13.0", "tensorflow": "2.21.0"}
    about = "horovod-0.28.1.dist-info"
    for name, version in built_for.items():
        with zipfile.ZipFile(tmp_path / name, "w") as wheel:
            wheel.writestr(f"horovod/{name}.so", name)
            wheel.writestr("horovod/metadata.json", json.dumps({name: version}))
            wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    joined = join_wheels(Environment(tmp_path), [tmp_path / name for name in built_for])
    with zipfile.ZipFile(joined) as wheel:
        assert json.loads(wheel.read("horovod/metadata.json")) == built_for
        for name in built_for:
            assert f"horovod/{name}.so,sha256=" in wheel.read(f"{about}/RECORD").decode()
