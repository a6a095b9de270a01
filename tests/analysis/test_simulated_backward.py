"""``timing="backward"`` and gradient clipping in both simulators."""

from __future__ import annotations

import json
from collections import Counter
from itertools import cycle

import numpy as np
import pytest
from rows import ROWS, Quadratic, assert_ranks_agree, simulation, train, train_both, vectorised

from gossip_hvd.cli import main
from gossip_hvd.engine.flights import backward
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.gradient_mean import GradientMean
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Gossip
from gossip_hvd.simulate import Simulation, VectorSimulation

EARLY = [name for name, row in ROWS.items() if not backward.why_it_blocks(row.method)]
WIRES = [("crossover", "bfloat16"), ("gossip ring", "int4")]


@pytest.fixture
def early(monkeypatch):
    """Counts the chunks that have left during backward, by the kind of their round."""
    counts = Counter()

    def count(kind, name):
        def admit(self, chunks, source=None, itself=kind._admit_chunks):
            counts[name] += len(chunks) if source else 0
            itself(self, chunks, source)

        monkeypatch.setattr(kind, "_admit_chunks", admit)

    count(Flight, "gossip")
    count(GradientMean, "mean")
    return counts


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(("name", "wire"), [*((name, None) for name in EARLY), *WIRES])
def test_without_clipping_it_has_the_bits_of_blocking(name, wire, early):
    row, task = ROWS[name], Quadratic.draw(4, 1.0)
    sim = simulation(row, 4, "backward", wire_dtype=wire, order=1)
    fast, blocking = (vectorised(sim, row, t, wire_dtype=wire) for t in ("backward", "atc"))
    other = simulation(row, 4, "blocking", wire_dtype=wire)
    for t in range(5):
        train_both(sim, fast, row, task, t)
        train_both(other, blocking, row, task, t)
        assert sim.nodes().tobytes() == other.nodes().tobytes()
    assert early["mean" if row.method.needs.replicated else "gossip"]


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(
    ("name", "wire", "n"),
    [*((name, None, n) for name, n in zip(EARLY, cycle((4, 5)))), *((*one, 3) for one in WIRES)],
)
def test_with_clipping_both_simulators_have_the_same_bits(name, wire, n):
    row, task = ROWS[name], Quadratic.draw(n, 1.0)
    options = {"wire_dtype": wire, "clip": 2.0}
    sim = simulation(row, n, "backward", **options)
    fast = vectorised(sim, row, "backward", **options)
    for t in range(6):
        task.b[1, :40] *= 30 if t == 3 else 1  # Only the first tensors have a spike.
        train_both(sim, fast, row, task, t)
    assert_ranks_agree(sim)
    assert fast.predictor.clipped.all()


def test_a_method_that_cannot_overlap_blocks(early):
    row, task = ROWS["sgp"], Quadratic.draw(3, 1.0)
    sims = [simulation(row, 3, timing, clip=2.0) for timing in ("backward", "blocking")]
    for t in range(3):
        for sim in sims:
            train(sim, row, task, t)
    assert sims[0].nodes().tobytes() == sims[1].nodes().tobytes()
    assert not early.total()


def sgd(arrays):
    arrays["weights"] -= 0.1 * arrays["gradients"]


def test_a_prediction_has_the_last_clipping_factor_and_a_spike_is_sent_exactly():
    sim = VectorSimulation.of_vector(4, Gossip("ring"), 16, timing="backward", clip=1.0)
    W = sum(np.roll(np.eye(4), shift, axis=0) for shift in (-1, 0, 1)) / 3
    random, x, last = np.random.default_rng(0), np.zeros((4, 16)), None
    for t in range(8):
        g = random.normal(size=(4, 16))
        g[3] *= 20 if t == 4 else 1
        sim.train(lambda _, g=g: g, sgd)
        factor = 1 / np.linalg.norm(g, axis=1, keepdims=True)
        y = x - 0.1 * factor * g
        predicted = y if last is None else np.where(last / factor <= 3, x - 0.1 * last * g, y)
        x, last = W @ predicted + (y - predicted), factor
        np.testing.assert_allclose(sim.values(), x, atol=2e-4)  # The factor has 9 bits.
        np.testing.assert_allclose(sim.values().mean(axis=0), y.mean(axis=0), atol=1e-6)
    assert sim.predictor.predicted.tolist() == [7, 7, 7, 6]


@pytest.mark.parametrize("kind", [Simulation, VectorSimulation])
@pytest.mark.parametrize("clip", [0, -1.0, float("nan")])
def test_a_norm_that_is_not_positive_is_refused(kind, clip):
    with pytest.raises(ConfigError, match="expected a gradient norm above 0"):
        kind.of_vector(2, Gossip(), clip=clip)


def curves(folder, words):
    path = folder / "run.json"
    given = f"--nodes 4 --steps 10 --every 1 --compute-ms 900 --bandwidth 1gbit {words}"
    assert main(["simulate", *given.split(), "--json", str(path)]) == 0
    return json.loads(path.read_text())["curves"]


@pytest.mark.parametrize(("new", "old"), [("blocking", "atc"), ("delayed", "awc")])
def test_the_command_takes_both_names_of_a_timing(tmp_path, new, old):
    found = curves(tmp_path, f"--timing {new}")
    assert found == curves(tmp_path, f"--timing {old}")
    assert "clipped" not in found


@pytest.mark.parametrize("method", ["crossover", "allreduce"])
@pytest.mark.parametrize("megabytes", [30, 200])
def test_the_clock_hides_the_exchange_behind_backward(tmp_path, method, megabytes):
    words = f"--method {method} --model-mb {megabytes} --timing"
    early, blocking = (curves(tmp_path, f"{words} {t}") for t in ("backward", "blocking"))
    assert early["merged_loss"] == blocking["merged_loss"]
    wire = np.diff(blocking["seconds"]) - 0.9
    assert (wire > 0.6).all() == (megabytes == 200)
    # The first chunk waits for an eighth of backward, and the last one travels after it.
    expected = 0.3 + np.maximum(0.6 + wire / 8, 0.6 / 8 + wire)
    np.testing.assert_allclose(np.diff(early["seconds"]), expected, rtol=0.03)
    assert (early["seconds"][0] == blocking["seconds"][0]) == (method == "crossover")


def test_the_command_says_how_many_steps_were_clipped(tmp_path, capsys):
    found = curves(tmp_path, "--timing backward --clip 0.001 --optimizer adamw")
    assert (found["clipped"][-1], found["predicted"][-1]) == (1, 0.9)
    assert "100% of the steps were clipped, and 90% were predicted." in capsys.readouterr().out
    # The prediction is no step of the optimizer: with a norm that is never reached, it is right.
    exact = curves(tmp_path, "--timing backward --clip 1e9 --optimizer adamw")
    assert exact["merged_loss"] == curves(tmp_path, "--optimizer adamw")["merged_loss"]


def test_the_command_says_why_a_method_blocks(tmp_path, capsys):
    curves(tmp_path, "--timing backward --method sgp")
    assert "timing 'backward' acts as 'blocking': what method 'sgp'" in capsys.readouterr().err
