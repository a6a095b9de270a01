"""The lines that ``run`` prints for a loop work as printed, on the library that the loop uses."""

from __future__ import annotations

import json
import os
import sys
from importlib.util import find_spec

import pytest
import warm
from launch import HELPERS, LEAN, PROGRAMS, ROOT
from machines import torchrun
from run_commands import RunMachines

pytestmark = [pytest.mark.slow, pytest.mark.release]

PATHS = {"PYTHONPATH": f"{ROOT}{os.pathsep}{HELPERS / 'lean'}"}

FOR_TORCH = {"GOSSIP_TESTS_HIDDEN": f"{warm.FOR_TRANSFORMERS['GOSSIP_TESTS_HIDDEN']} transformers"}

PACKAGES = {"pytorch": "torch", "fabric": "lightning", "accelerate": "accelerate"}

LIBRARIES = [name for name, package in PACKAGES.items() if find_spec(package)]

ROWS = list(range(48))


def follow(folder, libraries, launchers, hidden, *flags):
    """Return by library what each process of both machines has reported."""
    with RunMachines(folder) as machines:
        words = PROGRAMS / "follows_advice.py", *libraries
        both = [
            machines.run(name, *flags, "--", *launcher, *words, environ=hidden | PATHS)
            for name, launcher in zip("ab", launchers, strict=True)
        ]
        for one in both:
            one.ends(limit=120)
            assert "Both machines hold the same model" in one.text
    found = {}
    for line in (line for one in both for line in one.lines("result ")):
        result = json.loads(line.removeprefix("result "))
        found.setdefault(result["library"], []).append(result)
    return found


def assert_one_training(results, steps):
    assert len({one["weights"] for one in results}) == 1
    for epoch in zip(*(one["epochs"] for one in results), strict=True):
        rows = [row for batches in epoch for batch in batches for row in batch]
        assert sorted(rows) == ROWS
        assert {len(batches) for batches in epoch} == {steps}


@pytest.mark.skipif(not LIBRARIES, reason="needs PyTorch")
def test_on_machines_with_two_processes_and_one_and_dividing_twice_is_refused(tmp_path):
    found = follow(tmp_path, LIBRARIES, [torchrun(2), [sys.executable]], FOR_TORCH)
    for library in LIBRARIES:
        assert len(found[library]) == 3
        assert_one_training(found[library], steps=4)
        assert all(one["epochs"][0] != one["epochs"][1] for one in found[library]), "shuffled"
    if "accelerate" in LIBRARIES:
        *with_two, with_one = found["divided twice"]
        assert all("only 1/2 of it be trained on" in one["error"] for one in with_two)
        assert with_one["batches"] == 4


@pytest.mark.skipif(not LIBRARIES, reason="needs PyTorch")
def test_with_the_same_batch_the_steps_are_those_of_one_machine(tmp_path):
    found = follow(tmp_path, LIBRARIES, [[sys.executable]] * 2, FOR_TORCH, "--same-batch")
    for library in LIBRARIES:
        assert_one_training(found[library], steps=12)  # On CPUs no step is computed whole.
    for output in tmp_path.glob("*/output-*"):
        assert output.read_text().count("mean over independent rows") == len(LIBRARIES)
        assert "moving average" not in output.read_text()  # The machines have equal weights.
    assert not any("has no effect" in one.read_text() for one in tmp_path.glob("*/output-*"))


@pytest.mark.skipif(not find_spec("tensorflow"), reason="needs TensorFlow")
def test_for_keras_which_keeps_its_batch_and_says_so(tmp_path):
    found = follow(tmp_path, ["keras"], [[sys.executable]] * 2, LEAN, "--same-batch")
    for output in tmp_path.glob("*/output-*"):
        assert output.read_text().count("--same-batch has no effect") == 1
    assert_one_training(found["keras"], steps=6)
