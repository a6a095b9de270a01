"""The ordinary GPU settings of ``make test-gpu``, on whatever this machine has."""

from __future__ import annotations

import os
import re
import sys

import pytest
import warm
from gpu import settings
from installed import needs
from launch import HELPERS, ROOT
from machines import Machines

pytestmark = [pytest.mark.slow, pytest.mark.release]


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{HELPERS / 'lean'}")
    hidden = "matplotlib pandas scipy sklearn tensorflow keras datasets trl"

    def run(name):
        if missing := settings.missing_packages(name):
            pytest.skip(f"{missing} are not installed")
        unused = {"peft", "bitsandbytes"} - {*settings.SETTINGS[name].packages}
        monkeypatch.setenv("GOSSIP_TESTS_HIDDEN", " ".join([hidden, *unused]))
        outputs = settings.train(name, tmp_path)
        assert settings.has_trained_one_model(outputs), "\n".join(outputs)
        return outputs

    return run


def test_machines_differ_in_their_devices_and_in_what_they_offload(train):
    from gpu import strict_device

    first, second = train("placement")
    assert "devices 1" in first
    assert "devices 2" in second or not strict_device.is_supported()
    assert "could not be compared, because a machine has offloaded them" in first


def test_a_trainer_with_data_parallel_trains_beside_one_without(train):
    for output in train("data_parallel"):
        assert "auto_find_batch_size cannot lower the batch size" in output


def test_a_trainer_whose_model_spans_two_devices_trains_beside_one_with_one(train):
    from gpu import strict_device

    first, second = train("device_map")
    assert "devices 1" in first
    assert "devices 2" in second or not strict_device.is_supported()


def test_qlora_trains_on_bases_that_were_rounded_differently_and_a_machine_returns(train):
    first, second = train("qlora")
    lengths = [re.search(r"metadata of (\d+) bytes", text).group(1) for text in (first, second)]
    assert lengths[0] != lengths[1], "the case that was refused"
    assert "has joined the running job" in second


TOO_LARGE = """
import pytest, torch, transformers
from gossip_hvd.errors import ConfigError
from gossip_hvd.anywhere.trainers.hugging_face.trainer import attach

tried = []

class Net(torch.nn.Linear):
    def forward(self, x):
        tried.append(len(x))
        raise RuntimeError("CUDA out of memory.")

args = transformers.TrainingArguments("out", auto_find_batch_size=True, use_cpu=True, report_to=[])
trainer = attach(transformers.Trainer(Net(2, 1), args, train_dataset=[{"x": torch.ones(2)}] * 64))
with pytest.raises(ConfigError, match="8 samples does not fit .* auto_find_batch_size cannot"):
    trainer.train()
assert tried == [8]
"""


@needs("transformers", "4.41", "Trainer")
def test_a_batch_that_does_not_fit_is_tried_once_and_auto_find_batch_size_is_named(tmp_path):
    environ = warm.FOR_TRANSFORMERS | {"PYTHONPATH": f"{ROOT}{os.pathsep}{HELPERS / 'lean'}"}
    with Machines(tmp_path, MACHINES="1") as machines:
        machines.start("a", sys.executable, "-c", TOO_LARGE, environ=environ).ends()
