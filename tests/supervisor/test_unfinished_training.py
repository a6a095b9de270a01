"""Which checkpoint a program under ``run`` resumes from when it is started again."""

from __future__ import annotations

import os
import time

import pytest

from gossip_hvd.rendezvous.run_folder import REFUSED, TASK, UNFINISHED, RunFolder
from gossip_hvd.torch.trainers.automatic.training import MARKER, Training


@pytest.fixture
def run(tmp_path, monkeypatch):
    (folder := RunFolder(tmp_path / "run")).path.mkdir()
    folder.write(TASK, {"fresh": False})
    monkeypatch.setenv("GOSSIP_HVD_RUN_DIR", f"{folder.path}")
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    return folder


def start(run, saves=(), asked=None, number=0, rate=0.1):
    """Begin a training and save these checkpoints; returns the name of the one that it loads."""
    output = run.path.parent / "out"
    time.sleep(0.02)  # Times of files are coarse.
    training = Training(output, {"the rate": rate}, number)
    loaded = training.checkpoint_to_resume(lambda folder: folder.glob("step*"), asked)
    training.mark_unfinished([output])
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


def test_each_training_of_a_program_has_its_own_checkpoints(run):
    start(run, ["step10"])
    assert start(run, ["step5"], number=1, rate=0.2) is None
    assert start(run) == "step10"
    assert start(run, number=1, rate=0.2) == "step5"
