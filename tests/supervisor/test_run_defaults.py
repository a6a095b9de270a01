"""On two machines, ``run`` trains what the plain program trains, or refuses before a step."""

from __future__ import annotations

import signal
import sys
from importlib.util import find_spec

import numpy as np
import pytest
from launch import PROGRAMS
from machines import UNUSED
from ports import free_port
from run_commands import RunMachines

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.default_method]

ROWS, BATCH = 200, 4
OTHER = {"transformers": "lightning", "lightning": "transformers"}

only_lightning = pytest.mark.parametrize("job", ["lightning"], indirect=True)


class Job:
    """The program ``run_defaults.py`` under one trainer, on the machines a and b."""

    def __init__(self, machines, folder, trainer):
        self.machines, self.folder, self.trainer = machines, folder, trainer
        self.environ = {"GOSSIP_TESTS_HIDDEN": f"{UNUSED} tensorflow keras {OTHER[trainer]}"}

    def program(self, words):
        return sys.executable, PROGRAMS / "run_defaults.py", self.trainer, *words.split()

    def start(self, words="", flags="", names="ab", **environ):
        places = {"a": self.machines.settings["MEET"], "b": f"127.0.0.1:{free_port()}"}
        command, environ = (*flags.split(), "--", *self.program(words)), self.environ | environ
        return [self.machines.run(n, *command, environ=environ, LISTEN=places[n]) for n in names]

    def interrupt(self, words, after=3):
        a, b = self.start(words)
        b.wait_for(f"pass {after} ")
        b.process.send_signal(signal.SIGINT)
        a.wait_for("waits until the lost machine is started again")
        a.process.send_signal(signal.SIGINT)
        a.ends(well=False)
        assert "saving after this step" in b.ends(well=False).text

    def refusal(self, *arguments, **options):
        before = self.numbers("trained")
        texts = [one.ends(well=False).text for one in self.start(*arguments, **options)]
        assert self.numbers("trained") == before
        return texts[0]

    def numbers(self, file, names="ab"):
        paths = [path for name in names if (path := self.folder / name / file).exists()]
        return [float(word) for path in paths for word in path.read_text().split()]


@pytest.fixture(params=OTHER)
def job(request, tmp_path):
    if not find_spec(request.param):
        pytest.skip(f"{request.param} is not installed")
    with RunMachines(tmp_path) as machines:
        yield Job(machines, tmp_path, request.param)


@pytest.mark.release(except_rows="transformers")
def test_the_job_waits_for_a_lost_machine_which_then_makes_the_same_split(job):
    a, b = job.start("slowly")
    b.wait_for("pass 3 ")
    b.kill()
    a.wait_for("waits until the lost machine is started again")
    for one in (a, *job.start("slowly", names="b")):
        one.ends()
    trained, held_out = job.numbers("trained"), {*job.numbers("held out")}
    assert len(held_out) == 40
    assert not held_out & {*trained}
    assert len(trained) == len({*trained}) >= ROWS - len(held_out) - 3 * BATCH


@pytest.mark.release(except_rows="lightning")
def test_a_rerun_is_the_same_training_or_is_refused(job):
    job.interrupt("slowly")
    held_out = {*job.numbers("held out")}
    assert "whose training data had other rows" in job.refusal("relabelled")
    for one in job.start():
        assert "with the random seed of its unfinished training" in one.ends().text
    trained = job.numbers("trained")
    assert not held_out & {*trained}
    assert len(trained) == len({*trained}) == ROWS - len(held_out)


def test_streams_of_their_own_are_read_whole(job):
    for one in job.start("stream own"):
        one.ends()
    assert {*job.numbers("trained")} == {*range(40), *range(ROWS, ROWS + 40)}


@only_lightning
def test_an_epoch_reads_all_of_a_longer_stream_also_after_a_resume(job):
    job.interrupt("stream own longer slowly", after=11)
    for one in job.start("stream own longer"):
        one.ends()
    assert {*job.numbers("trained", "a")} == {*range(40)}
    assert sorted(job.numbers("trained", "b")) == [*range(ROWS, ROWS + 120)]


