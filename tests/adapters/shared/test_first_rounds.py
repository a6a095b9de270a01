"""The message after the first rounds: its text, and when it is printed."""

from __future__ import annotations

import logging
import sys
from unittest import mock

import numpy as np
import pytest

from gossip_hvd import messages
from gossip_hvd.adapter.first_rounds import ROUNDS, FirstRounds
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.tuner import Tuner
from gossip_hvd.engine.saving.state import begin_at
from gossip_hvd.job.first_lines import tell_first_rounds
from gossip_hvd.methods import Crossover, LocalSGD, Method
from gossip_hvd.simulate import Simulation


@pytest.fixture(autouse=True)
def with_the_tuner_of_a_job(monkeypatch):
    monkeypatch.setattr("gossip_hvd.engine.engine.FixedOptions", Tuner)


@pytest.mark.parametrize(
    ("method", "rounds", "sent"),
    [(Crossover(), ROUNDS, "1.05 MB"), (LocalSGD(period=12), 24, "131 kB")],
)
def test_the_line_comes_after_the_first_rounds_with_an_exchange(
    method: Method, rounds: int, sent: str
) -> None:
    sim = Simulation.of_vector(4, method, 1 << 18)
    first, lines = FirstRounds(), []
    for _ in range(rounds):
        sim.step(lambda node, weights: np.add(weights, 1, out=weights))
        lines.append(first.sentence(sim.engines[0]))
    assert lines[:-1] == [None] * (rounds - 1)
    assert f"each node sends {sent} in a step" in str(lines[-1])


@pytest.mark.parametrize(("wire_dtype", "sent"), [("float16", "200 kB"), ("int8", "102 kB")])
def test_the_line_counts_only_rounds_with_the_bits_that_auto_has_chosen(wire_dtype, sent):
    sim, first = Simulation.of_vector(2, Crossover(), 100_000), FirstRounds()
    for done in range(1, TRIAL + ROUNDS + 1):
        sim.step(lambda node, weights: np.add(weights, 1, out=weights))
        for engine in sim.engines if done == TRIAL else ():
            engine.rounds.retime(engine.method, engine.timing, wire_dtype)
        line = first.sentence(sim.engines[0])
    assert f"each node sends {sent} in a step" in str(line)


def test_the_line_waits_for_enough_rounds_with_the_timing_that_auto_has_chosen():
    sim, first, lines = Simulation.of_vector(2, Crossover(), 1000), FirstRounds(), []
    for done in range(1, TRIAL + ROUNDS + 1):
        sim.step(lambda node, weights: np.add(weights, 1, out=weights))
        for engine in sim.engines if done == TRIAL else ():
            engine.rounds.retime(engine.method, "awc", None)
        lines.append(first.sentence(sim.engines[0]))
    assert lines[-1]
    assert not any(lines[:-1])


@pytest.mark.parametrize(("timing", "start"), [("atc", 0), ("awc", 0), ("atc", 500)])
def test_the_bytes_are_those_of_a_usual_step_on_a_narrow_wire(timing: str, start: int) -> None:
    sim = Simulation.of_vector(2, Crossover(), 100_000, wire_dtype="int8", timing=timing)
    sim.fill(np.random.default_rng(0).standard_normal((2, 100_000)))
    for engine in sim.engines:
        begin_at(engine, start)
    first, line = FirstRounds(), None
    for _ in range(ROUNDS + 1):
        sim.step()
        line = line or first.sentence(sim.engines[0])
    assert 85 < float(str(line).split("sends ")[1].split(" kB")[0]) < 120


def test_the_bytes_are_those_of_all_rounds_of_a_step() -> None:
    sim, first = Simulation.of_vector(2, Crossover(), 100_000), FirstRounds()
    engine = sim.engines[0]
    for number in range(ROUNDS):
        with mock.patch.object(engine.tuner.steps, "note"):
            sim.step()
        if number in (1, 5, 7, 9):  # The second step is skipped.
            engine.tuner.steps.note(engine.reductions)
        line = first.sentence(engine)
    assert "sends 800 kB in a step" in str(line)


def test_the_line_is_printed_once_if_logging_is_not_configured(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])  # pytest adds handlers
    with monkeypatch.context() as patch:
        patch.setattr(messages, "_job", messages.Job(lambda: 1, lambda: 0, print))
        tell_first_rounds("of another rank")
    tell_first_rounds("a line")
    tell_first_rounds("of a second model")
    assert capsys.readouterr().err == "gossip_hvd: a line\n"
    monkeypatch.setattr(logging.getLogger("gossip_hvd"), "level", logging.WARNING)
    messages.forget()
    tell_first_rounds("a line")
    assert capsys.readouterr().err == ""


def test_a_program_that_configures_logging_controls_the_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The line is printed once, in the program's format, if the program enables its level."""
    log, handler = logging.getLogger("gossip_hvd"), logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    log.addHandler(handler)
    before = log.level
    try:
        for level in (logging.INFO, logging.WARNING):
            log.setLevel(level)
            messages.forget()
            tell_first_rounds("a line")
            expected = "INFO gossip_hvd: a line\n" if level == logging.INFO else ""
            assert capsys.readouterr().err == expected
    finally:
        log.removeHandler(handler)
        log.setLevel(before)


def test_the_line_says_that_its_bytes_are_those_of_one_of_several_optimizers():
    sim, first = Simulation.of_vector(2, Crossover(), 100_000), FirstRounds()
    for _ in range(ROUNDS):
        sim.step(lambda node, weights: np.add(weights, 1, out=weights))
        line = first.sentence(sim.engines[0], models=2)
    assert line == "each node sends 400 kB in a step of one of its 2 optimizers."
