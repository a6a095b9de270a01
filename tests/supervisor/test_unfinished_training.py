"""Which checkpoint a program under ``run`` resumes from when it is started again."""

# ruff: noqa: E402

from __future__ import annotations

import json
import os
import time
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from gossip_hvd.anywhere.rendezvous.run_folder import REFUSED, STOP, TASK, UNFINISHED, RunFolder
from gossip_hvd.anywhere.trainers.automatic.beginning import begin_training
from gossip_hvd.anywhere.trainers.automatic.training import MARKER, Training
from gossip_hvd.job import session


@pytest.fixture
def run(tmp_path, monkeypatch):
    (folder := RunFolder(tmp_path / "run")).path.mkdir()
    folder.write(TASK, {"fresh": False})
    monkeypatch.setenv("GOSSIP_HVD_RUN_DIR", f"{folder.path}")
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    two_equal_machines = SimpleNamespace(allgather=lambda data, what: [data, data])
    job = SimpleNamespace(
        roster=SimpleNamespace(is_joining=False), patient=nullcontext, world=two_equal_machines
    )
    monkeypatch.setattr(session, "current", lambda: job)
    return folder


def start(run, saves=(), asked=None, number=0, rate=0.1, model=None):
    """Begin a training and save these checkpoints; returns the name of the one that it loads."""
    output = run.path.parent / "out"
    time.sleep(0.02)  # Times of files are coarse.
    training = Training(output, {"the rate": rate}, number)
    loaded = begin_training(training, model, lambda folder: folder.glob("step*"), asked, [output])
    for name in saves:
        time.sleep(0.02)
        (output / name).touch()
    return loaded and os.path.basename(loaded)


def test_every_restart_takes_the_newest_checkpoint(run, capsys):
    assert start(run, ["step9", "step10"]) is None
    assert start(run) == start(run, ["step11"]) == "step10"
    assert start(run) == "step11"
    assert "resumes its unfinished training" in capsys.readouterr().err
    assert run.read(UNFINISHED) == [f"{run.path.parent / 'out' / MARKER}"]


def test_checkpoints_of_a_finished_or_abandoned_training_are_not_resumed(run):
    start(run, ["step500"])
    (run.path.parent / "out" / MARKER).unlink()
    assert start(run) is start(run, ["step20"]) is None
    run.write(TASK, {"fresh": True})
    assert start(run, rate=0.2) is None
    run.write(TASK, {"fresh": False})
    assert start(run, rate=0.2) is None


def test_training_goes_beyond_the_checkpoint_that_the_program_names_unless_that_changes(run):
    assert start(run, ["step200"], asked="step100") == "step100"
    assert start(run, asked="step100") == "step200"
    assert start(run, asked="step50") == "step50"


def test_other_settings_neither_resume_nor_overwrite(run, capsys):
    start(run, ["step10"])
    with pytest.raises(SystemExit):
        start(run, rate=0.2)
    assert "the rate was 0.1, and now it is 0.2" in capsys.readouterr().err
    assert run.read(REFUSED)
    assert start(run) == "step10"


@pytest.mark.parametrize("same_batch", [False, True])
def test_a_rerun_cannot_add_or_forget_same_batch(run, capsys, same_batch):
    run.write(TASK, {"options": {"same_batch": same_batch}})
    start(run, ["step10"])
    assert start(run) == "step10"
    run.write(TASK, {"options": {"same_batch": not same_batch}})
    with pytest.raises(SystemExit, match="2"):
        start(run)
    assert f"--same-batch was {'on' if same_batch else 'off'}" in capsys.readouterr().err


def test_each_training_of_a_program_has_its_own_checkpoints(run):
    start(run, ["step10"])
    assert start(run, ["step5"], number=1, rate=0.2) is None
    assert start(run) == "step10"
    assert start(run, number=1, rate=0.2) == "step5"


def test_what_the_first_training_saves_again_is_not_taken_for_the_second_ones(run):
    start(run, ["step10"])
    start(run, ["step5"], number=1)
    assert start(run, ["step20"]) == "step10"
    assert start(run, number=1) is None


def layer(seed, dtype=torch.float32):
    torch.manual_seed(seed)
    return torch.nn.Linear(4, 4).to(dtype)


def test_other_first_weights_neither_resume_nor_overwrite(run, capsys):
    start(run, ["step10"], model=layer(0))
    run.remove(UNFINISHED)  # as in a new run
    with pytest.raises(SystemExit, match="2"):
        start(run, model=layer(1))
    assert "began from other weights: 2 of 2 tensors differ" in capsys.readouterr().err
    assert start(run, model=layer(0, torch.bfloat16)) == "step10", "another GPU's precision"
    assert start(run, model=layer(0)) == "step10"


def test_a_program_that_names_its_checkpoint_may_have_loaded_its_weights(run):
    start(run, ["step10"], asked="last", model=layer(0))
    run.remove(UNFINISHED)
    assert start(run, asked="last", model=layer(1)) == "last"


@pytest.mark.filterwarnings("ignore:Lazy modules are a new feature")
def test_weights_without_values_or_in_8_bits_are_no_obstacle(run):
    model = torch.nn.Sequential(layer(0).to("meta"), torch.nn.LazyLinear(2))
    for dtype in (torch.uint8, getattr(torch, "float8_e4m3fn", torch.int8)):
        weight = torch.nn.Parameter(torch.ones(4).to(dtype), requires_grad=False)
        model.register_parameter(f"{dtype}".removeprefix("torch."), weight)
    start(run, ["step10"], model=model)
    assert start(run, model=model) == "step10"


def test_after_a_stop_no_training_begins_and_its_marker_stays_as_it_is(run):
    start(run, ["step10"])
    marker = run.path.parent / "out" / MARKER
    before = marker.read_text()
    run.write(STOP)
    with pytest.raises(SystemExit, match="0"):
        start(run, number=1)
    assert marker.read_text() == before


MARKER_OF_0_5_0 = (
    '{"0": {"since": 1798604800.25, "settings": {"the rate": 0.1}, "folders": [FOLDER], '
    '"asked": null}}'
)


def test_a_marker_of_0_5_0_resumes_and_gets_the_hashes_of_the_weights(run):
    (output := run.path.parent / "out").mkdir()
    (output / MARKER).write_text(MARKER_OF_0_5_0.replace("FOLDER", json.dumps(f"{output}")))
    for name, saved_at in (("step500", 1798604700), ("step10", 1798604900)):
        (output / name).touch()
        os.utime(output / name, (saved_at, saved_at))
    assert start(run, model=layer(0)) == start(run, model=layer(0)) == "step10"
    assert len(json.loads((output / MARKER).read_text())["0"]["weights"]) == 2