@only_lightning
def test_a_machine_whose_stream_has_ended_adds_no_gradient_and_changes_no_buffer(job):
    for one in job.start("stream own longer counted"):
        one.ends()
    a, b = np.arange(40).reshape(-1, BATCH), np.arange(ROWS, ROWS + 120).reshape(-1, BATCH)
    weights = np.zeros(2)
    for step in range(len(b)):
        batches = [*a[step : step + 1], b[step]]
        inputs = [np.stack([rows / ROWS, np.ones(BATCH)], axis=1) for rows in batches]
        weights -= 0.1 * sum(2 * x.T @ (x @ weights - 1) / BATCH for x in inputs) / 2
    assert job.numbers("weights", "a") == pytest.approx(weights, abs=1e-5)
    assert job.numbers("counts", "a") == [*range(1, 11), *[11] * 20]


@pytest.mark.release
@only_lightning
def test_a_stream_that_has_another_order_in_each_epoch_resumes(job):
    job.interrupt("stream own longer reordered slowly", after=33)
    for one in job.start("stream own longer reordered"):
        one.ends()
    rows = range(ROWS, ROWS + 120)
    assert job.numbers("trained", "b") == [*rows, *reversed(rows)]


@only_lightning
def test_unshuffled_data_whose_end_no_epoch_would_reach_are_refused(job):
    assert "Give their loaders shuffle=True" in job.refusal("listed own longer")


@only_lightning
def test_reloaded_data_are_compared_with_those_of_their_epoch(job):
    a, b = job.start("reloading seeded slowly")
    b.wait_for("pass 22 ")
    b.process.send_signal(signal.SIGINT)
    b.ends(well=False)
    assert "could not join in the middle of an epoch" in a.ends(well=False).text
    assert "whose training data had other rows" in job.refusal("reloading seeded relabelled")
    for one in job.start("reloading seeded"):
        assert "starts again" not in one.ends().text


def test_machines_with_one_output_folder_are_refused(job):
    assert "save into the same folder" in job.refusal(OUTPUT=f"{job.folder / 'shared'}")


def test_the_rows_of_a_summed_loss_are_not_divided(job):
    assert "off by 50%" in job.refusal("summed", "--same-batch")


def test_the_rows_of_a_mean_are_divided_and_give_the_plain_weights(job):
    job.machines.start("c", *job.program("seeded"), environ=job.environ, MEET="").ends()
    for one in job.start("seeded", "--same-batch"):
        assert "sparse" not in one.ends().text
    assert job.numbers("weights", "a") == pytest.approx(job.numbers("weights", "c"), abs=1e-5)


@pytest.mark.release(except_rows="transformers")
def test_only_a_link_too_slow_for_4_bits_gets_the_sparse_recipe_also_on_a_returning_machine(job):
    job.environ["GOSSIP_HVD_EMULATE_LINK"] = "4mbit"
    a, b = job.start("seeded slowly wide", "--same-batch")
    b.wait_for("pass 3 ")
    b.kill()
    for one in (a, *job.start("seeded slowly wide", "--same-batch", names="b")):
        assert "the job takes the sparse recipe" in one.ends().text
    assert job.numbers("weights", "a") == job.numbers("weights", "b")


def test_machines_with_different_learning_rates_are_refused(job):
    assert "They train one model, so make these equal" in job.refusal("own rate")


@pytest.mark.release
def test_a_rerun_with_a_larger_batch_is_refused(job):
    job.interrupt("slowly seeded")
    assert "rows in a step was 4, and now it is 8" in job.refusal("larger seeded")


def test_one_stream_is_divided_or_refused(job):
    if job.trainer == "lightning":
        assert "streams begin with the same rows" in job.refusal("stream")
        return
    for one in job.start("stream"):
        one.ends()
    assert not {*job.numbers("trained", "a")} & {*job.numbers("trained", "b")}
