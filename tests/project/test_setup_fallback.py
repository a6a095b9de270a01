"""If Horovod's build for GPUs fails, there is a build for the CPU and a message, or an error."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import setup_env
from console import SetupError
from device import Device
from environment import Environment
from setup_env import Choices, install_horovod
from test_setup_device import PreparedEnvironment, create_wheels, prepared_environment

pytestmark = [pytest.mark.slow, pytest.mark.extended]

PROBLEM = "pip wheel ended with 1 after 9 s. Its output is in a log; the last lines are:\n  nvcc!"


class Builder:
    """Replaces the build of Horovod: it records its calls, and fails for GPUs."""

    def __init__(self) -> None:
        self.built: list[bool] = []

    def __call__(
        self, environment: Environment, horovod: str, frameworks: object, device: Device
    ) -> Path:
        self.built.append(device.toolkit is not None)
        if device.toolkit is not None:
            (environment.records / "horovod.log").write_text("nvcc!")
            raise SetupError(PROBLEM)
        wheel = environment.records / "horovod-0.28.1.whl"
        wheel.write_bytes(b"for the CPU")
        return wheel


@pytest.fixture
def builder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Builder:
    made = Builder()
    monkeypatch.setenv("XDG_CACHE_HOME", f"{tmp_path / 'cache'}")
    monkeypatch.setattr(setup_env, "build_wheel", made)
    monkeypatch.setattr(PreparedEnvironment, "pip", lambda *_, **__: None, raising=False)
    return made


def choices(folder: Path, device: str) -> Choices:
    """The user's choices for an environment with a PyTorch for GPUs and all of NVIDIA's wheels."""
    made = prepared_environment(folder, "13.0")
    create_wheels(made)
    python = setup_env.find_python("", remembered=f"{made.python}")
    return Choices(made, python, ("torch",), "default", device, "wheel")


def test_auto_falls_back_once_and_says_why(tmp_path: Path, builder: Builder) -> None:
    chosen = choices(tmp_path, "auto")
    message = install_horovod(chosen)
    assert builder.built == [True, False]
    assert "for the CPU, where tensors on a GPU would be copied through the host" in message
    assert "horovod-cuda.log says why (pip wheel ended with 1 after 9 s." in message
    assert (chosen.environment.records / "horovod-cuda.log").read_text() == "nvcc!"
    assert install_horovod(chosen).startswith("0.28.1 is there, for torch, for the CPU")
    assert builder.built == [True, False], "a failed build must not be repeated"


def test_a_failed_build_is_an_error_if_the_user_chose_cuda(
    tmp_path: Path, builder: Builder
) -> None:
    with pytest.raises(SetupError, match="pip wheel ended with 1"):
        install_horovod(choices(tmp_path, "cuda"))
    assert builder.built == [True]


def test_a_cached_wheel_is_not_built_again(tmp_path: Path, builder: Builder) -> None:
    chosen = choices(tmp_path, "cpu")
    assert "0.28.1 for torch (built)" in install_horovod(chosen)
    shutil.rmtree(chosen.environment.records)
    assert f"for torch (from {tmp_path / 'cache'}" in install_horovod(chosen)
    assert builder.built == [False]


def test_a_second_framework_is_added_without_building_the_first_again(
    tmp_path: Path, builder: Builder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(setup_env, "join_wheels", lambda _, wheels: wheels[0])
    chosen = choices(tmp_path, "cpu")
    install_horovod(chosen)
    shutil.rmtree(tmp_path / "cache")
    both = replace(chosen, frameworks=("torch", "tensorflow"))
    assert "for torch (kept) and tensorflow (built)" in install_horovod(both)
    assert builder.built == [False, False]
