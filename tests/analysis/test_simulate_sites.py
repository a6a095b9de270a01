"""``simulate --sites``: machines that average exactly inside a site, and gossip between sites."""

from __future__ import annotations

import argparse

import numpy as np
import pytest

from benchmarks.studies.results import simulated
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.commands.sites import machines_of, site_sizes
from gossip_hvd.tools.simulation.problems.quadratic import Quadratic
from gossip_hvd.tools.simulation.problems.sites import InSites

TASK = "--problem teacher --steps 12 --every 12 --seed 1"


@pytest.mark.parametrize(
    ("text", "nodes", "sizes"),
    [
        ("3,5", None, (3, 5)),
        (" 3 + 5 ", 8, (3, 5)),
        ("3x2", None, (2, 2, 2)),
        ("2", None, (2, 2)),
        ("3", 8, (2, 3, 3)),
    ],
)
def test_sites_are_read(text: str, nodes: int | None, sizes: tuple[int, ...]) -> None:
    assert machines_of(site_sizes(text), nodes, 4) == sizes


@pytest.mark.parametrize("text", ["", "1", "4,0", "1x4", "a1,a2;b1", "-3,5", "2.5", "99999x99"])
def test_other_texts_are_refused(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="two or more sites"):
        site_sizes(text)


@pytest.mark.parametrize("sites", [(3, 5), (7,)])
def test_sites_must_fit_the_nodes(sites: tuple[int, ...]) -> None:
    with pytest.raises(ConfigError, match="--nodes"):
        machines_of(sites, 6, 4)


def test_a_site_has_the_gradients_of_its_machines_at_its_own_weights() -> None:
    def gradients(problem, values):
        shapes = problem.shapes.items()
        weights = {name: np.outer(values, np.ones(shape)) for name, shape in shapes}
        out = {name: np.empty_like(rows) for name, rows in weights.items()}
        problem.gradients(weights, 0, out)
        return np.hstack(list(out.values()))

    problem = Quadratic(3, elements=16)
    flat = gradients(problem, [1, 2, 2])
    sites = gradients(InSites(problem, (1, 2), (3.0, 1.0)), [1, 2])
    assert sites == pytest.approx(np.array([3 * flat[0], flat[1:].mean(axis=0)]), abs=1e-5)


@pytest.mark.parametrize("method", ["allreduce", "crossover"])
def test_two_unequal_sites_learn_as_an_allreduce_of_all_machines(method: str) -> None:
    """Under SGD, gossip between two is their mean."""
    flat = simulated(f"{TASK} --nodes 8 --method allreduce")
    sites = simulated(f"{TASK} --sites 3,5 --method {method}")
    assert sites["merged_loss"] == pytest.approx(flat["merged_loss"], rel=1e-3)
    assert sites["sent"][0] / flat["sent"][0] == pytest.approx(1 / (2 * 7 / 8), rel=0.02)


def test_sites_of_one_machine_are_a_flat_network() -> None:
    assert simulated(f"{TASK} --sites 4x1") == simulated(f"{TASK} --nodes 4")
