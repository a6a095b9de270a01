"""The set-up installs the TensorFlow that fits the machine, or says why it cannot."""

from __future__ import annotations

import os
import re
import shutil
import sys
from dataclasses import dataclass, replace

import pytest
import tensorflow_build
from device import InstalledTorch
from environment import Environment
from launch import ROOT
from setup_env import Choices, install_packages

CUDNN = "nvidia/cudnn/lib/libcudnn.so.9"


@dataclass(frozen=True)
class FakePip(Environment):
    """An environment whose pip makes a folder for each package, and refuses collisions."""

    torch: str = "torch-cuda"

    @property
    def packages(self):
        return self.folder / "lib" / f"python3.{sys.version_info.minor}" / "site-packages"

    def versions(self):
        return {p.name.split("-")[0].replace("_", "-"): "1" for p in self.packages.glob("*-info")}

    def about(self, name):
        return self.packages / f"{name.replace('-', '_')}-1.dist-info"

    def pip(self, command, *arguments, log):
        if command == "uninstall":
            for name in arguments[1:]:
                shutil.rmtree(self.about(name))
            return
        name, _, extras = arguments[-1].partition("[")
        brought = {"torch": self.torch, "tensorflow": "tensorflow-cpu"}
        wanted = [brought[one] for one in re.findall(r"\w+", extras) if one in brought]
        if name == "tensorflow":
            assert extras == "and-cuda]==2.21.0"
            wanted = ["tensorflow", "nvidia-cudnn-cu12"]
            (self.packages / "tensorflow").mkdir(parents=True, exist_ok=True)
            (self.packages / CUDNN).parent.mkdir(parents=True, exist_ok=True)
            (self.packages / CUDNN).touch()
        for one in wanted:
            self.about(one).mkdir(parents=True, exist_ok=True)
        assert not {"tensorflow", "tensorflow-cpu"} <= {*self.versions()}
        assert not {"torch-cuda", "nvidia-cudnn-cu12"} <= {*self.versions()}


def installed_torch(environment):
    if environment.torch not in environment.versions():
        return None
    return InstalledTorch("2.99", "13.0" * (environment.torch == "torch-cuda"), "abc")


@pytest.fixture
def set_up(tmp_path, monkeypatch):
    """Runs the step on a machine with or without a GPU; returns its line and the packages."""
    monkeypatch.setattr("setup_env.installed_torch", installed_torch)
    monkeypatch.setattr(tensorflow_build, "installed_torch", installed_torch)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    environment = FakePip(tmp_path / "env")
    environment.write_record("venv", "")
    environment.constraints.touch()

    def run(frameworks, device="auto", *, gpu, torch="torch-cuda"):
        script = "echo 'GPU 0: NVIDIA H200'" if gpu else "echo 'No devices were found'; exit 6"
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
        made = replace(environment, torch=torch)
        said = install_packages(Choices(made, None, (*frameworks.split(),), "default", device, ""))
        return said, set(made.versions()) - {torch}

    run.link = environment.packages / "tensorflow" / "libcudnn.so.9"
    return run


FOR_GPUS, FOR_THE_CPU = {"tensorflow", "nvidia-cudnn-cu12"}, {"tensorflow-cpu"}


@pytest.mark.parametrize(
    ("frameworks", "device", "gpu", "torch", "packages", "words"),
    [
        ("tensorflow", "auto", True, "", FOR_GPUS, "is for GPUs; Horovod averages"),
        ("tensorflow", "cuda", False, "", FOR_GPUS, "is for GPUs"),
        ("tensorflow", "auto", False, "", FOR_THE_CPU, "shows no GPU; for GPUs say DEVICE=cuda"),
        ("tensorflow", "cpu", True, "", FOR_THE_CPU, "is for the CPU"),
        ("torch tensorflow", "auto", True, "torch-cpu", FOR_GPUS, "is for GPUs"),
        ("torch tensorflow", "auto", True, "torch-cuda", FOR_THE_CPU, "KERAS_BACKEND=torch"),
        ("torch tensorflow", "auto", False, "torch-cuda", FOR_THE_CPU, "FRAMEWORKS=tensorflow"),
    ],
)
def test_the_build_fits_the_machine(set_up, frameworks, device, gpu, torch, packages, words):
    for begin in ("installed", "all there"):
        said, found = set_up(frameworks, device, gpu=gpu, torch=torch)
        assert found == packages
        assert said.startswith(begin)
        assert words in said
    assert set_up.link.exists() == (packages == FOR_GPUS)


def test_one_build_replaces_the_other_and_stays_on_a_login_node(set_up):
    assert set_up("tensorflow", gpu=False)[1] == FOR_THE_CPU
    assert set_up("tensorflow", gpu=True)[1] == FOR_GPUS
    assert set_up("tensorflow", gpu=False)[0].startswith("all there; TensorFlow is for GPUs")
    assert set_up("tensorflow", "cpu", gpu=True)[1] == FOR_THE_CPU
    assert not set_up.link.is_symlink()


def test_tensorflows_cuda_libraries_go_before_those_of_pytorch_come(set_up):
    set_up("tensorflow", gpu=True)
    assert set_up("torch tensorflow", gpu=True)[1] == FOR_THE_CPU


@pytest.mark.parametrize(
    ("file", "pattern"), [("Dockerfile", "ARG NAME="), ("apptainer.def", "NAME={{ NAME }}")]
)
def test_both_images_take_the_choices_of_the_set_up(file, pattern):
    text = (ROOT / file).read_text()
    for name in ("FRAMEWORKS", "DEVICE"):
        assert pattern.replace("NAME", name) in text
