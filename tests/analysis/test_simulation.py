"""Simulated training: problems, modelled time and the command ``simulate``.

``test_vector.py`` tests the simulated rounds.
"""

from __future__ import annotations

import csv
import gzip
import json
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Speeds, predict
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import SGP, Ceca, Gossip, GossipGraD, LocalSGD, Method, method_of
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.tools.simulation.clock import Clock
from gossip_hvd.tools.simulation.optimizers import SGD
from gossip_hvd.tools.simulation.problems import fashion
from gossip_hvd.tools.simulation.problems.library import library_samples
from gossip_hvd.tools.simulation.problems.perceptron import Perceptron
from gossip_hvd.tools.simulation.problems.problem import Problem, layout_for, tensors
from gossip_hvd.tools.simulation.problems.quadratic import Quadratic
from gossip_hvd.tools.simulation.problems.samples import Shards
from gossip_hvd.tools.simulation.problems.teacher import teacher_samples
from gossip_hvd.tools.simulation.study import SimulatedTraining
from gossip_hvd.topology.nodes import Cluster

# Problems --------------------------------------------------------------------------------------


def network(nodes: int) -> Perceptron:
    samples = teacher_samples(samples=nodes * 400, tests=200)
    return Perceptron(samples, Shards(samples, nodes, 8), hidden=(7, 5))


@pytest.mark.parametrize("make", [network, lambda nodes: Quadratic(nodes, elements=90, noise=0)])
def test_gradients_are_the_derivatives_of_the_losses(make: Any) -> None:
    """Compares them with central differences along a random direction, in double precision."""
    nodes, random, distance = 3, np.random.default_rng(5), 1e-5
    problem: Problem = make(nodes)
    layout = layout_for(problem, "blocks")
    x, direction, found = random.normal(size=(3, nodes, layout.nbytes // 4))
    problem.gradients(tensors(problem, layout, x), 2, tensors(problem, layout, found))
    ahead, behind = (
        problem.gradients(
            tensors(problem, layout, x + shift * direction),
            2,
            tensors(problem, layout, np.empty_like(x)),
        )
        for shift in (distance, -distance)
    )
    expected = sum(
        (a * b).reshape(nodes, -1).sum(axis=1)
        for a, b in zip(
            tensors(problem, layout, direction).values(),
            tensors(problem, layout, found).values(),
            strict=True,
        )
    )
    np.testing.assert_allclose((ahead - behind) / (2 * distance), expected, rtol=1e-4)


@pytest.mark.parametrize("alpha", [math.inf, 1.0, 0.05])
def test_every_sample_is_on_one_node_and_is_used_once_in_an_epoch(alpha: float) -> None:
    samples = teacher_samples(samples=1000, tests=10)
    shards = Shards(samples, 7, 4, alpha=alpha, seed=3)
    assert shards.of_node.shape == (7, 142)
    assert len(np.unique(shards.of_node)) == 7 * 142
    epoch = np.concatenate([shards.at(step) for step in range(35, 70)], axis=1)
    assert all(len(np.unique(row)) == 140 for row in epoch)
    assert all(set(row) <= set(own) for row, own in zip(epoch, shards.of_node, strict=True))
    assert np.array_equal(shards.at(35), epoch[:, :4]), "a step depends on the steps before it"


def test_with_a_small_alpha_each_node_has_few_labels() -> None:
    samples = teacher_samples(samples=20_000, tests=10)
    largest = {}
    for alpha in (math.inf, 0.05):
        shards = Shards(samples, 20, 4, alpha=alpha)
        counts = [np.bincount(samples.labels[own], minlength=10) for own in shards.of_node]
        largest[alpha] = np.mean([count.max() / count.sum() for count in counts])
    assert largest[math.inf] < 0.2
    assert largest[0.05] > 0.6


def test_more_nodes_than_the_samples_allow_are_refused() -> None:
    with pytest.raises(ConfigError, match="each of 50 nodes has 2"):
        Shards(teacher_samples(samples=100, tests=10), 50, 4)


def test_fashion_mnist_is_read_from_a_folder(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="train-images-idx3-ubyte"):
        fashion.fashion_samples(tmp_path)
    for name, shape in zip(fashion.FILES, ((5, 28, 28), (5,), (2, 28, 28), (2,)), strict=True):
        head = bytes([0, 0, 8, len(shape)]) + np.array(shape, ">u4").tobytes()
        data = np.arange(math.prod(shape)).astype(np.uint8).tobytes()
        (tmp_path / f"{name}.gz").write_bytes(gzip.compress(head + data))
    samples = fashion.fashion_samples(tmp_path)
    assert samples.inputs.shape == (5, 28, 28)
    assert samples.inputs[0, 0, 0] == pytest.approx(-0.81, abs=0.01)
    assert samples.test_labels.tolist() == [0, 1]
    small = fashion.small_fashion_samples(tmp_path)
    assert small.inputs.shape == (5, 14, 14)
    assert small.inputs[1, 0, 1] == pytest.approx(samples.inputs[1, :2, 2:4].mean())


def test_without_debians_package_an_error_says_what_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fashion, "INSTALLED", tmp_path / "nothing")
    with pytest.raises(ConfigError, match="package dataset-fashion-mnist, or give the folder"):
        fashion.fashion_samples()


def test_text_samples_have_the_next_characters_as_labels(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="too little text"):
        library_samples(folder=tmp_path)
    for number in range(40):
        (tmp_path / f"m{number}.py").write_text("abcdefghij" * (number + 1))
    samples = library_samples(9, tmp_path)
    assert bytes(samples.inputs[0]) == b"abcdefghi"
    assert bytes(samples.labels[0]) == b"bcdefghij"
    assert len(samples.inputs) + len(samples.test_inputs) == 40 * 41 // 2
    assert samples.origins is not None
    assert 30 < samples.origins.max() + 1 < 40  # the other files have the test samples


# A run -----------------------------------------------------------------------------------------


def run(method: Method, problem: Problem, nodes: int, steps: int = 60) -> list[Any]:
    layout = layout_for(problem, "blocks")
    simulation = VectorSimulation(Cluster.grouped(nodes, 1), method, layout)
    study = SimulatedTraining(simulation, problem, SGD(), lambda step: 0.05)
    return [point for point in study.run(steps, 20) if point]


def test_the_loss_falls_and_all_reduce_keeps_nodes_equal() -> None:
    for name in ("crossover", "allreduce"):
        points = run(method_of(name), network(5), 5)
        assert [point.step for point in points] == [20, 40, 60]
        assert points[-1].merged_loss < 0.9 * points[0].merged_loss
        assert (points[-1].disagreement == 0) == (name == "allreduce")


@pytest.mark.extended
def test_training_on_a_convex_problem_reaches_the_known_solution() -> None:
    problem = Quadratic(6, elements=64, noise=0, spread=1.0, condition=3)
    points = run(Gossip("complete"), problem, 6, 400)
    assert points[-1].merged_loss < 1e-9
    assert math.isnan(points[-1].merged_accuracy)


@pytest.mark.extended
def test_on_a_convex_problem_the_mean_model_does_not_depend_on_the_method() -> None:
    """All nodes have the same curvature, so the mean gradient is the gradient at the mean."""
    losses = {
        name: run(method_of(name), Quadratic(6, elements=64, spread=1.0), 6)[-1].merged_loss
        for name in ("allreduce", "crossover", "ceca", "sgp", "local_sgd", "decentlam", "none")
    }
    assert [*losses.values()] == pytest.approx([losses["allreduce"]] * 7, rel=1e-4)


@pytest.mark.extended(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize(
    "method",
    [method_of("allreduce"), LocalSGD(period=4), Gossip("ring"), GossipGraD(), SGP(), Ceca()],
    ids=lambda method: method.name,
)
def test_the_modelled_time_equals_the_prediction_of_the_cost_model(method: Method) -> None:
    job = Job.of(8, 1, 400_000, 0.1, segments=4)
    speeds = Speeds.of_link(1e7, 1e-3)
    for timing in method.timings:
        clock = Clock(job, speeds, wire_dtype="bfloat16")
        nodes = Cluster.grouped(8, 1)
        simulation = VectorSimulation(nodes, method, job.layout, timing=timing, clock=clock)
        times = []
        for _ in range(16):
            simulation.train(lambda weights: weights, lambda arrays: None, 0.1)
            times.append(float(clock.now.max()))
        expected = predict(method, job, speeds, timing, "bfloat16").seconds
        assert (times[15] - times[7]) / 8 == pytest.approx(expected, rel=1e-9)


def test_stale_exchanges_share_the_link() -> None:
    """Several exchanges may be under way, but the link carries one after the other."""
    job, speeds = Job.of(8, 1, 400_000, 0.01, segments=4), Speeds.of_link(1e7, 1e-3)
    times = []
    for staleness in (0, 2):
        clock = Clock(job, speeds)
        options = {"timing": "awc", "staleness": staleness, "clock": clock}
        simulation = VectorSimulation(
            Cluster.grouped(8, 1), method_of("crossover"), job.layout, **options
        )
        for _ in range(20):
            simulation.train(lambda weights: weights, lambda arrays: None, 0.1)
        simulation.drain()
        times.append(float(clock.now.max()))
    assert times[1] == pytest.approx(times[0], rel=0.02)


# The command -----------------------------------------------------------------------------------


@pytest.mark.extended
def test_the_command_writes_its_curves(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = {kind: tmp_path / f"curves.{kind}" for kind in ("json", "csv", "png")}
    asked = "simulate --method gossip_pga --option base=crossover --option period=3 --nodes 6"
    asked += " --problem teacher --steps 12 --every 5 --timing awc --late 0.5,1s"
    assert main([*asked.split(), *(f"--{kind}={path}" for kind, path in files.items())]) == 0
    assert "period=3), awc, 6 nodes, teacher" in " ".join(capsys.readouterr().out.split())
    found = json.loads(files["json"].read_text())
    assert found["options"]["option"] == ["base=crossover", "period=3"]
    assert found["options"]["rate"] == 0.05
    assert found["curves"]["step"] == [5, 10, 12]
    rows = list(csv.DictReader(files["csv"].read_text().splitlines()))
    assert [float(row["loss"]) for row in rows] == found["curves"]["loss"]
    assert float(rows[-1]["seconds"]) > 12 * 0.1
    assert files["png"].read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("asked", "says"),
    [
        ("--option period", "NAME=VALUE"),
        ("--method gossip_pga --option perod=3", "did you mean 'period'"),
        ("--method gossip_pga --option base.topology=ring", "--option base=NAME too"),
        ("--wire-dtype bfloat61", "did you mean 'bfloat16'"),
        ("--nodes 0", "expected a whole number from 1"),
        ("--problem quadratic --alpha 0.1", "--alpha changes nothing"),
        ("--json no/such/folder.json", "no folder"),
        ("--staleness 1", "staleness=1"),
    ],
)
def test_the_command_names_a_wrong_option(
    asked: str, says: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", *asked.split()]) == 2
    assert says in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "method"),
    [
        ("gossip_pga --option base=gossip --option base.topology=ring", "topology='ring'"),
        ('gossip --option peers={"0":2,"10":1}', "peers={0: 2, 10: 1}"),
    ],
)
def test_options_may_belong_to_the_base_method_or_change_with_the_round(
    options: str, method: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", "--nodes=4", "--steps=2", "--method", *options.split()]) == 0
    assert method in " ".join(capsys.readouterr().out.split())


@pytest.mark.extended
def test_the_command_stops_and_reports_when_training_diverges(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["simulate", "--nodes", "4", "--steps", "4000", "--rate", "1e9"]) == 1
    assert "diverged" in capsys.readouterr().out
